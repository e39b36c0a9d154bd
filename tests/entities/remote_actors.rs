//! Tests of remote actors, in the simulator and on embedded nodes.

use crate::{
    IDS,
    support::{LocalNodes, until},
};
use actix::prelude::*;
use futures::{executor::block_on, future::join_all};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Ring,
    harness::{Failure, Scenario, Simulation, events::on, ms, sleep},
    remote::{LivenessEvent, RemoteCall, RemoteError, RemoteErrorKind as Kind, RemoteReply},
    remote_actor,
};
use std::{
    fmt::Debug,
    sync::{Arc, Barrier, Mutex},
    thread,
};

const QUEUE: usize = 8_192;
static BARRIER: Barrier = Barrier::new(2);

#[derive(Default)]
struct List(Vec<u32>);

impl Actor for List {
    type Context = Context<Self>;
}

/// The reply is the list.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Vec<u32>")]
enum Do {
    Read,
    Push(u32),
    Fill(usize),
    Ignore(String),
    Wait(u64),
    Block,
    Panic,
    Stop,
}

impl Handler<Do> for List {
    type Result = Vec<u32>;
    fn handle(&mut self, message: Do, ctx: &mut Context<Self>) -> Vec<u32> {
        match message {
            Do::Read | Do::Ignore(_) => {}
            Do::Push(number) => self.0.push(number),
            Do::Fill(count) => return vec![u32::MAX; count],
            Do::Wait(millis) => ctx.wait(sleep(ms(millis)).into_actor(self)),
            Do::Block => (0..2).for_each(|_| _ = BARRIER.wait()),
            Do::Panic => panic!("on request"),
            Do::Stop => ctx.stop(),
        }
        self.0.clone()
    }
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Sleep {
    millis: u64,
}

impl Handler<Sleep> for List {
    type Result = ResponseFuture<u64>;
    fn handle(&mut self, Sleep { millis }: Sleep, _: &mut Context<Self>) -> Self::Result {
        Box::pin(async move {
            sleep(ms(millis)).await;
            millis
        })
    }
}

remote_actor!(List: Do, Sleep);

/// Multicasts a rising number, and checks the order of the numbers from each node.
struct Ticker {
    ring: Ring,
    node: u32,
    last: std::collections::BTreeMap<u32, u128>,
    origin: tokio::time::Instant,
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Tick {
    node: u32,
    number: u128,
}

impl Actor for Ticker {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        self.tick(ctx);
    }
}

impl Ticker {
    fn tick(&mut self, ctx: &mut Context<Self>) {
        for number in (self.origin.elapsed().as_micros()..).take(2) {
            let all = self.ring.multicast::<Ticker>("ticker");
            all.do_send(Tick { node: self.node, number }).unwrap();
        }
        ctx.run_later(ms(100), Ticker::tick);
    }
}

impl Handler<Tick> for Ticker {
    type Result = ();
    fn handle(&mut self, Tick { node, number }: Tick, _: &mut Context<Self>) {
        assert!(self.last.insert(node, number) < Some(number), "repeated or overtaken");
    }
}

// The name lets a test send a `Tick` to a `List`, as another version of its `Sleep`.
remote_actor!(Ticker: Tick as "Sleep");

struct Monitor(Ring, Box<dyn Fn(LivenessEvent)>);

impl Actor for Monitor {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.add_stream(self.0.liveness());
    }
}

impl StreamHandler<LivenessEvent> for Monitor {
    fn handle(&mut self, event: LivenessEvent, _: &mut Context<Self>) {
        self.1(event);
    }
}

remote_actor!(Monitor:);

fn list(_: Ring, _: u32) -> List {
    List::default()
}

fn monitor(ring: Ring, _: u32) -> Monitor {
    Monitor(ring, Box::new(drop))
}

fn start() -> (Scenario, Ring) {
    let mut t = Simulation::new().actor("list", list).start(1).unwrap();
    let ring = t.ring(5554);
    (t, ring)
}

#[track_caller]
fn kind(result: Result<impl Debug, RemoteError>) -> Kind {
    result.unwrap_err().kind().clone()
}

