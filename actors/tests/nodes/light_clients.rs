//! A light client's snapshots and transactions at a node whose admission window is full.

use bytes::Bytes;
use futures::future::join;
use simpledynamo_actors::{
    common::clock::Clock,
    execution::{Caller, Executor},
    harness::{Config, Failure, ms},
    transaction::{Initiator, Transactions},
};
use simpledynamo_data::{operation::Context, value::Key};
use simpledynamo_protocol::{
    execution::Body,
    overload::{admission::Demand, fair_share::Allowance},
    ring::NodeId,
};
use std::{cell::Cell, rc::Rc};
use tokio::time::timeout;

const NODE: NodeId = NodeId(5554);

#[derive(Default)]
struct Client(Cell<Allowance>);

impl Caller for Client {
    fn context(&self) -> Context {
        Context::new(0, 1 << 20)
    }

    fn allowance(&self) -> Option<&Cell<Allowance>> {
        Some(&self.0)
    }
}

/// Checks that a burst of 16 keys passes the queue, and that the next command waits.
fn check(command: fn(Rc<[Key]>) -> Body) -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(2_000))?;
    let passed = t.inside(NODE, move |handle| async move {
        let clock = Clock::with_wall(|| 1_000);
        let transactions = Transactions::new(NODE, (&handle).into(), clock, Initiator::Program);
        let (admission, client) = (&handle.admission, Client::default());
        let fill = || [(); 64].map(|()| admission.occupy(usize::MAX));
        // The client's allowance grows while another client is admitted from the queue.
        let full = fill();
        assert!(admission.spend(&client.0, 1));
        let other = admission.acquire(Demand { keys: 1_000, is_write: false }, admission.now());
        drop(join(other, async { drop(full) }).await.0?);
        let executor = Executor::new(&transactions, client);
        let mut passed = 0;
        while passed < 100 {
            // The window grows meanwhile.
            let _full = fill();
            let command = command(Rc::new(["a".into(), "b".into()])).into();
            let Ok(outcome) = timeout(ms(500), executor.execute(command)).await else { break };
            outcome.unwrap();
            passed += 1;
        }
        Some(passed)
    })?;
    assert_eq!(passed, 8);
    Ok(())
}

#[test]
fn a_snapshot_passes_the_queue_while_its_client_is_light() -> Result<(), Failure> {
    check(Body::GetAll)
}

#[test]
fn a_transaction_passes_the_queue_while_its_client_is_light() -> Result<(), Failure> {
    check(|keys| {
        let args = Rc::new(["SUNIONSTORE", "a", "b"].map(Bytes::from).to_vec());
        Body::Call { args, database: Default::default(), keys }
    })
}
