//! The requests that a write of many keys has in flight.

use actix::{Actor, AsyncContext, Handler};
use simpledynamo_actors::{
    common::clock::Clock,
    execution::Executor,
    harness::{Config, Failure, ms},
    messages::{MessageBatch, MessageBatcher, Routers, Submission},
    transaction::{Initiator, NodeLinks, Transactions},
};
use simpledynamo_data::{operation::Context, value::Key};
use simpledynamo_protocol::{execution::Body, ring::NodeId};
use std::{cell::RefCell, collections::VecDeque, rc::Rc, time::Duration};
use tokio::time::timeout;

const NODE: NodeId = NodeId(5554);

/// A proxy of the routers that delays the first requests, and keeps the others.
struct SlowRouter {
    routers: Routers,
    /// The delay of each 64 requests.
    delays: Vec<Duration>,
    passed: usize,
    held: Rc<RefCell<Vec<Submission>>>,
}

impl Actor for SlowRouter {
    type Context = actix::Context<Self>;
}

impl Handler<MessageBatch<Submission>> for SlowRouter {
    type Result = ();

    fn handle(&mut self, submissions: MessageBatch<Submission>, ctx: &mut Self::Context) {
        for it in submissions.take(VecDeque::new()) {
            let Some(&delay) = self.delays.get(self.passed / 64) else {
                self.held.borrow_mut().push(it);
                continue;
            };
            self.passed += 1;
            ctx.run_later(delay, move |proxy, _| {
                proxy.routers.submit_step(it.execute, it.entry, it.batch);
            });
        }
    }
}

fn in_flight(is_atomic: bool, delays: Vec<Duration>) -> Result<usize, Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(2_000))?;
    t.inside(NODE, move |handle| async move {
        let held = Rc::default();
        let routers = handle.commands.clone();
        let proxy = SlowRouter { routers, delays, passed: 0, held: Rc::clone(&held) };
        let routers = MessageBatcher::<Submission>::new(proxy.start().recipient()).into();
        let links = NodeLinks { routers, ..NodeLinks::from(&handle) };
        let node = Transactions::new(NODE, links, Clock::with_wall(|| 1_000), Initiator::Program);
        let executor = Executor::new(&node, Context::new(0, 1 << 20));
        let keys = Vec::from_iter((0..500).map(|at| Key::from(format!("k{at}").as_str())));
        let write = async {
            match is_atomic {
                true => executor.execute(Body::DeleteAll(keys.into()).into()).await,
                false => executor.delete_each(keys).await,
            }
        };
        assert!(timeout(ms(1_000), write).await.is_err());
        Some(held.borrow().len())
    })
}

#[test]
fn a_write_of_many_keys_widens_its_window_only_after_quick_requests() -> Result<(), Failure> {
    for is_atomic in [false, true] {
        assert_eq!(in_flight(is_atomic, vec![ms(0)])?, 256);
        assert_eq!(in_flight(is_atomic, vec![ms(100)])?, 64);
        assert_eq!(in_flight(is_atomic, [vec![ms(0)], vec![ms(100); 4]].concat())?, 64);
        // The last slow request is not replaced.
        assert!(in_flight(is_atomic, vec![ms(0), ms(100)])? < 256);
    }
    Ok(())
}