/// Runs unchanged on simulated and on real nodes.
async fn use_actors(ring: Ring) -> Result<(), RemoteError> {
    let list = ring.actor::<List>("list", 5562);
    let all = ring.multicast::<List>("list");
    list.do_send(Do::Push(1))?;
    all.do_send(Do::Push(2))?;
    drop(list.send(Do::Push(3)));
    let expected = IDS.map(|id| (id, Ok(if id == 5562 { vec![1, 2, 3] } else { vec![2] })));
    assert_eq!(all.send(Do::Read).await?, expected.into());
    assert_eq!(list.send(Sleep { millis: 1 }).await?, 1);

    let read = |name: &str, node| ring.actor::<List>(name, node).send(Do::Read);
    let error = read("lost", 5556).await.unwrap_err().to_string();
    assert_eq!(error, "lost/Do to node 5556: the node has no actor with this name");
    assert_eq!(kind(read(&"x".repeat(3 << 20), 5556).await), Kind::UnknownActor);
    assert_eq!(kind(read("monitor", 5556).await), Kind::UnknownMessage);
    assert_eq!(kind(read("list", 1).await), Kind::UnknownNode);
    let edited = ring.actor::<Ticker>("list", 5556).send(Tick { node: 1, number: 1 });
    assert_eq!(
        kind(edited.await),
        Kind::InvalidMessage("the type lacks the field `node`; missing field `millis`".into())
    );
    let why = "its encoding exceeds 512 KiB";
    let large = Do::Ignore("x".repeat(512 << 10));
    assert_eq!(kind(list.do_send(large)), Kind::InvalidMessage(why.into()));
    assert_eq!(kind(list.send(Do::Fill(110_000)).await), Kind::ReplyFailed(why.into()));

    let (panic, next) = (list.send(Do::Panic), list.send(Do::Push(4)));
    assert_eq!((kind(panic.await), next.await?), (Kind::Interrupted, vec![4]));
    list.do_send(Do::Stop)?;
    assert_eq!(list.send(Do::Push(5)).await?, [5]);
    Ok(())
}

#[test]
fn simulated_actors_work_and_a_seed_repeats() -> Result<(), Failure> {
    let simulation = Simulation::new().actor("list", list).actor("monitor", monitor).allow_panics();
    let run = || {
        let mut t = simulation.start(1)?;
        let ring = t.ring(5554);
        t.block_on(use_actors(ring))?.unwrap();
        Ok::<_, Failure>(t.digest())
    };
    assert_eq!(run()?, run()?);
    Ok(())
}

#[test]
fn real_actors_work_and_a_blocked_one_stops_nothing_else() {
    let cluster = LocalNodes::configure(&IDS, "");
    let open = || Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.path("data"));
    let threads = Arc::new(());
    let nodes = IDS.map(|id| {
        let held = threads.clone();
        let other = move |ring, node| {
            let _held = &held;
            list(ring, node)
        };
        open().actor("list", list).actor("other", other).actor("monitor", monitor).join(id).unwrap()
    });
    until("all nodes are connected", || {
        let replies = block_on(nodes[0].multicast::<List>("list").send(Do::Read));
        replies.unwrap().values().all(Result::is_ok)
    });
    // The future is `Send`, and needs no runtime.
    let future = use_actors(nodes[0].clone());
    thread::spawn(|| block_on(future)).join().unwrap().unwrap();
    assert!(cluster.read("data/5562/log").contains("actor list panicked: on request"));

    let blocked = nodes[0].actor::<List>("list", 5562).within(ms(20)).send(Do::Block);
    BARRIER.wait();
    assert_eq!(kind(block_on(blocked)), Kind::TimedOut);
    until("a write succeeds", || cluster.client("5562").ask("SET a 1").ends_with("OK"));
    block_on(nodes[0].actor::<List>("other", 5562).send(Do::Read)).unwrap();

    let client = open().visit().unwrap();
    assert_eq!(kind(client.actor::<List>("list", 5554).do_send(Do::Read)), Kind::NoLocalNode);
    assert!(open().actor("list", list).visit().is_err());
    drop(nodes);
    until("the actors' threads end", || Arc::strong_count(&threads) == 1);
    BARRIER.wait();
}

#[test]
fn a_send_takes_two_frames_and_is_never_repeated() -> Result<(), Failure> {
    let (mut t, ring) = start();
    let list = ring.actor::<List>("list", 5556).within(ms(200));
    t.link(5554, 5556).only::<RemoteCall>().drop_first(1);
    t.link(5556, 5554).only::<RemoteReply>().drop_first(1);
    for number in [1, 2] {
        let began = t.elapsed();
        assert_eq!(kind(t.block_on(list.send(Do::Push(number)))?), Kind::TimedOut);
        assert!((ms(200)..ms(220)).contains(&(t.elapsed() - began)));
    }
    list.do_send(Do::Push(3)).unwrap();
    assert_eq!(t.block_on(list.within(std::time::Duration::MAX).send(Do::Read))?, Ok(vec![2, 3]));
    let frames = t.traffic_by_type();
    assert_eq!((frames["RemoteCall"].0, frames["RemoteReply"].0, t.traffic().lost), (4, 2, 2));
    Ok(())
}

#[test]
fn calls_end_when_either_node_crashes() -> Result<(), Failure> {
    let (mut t, ring) = start();
    let all = ring.multicast::<List>("list").within(ms(200));
    t.block_on(all.send(Do::Push(1)))?.unwrap();
    t.crash(5556);
    for (node, reply) in t.block_on(all.send(Do::Read))?.unwrap() {
        assert_eq!(reply.ok(), (node != 5556).then(|| vec![1]));
    }
    t.restart(5556).keep_disk();
    t.heal_and_settle()?;
    assert_eq!(t.block_on(all.send(Do::Read))?.unwrap()[&5556], Ok(vec![]));
    t.after(ms(50), |t| t.crash(5554));
    let slow = ring.actor::<List>("list", 5556).send(Sleep { millis: 100 });
    assert_eq!(kind(t.block_on(slow)?), Kind::Interrupted);
    Ok(())
}

#[test]
fn the_queues_of_sender_and_actor_are_bounded() -> Result<(), Failure> {
    let (mut t, ring) = start();
    let list = ring.actor::<List>("list", 5556);
    t.block_on(list.send(Do::Wait(500)))?.unwrap();
    (0..QUEUE).for_each(|_| list.do_send(Sleep { millis: 500 }).unwrap());
    assert_eq!(kind(list.do_send(Do::Push(1))), Kind::QueueFull);
    // The messages are first in the inbox, and then in their handlers.
    for _ in 0..2 {
        t.advance(ms(400))?;
        assert_eq!(kind(t.block_on(list.send(Do::Push(2)))?), Kind::QueueFull);
    }
    assert_eq!(t.traffic_by_type()["RemoteReply"].0, 3);
    t.advance(ms(400))?;
    assert_eq!(t.block_on(list.send(Do::Read))?, Ok(vec![]));
    Ok(())
}

#[test]
fn most_of_a_link_is_reserved_for_the_store() -> Result<(), Failure> {
    let (mut t, ring) = start();
    let list = ring.actor::<List>("list", 5556);
    let calls = join_all((0..10).map(|_| list.send(Do::Ignore("x".repeat(500_000)))));
    let mut results = t.block_on(calls)?;
    assert_eq!(kind(results.pop().unwrap()), Kind::QueueFull);
    assert!(results.iter().all(Result::is_ok));
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn messages_keep_their_order_under_generated_faults() -> Result<(), Failure> {
    let origin = tokio::time::Instant::now();
    let ticker = move |ring, node| Ticker { ring, node, last: Default::default(), origin };
    Simulation::new().actor("ticker", ticker).seeds(1..=4).run()
}

#[test]
#[ignore = "long tier"]
fn an_idle_subscriber_sees_a_crash_a_return_and_a_removal() -> Result<(), Failure> {
    use LivenessEvent::{Removed, Suspected, Trusted};
    static EVENTS: Mutex<Vec<LivenessEvent>> = Mutex::new(Vec::new());
    let take = || std::mem::take(&mut *EVENTS.lock().unwrap());
    let note = |node| move |event| EVENTS.lock().unwrap().extend((node == 5554).then_some(event));
    let monitor = move |ring, node| Monitor(ring, Box::new(note(node)));
    let mut t = Simulation::new().actor("monitor", monitor).start(1)?;
    t.advance(ms(600))?;
    t.pause(5554, ms(1_500));
    t.advance(ms(2_500))?;
    assert_eq!(take(), [5556, 5558, 5560, 5562].map(Trusted), "a paused node blames no peer");
    t.crash(5558);
    t.advance(ms(1_100))?;
    assert_eq!(take(), [Suspected(5558)]);
    t.restart(5558).keep_disk();
    t.heal_and_settle()?;
    t.advance(ms(200))?;
    assert_eq!(take(), [Trusted(5558)]);
    t.remove(5560)?;
    assert!(t.run_until(ms(60_000), || take().contains(&Removed(5560)))?);
    Ok(())
}

#[test]
fn mistakes_fail_a_simulation() {
    let failure = |name| {
        let simulation = Simulation::new().actor("list", list).actor(name, list);
        simulation.seeds(1..=1).run().unwrap_err().to_string()
    };
    assert!(failure("list").contains("more than one remote actor"));
    assert!(failure("a/b").contains("cannot name a remote actor"));
    assert!(failure("unused").contains("proves nothing"));
    let (mut t, ring) = start();
    let panicked = t.block_on(ring.actor::<List>("list", 5556).send(Do::Panic));
    assert!(panicked.unwrap_err().to_string().contains("on request"));
}

#[test]
fn calls_are_typed_events_that_a_test_can_hold() -> Result<(), Failure> {
    for node in [5554, 5556] {
        let (mut t, ring) = start();
        let call = on::<RemoteCall>().to(format!("{node}/list")).key("list/Do");
        let hold = t.hold(call.clone().nth(1));
        let list = ring.actor::<List>("list", node);
        let first = list.send(Do::Push(1));
        assert_eq!(t.block_on(list.send(Do::Push(2)))?, Ok(vec![2]));
        t.release(hold);
        assert_eq!(t.block_on(first)?, Ok(vec![2, 1]));
        assert!(matches!(t.events(call)[1].decode(), Some(Do::Push(1))));
        assert_eq!(t.events(on::<RemoteReply>().from("list"))[0].decode(), Some(vec![2_u32]));
    }
    Ok(())
}
