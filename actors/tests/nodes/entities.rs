//! Entities in a simulated cluster: exactly-once messages under crashes, and isolation of panicking
//! handlers.

use crate::fixtures::{Add, Break, Counter, Get};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use simpledynamo_actors::{
    entity::{self, Cx, Entity, EntityTypes, Handle, Look},
    harness::{
        Cluster, Config, Failure, Faults, Mix, Rng, Sim,
        events::{Crashed, EntityMessage, any, on},
        ms,
    },
    settings::Replication,
};
use simpledynamo_data::{
    commands::execution::{Execution, Stop},
    entity::{deliver, jobs},
    frame::Frame,
    operation::Context,
    value::{Datum, database::Database},
};
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::{Command, Reply},
    message::Accepted,
    record::Key,
};
use std::{collections::BTreeMap, time::Duration};

/// A session that closes after [`IDLE`] without a message.
#[derive(Default, Serialize, Deserialize)]
struct Session {
    last: u64,
    open: bool,
    closed: u32,
}
#[derive(Serialize, Deserialize)]
struct Touch;
#[derive(Serialize, Deserialize)]
struct Check;
#[derive(Serialize, Deserialize)]
struct Closed;

const IDLE: Duration = Duration::from_secs(30);

impl Handle<Touch> for Session {
    type Reply = ();
    fn handle(&mut self, _: Touch, cx: &mut Cx<Self>) {
        if !self.open {
            cx.after(IDLE, Check);
        }
        (self.last, self.open) = (cx.now, true);
    }
}

impl Handle<Check> for Session {
    type Reply = ();
    fn handle(&mut self, _: Check, cx: &mut Cx<Self>) {
        let ends = self.last + IDLE.as_millis() as u64;
        if ends > cx.now {
            return cx.after(Duration::from_millis(ends - cx.now), Check);
        }
        self.open = false;
        self.closed += 1;
    }
}

impl Look<Closed> for Session {
    type Reply = u32;
    fn look(&self, _: Closed, _: &Cx<Self>) -> u32 {
        self.closed
    }
}

simpledynamo_actors::entity!(Session as "session": Touch, Check, Closed);

#[derive(Default, Serialize, Deserialize, PartialEq)]
enum Order {
    #[default]
    New,
    Waiting(u32),
    Shipped(u32),
    Refused,
}
#[derive(Default, Serialize, Deserialize)]
struct Stock {
    left: u32,
    taken: u32,
}
#[derive(Serialize, Deserialize)]
struct Place(u32);
#[derive(Serialize, Deserialize)]
struct Reserve {
    order: String,
    n: u32,
}
#[derive(Serialize, Deserialize)]
struct Reserved(bool);
#[derive(Serialize, Deserialize)]
struct Fill(u32);

impl Handle<Place> for Order {
    type Reply = ();
    fn handle(&mut self, Place(n): Place, cx: &mut Cx<Self>) {
        if *self == Order::New {
            *self = Order::Waiting(n);
            let order = cx.key.clone();
            cx.send::<Stock, _>("shelf", Reserve { order, n });
        }
    }
}

impl Handle<Reserved> for Order {
    type Reply = ();
    fn handle(&mut self, Reserved(yes): Reserved, _: &mut Cx<Self>) {
        let Order::Waiting(n) = *self else { panic!("no reservation was requested") };
        *self = if yes { Order::Shipped(n) } else { Order::Refused };
    }
}

/// The shipped quantity, or `None` while the order waits.
impl Look<Get> for Order {
    type Reply = Option<u32>;
    fn look(&self, _: Get, _: &Cx<Self>) -> Option<u32> {
        match self {
            Order::Shipped(n) => Some(*n),
            Order::Refused => Some(0),
            Order::New => Some(0),
            Order::Waiting(_) => None,
        }
    }
}

impl Handle<Fill> for Stock {
    type Reply = ();
    fn handle(&mut self, Fill(n): Fill, _: &mut Cx<Self>) {
        self.left += n;
    }
}

impl Handle<Reserve> for Stock {
    type Reply = ();
    fn handle(&mut self, Reserve { order, n }: Reserve, cx: &mut Cx<Self>) {
        let enough = self.left >= n;
        if enough {
            self.left -= n;
            self.taken += n;
        }
        cx.send::<Order, _>(&order, Reserved(enough));
    }
}

impl Look<Get> for Stock {
    type Reply = (u32, u32);
    fn look(&self, _: Get, _: &Cx<Self>) -> (u32, u32) {
        (self.left, self.taken)
    }
}

simpledynamo_actors::entity!(Order as "order": Place, Reserved, Get);
simpledynamo_actors::entity!(Stock as "stock": Fill, Reserve, Get);

fn count(_client: u32, n: u64, rng: &mut Rng) -> (Key, Command) {
    let name = if rng.chance(500) { "a" } else { "b" };
    let request = if rng.chance(300) {
        entity::look::<Counter, _>(name, &Get)
    } else {
        entity::ask::<Counter, _>(name, &Add(n))
    };
    request.unwrap()
}

fn decode<R: DeserializeOwned>(outcome: Outcome) -> R {
    match outcome {
        Outcome::Reply(Reply::Bulk(bytes)) => entity::reply(&bytes).unwrap(),
        other => panic!("{other}"),
    }
}

fn number(outcome: Outcome) -> u64 {
    decode(outcome)
}

/// Retries a message until it gets a reply.
fn ask(t: &mut Sim, node: &str, (key, command): (Key, Command)) -> Result<Outcome, Failure> {
    let key = std::str::from_utf8(&key).unwrap();
    loop {
        let outcome = t.client(node).ask(key, command.clone())?;
        if matches!(outcome, Outcome::Reply(_)) {
            return Ok(outcome);
        }
        t.advance(ms(20))?;
    }
}

#[test]
fn messages_between_entities_are_events() -> Result<(), Failure> {
    let mut t = Config::new(1).with::<Order>().with::<Stock>().start().strict();
    let reserve = || any().from("order/7").to("stock/shelf").named("Reserve");
    let first = t.holders("stock/shelf")?[0];
    t.crash_after(first, reserve());
    ask(&mut t, "5554", entity::ask::<Order, _>("7", &Place(3)).unwrap())?;
    let event = t.until_event(reserve())?;
    assert_eq!(event.message::<EntityMessage>().unwrap().decode::<Reserve>().unwrap().n, 3);
    t.until_event(any().named("Reserved"))?;
    t.assert_order([any().from("client").to("order/7"), reserve(), on::<Crashed>().to(first)])
}

#[test]
#[ignore = "long tier"]
fn timer_fires_once_despite_crashes() -> Result<(), Failure> {
    for seed in 1..=8 {
        let replication = if seed % 4 == 0 { Replication::Chain } else { Replication::Quorum };
        let mut t = Config { replication, ..Config::new(seed) }.with::<Session>().start().strict();
        let touch = || entity::ask::<Session, _>("s", &Touch).unwrap();
        let closed = || entity::look::<Session, _>("s", &Closed).unwrap();
        ask(&mut t, "5554", touch())?;
        t.advance(Duration::from_secs(20))?;
        ask(&mut t, "5556", touch())?;
        // The timer's coordinator is down when it is due. With even seeds, all replicas restart
        // first.
        let holders = t.holders("session/s")?;
        if seed % 2 == 0 {
            holders.iter().for_each(|node| t.restart(*node).keep_disk());
            t.until_serving()?;
        }
        t.crash(holders[0]);
        let alive = holders[1].to_string();
        t.advance(Duration::from_secs(25))?;
        assert_eq!(decode::<u32>(ask(&mut t, &alive, closed())?), 0, "it was touched after 20 s");
        t.advance(Duration::from_secs(10))?;
        assert_eq!(decode::<u32>(ask(&mut t, &alive, closed())?), 1);
        t.restart(holders[0]).keep_disk();
        t.advance(Duration::from_secs(60))?;
        assert_eq!(decode::<u32>(ask(&mut t, &alive, closed())?), 1, "the timer fired twice");
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn outgoing_messages_arrive_once_despite_crashes() -> Result<(), Failure> {
    for seed in 1..=6 {
        let mut t = Config::new(seed).with::<Order>().with::<Stock>().start().strict();
        ask(&mut t, "5554", entity::ask::<Stock, _>("shelf", &Fill(100)).unwrap())?;
        let (first, second) = (t.holders("stock/shelf")?[0], t.holders("stock/shelf")?[1]);
        t.after(ms(30), move |t| t.crash(first));
        t.after(ms(900), move |t| t.restart(first).keep_disk());
        t.after(ms(2_500), move |t| t.crash(second));
        t.after(ms(3_500), move |t| t.restart(second).keep_disk());
        let place = |_: u32, _: u64, rng: &mut Rng| {
            entity::ask::<Order, _>(&rng.below(40).to_string(), &Place(4)).unwrap()
        };
        t.clients(4).run(Mix::default().asking(place)).operations(150)?;
        t.advance(Duration::from_secs(15))?;
        t.heal_and_settle()?;
        let mut shipped = 0;
        for number in 0..40 {
            let get = entity::look::<Order, _>(&number.to_string(), &Get).unwrap();
            let order: Option<u32> = decode(ask(&mut t, "5560", get)?);
            shipped += order.unwrap_or_else(|| panic!("order {number} waits forever"));
        }
        let get = entity::look::<Stock, _>("shelf", &Get).unwrap();
        let (left, taken): (u32, u32) = decode(ask(&mut t, "5560", get)?);
        assert_eq!((left, taken, shipped), (0, 100, 100), "seed {seed}");
    }
    Ok(())
}

/// Orders are placed, and a timer is due, while all nodes are replaced and some crash.
#[test]
#[ignore = "long tier"]
fn messages_and_timers_survive_the_replacement_of_all_nodes() -> Result<(), Failure> {
    let seeds = std::env::var("COUNT").ok().and_then(|text| text.parse().ok()).unwrap_or(3);
    for seed in 1..=seeds {
        let (nodes, workers) = (vec![5554, 5556, 5558], if seed % 3 == 0 { 2 } else { 0 });
        let config = Config { nodes, workers, slot_bits: 3, ..Config::new(seed) };
        let mut t = config.with::<Order>().with::<Stock>().with::<Session>().start().strict();
        let mut rng = Rng::new(seed, 0);
        ask(&mut t, "5554", entity::ask::<Stock, _>("shelf", &Fill(100)).unwrap())?;
        for session in ["early", "late"] {
            ask(&mut t, "5554", entity::ask::<Session, _>(session, &Touch).unwrap())?;
            t.clock().advance(IDLE / 2 - ms(400));
        }
        let place = |_: u32, _: u64, rng: &mut Rng| {
            entity::ask::<Order, _>(&rng.below(100).to_string(), &Place(2)).unwrap()
        };
        t.clients(3).run(Mix::default().asking(place).think(ms(0)..ms(60))).start();
        for old in t.ids() {
            t.replace(old, old.0 + 100)?;
            t.advance(rng.span(&(ms(0)..ms(200))))?;
            let victim = *rng.pick(&Vec::from_iter(t.ring().nodes())).unwrap();
            t.crash(victim);
            t.advance(rng.span(&(ms(0)..ms(600))))?;
            t.restart(victim).keep_disk();
            t.until_ring_rests()?;
        }
        t.progress(200)?;
        t.finish()?;
        t.heal_and_settle()?;
        t.settle_entities(Duration::from_secs(60))?;
        let mut shipped = 0;
        for number in 0..100 {
            let get = entity::look::<Order, _>(&number.to_string(), &Get).unwrap();
            let order: Option<u32> = decode(ask(&mut t, "5654", get)?);
            shipped += order.unwrap_or_else(|| panic!("seed {seed}: order {number} waits forever"));
        }
        let get = entity::look::<Stock, _>("shelf", &Get).unwrap();
        let (left, taken): (u32, u32) = decode(ask(&mut t, "5654", get)?);
        assert_eq!((left, taken, shipped), (0, 100, 100), "seed {seed}");
        for session in ["early", "late"] {
            let closed = entity::look::<Session, _>(session, &Closed).unwrap();
            assert_eq!(decode::<u32>(ask(&mut t, "5654", closed)?), 1, "seed {seed}: {session}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn counter_stays_linearizable_despite_crashes() -> Result<(), Failure> {
    for seed in 1..=12 {
        let replication = if seed % 3 == 0 { Replication::Chain } else { Replication::Quorum };
        let mut t = Config { replication, ..Config::new(seed) }.with::<Counter>().start().strict();
        let first = t.holders("counter/a")?[0];
        if replication == Replication::Quorum {
            t.crash_when(move |e| e.received::<Accepted>().at(first).nth(20));
        } else {
            t.after(ms(200), move |t| t.crash(first));
        }
        t.after(ms(600), move |t| t.restart(first).keep_disk());
        t.clients(5).run(Mix::default().asking(count)).start();
        t.advance(ms(1_000))?;
        let history = t.finish()?;
        t.heal_and_settle()?;
        assert!(history.outcomes().0 > 250, "{:?}", history.outcomes());
        history.assert_linearizable()?;
    }
    Ok(())
}

#[test]
fn panicking_handler_changes_no_state_and_stops_no_node() -> Result<(), Failure> {
    let mut t = Config::new(3).with::<Counter>().start().strict();
    let (key, add) = entity::ask::<Counter, _>("a", &Add(2)).unwrap();
    let (_, broken) = entity::ask::<Counter, _>("a", &Break).unwrap();
    let key = std::str::from_utf8(&key).unwrap();
    assert_eq!(number(t.client("5554").ask(key, add.clone())?), 2);
    for node in ["5554", "5558", "5562"] {
        let Outcome::Reply(Reply::Error(text)) = t.client(node).ask(key, broken.clone())? else {
            panic!("it was not refused");
        };
        assert!(
            text.starts_with("REFUSED counter/a: its handler has failed: Break panicked")
                && text.contains("a is broken"),
            "{text}"
        );
    }
    assert_eq!(number(t.client("5560").ask(key, add)?), 4, "the state stays as it was");
    t.heal_and_settle()
}

#[test]
fn message_with_an_id_is_applied_once() -> Result<(), Failure> {
    let mut t = Config::new(5).with::<Counter>().start().strict();
    let pay = |id| entity::ask_once::<Counter, _>("a", &Add(1), id).unwrap();
    for node in ["5554", "5558", "5562"] {
        assert_eq!(number(ask(&mut t, node, pay("one"))?), 1);
    }
    assert_eq!(number(ask(&mut t, "5554", pay("two"))?), 2);
    assert_eq!(number(ask(&mut t, "5560", pay("one"))?), 1, "the original reply");
    Ok(())
}

#[test]
fn message_of_an_unknown_type_is_not_applied() -> Result<(), Failure> {
    let mut t = Config::new(4).start().strict();
    let (key, add) = entity::ask::<Counter, _>("a", &Add(2)).unwrap();
    let key = std::str::from_utf8(&key).unwrap();
    assert_eq!(t.client("5554").ask(key, add)?, Outcome::NotApplied);
    let (_, get) = entity::look::<Counter, _>("a", &Get).unwrap();
    assert_eq!(t.client("5554").ask(key, get)?, Outcome::NotApplied);
    Ok(())
}

/// An entity that creates a mail job for each `Write`.
#[derive(Default, Serialize, Deserialize)]
struct Clerk;
#[derive(Serialize, Deserialize)]
struct Write(u64);

impl Handle<Write> for Clerk {
    type Reply = ();
    fn handle(&mut self, Write(number): Write, cx: &mut Cx<Self>) {
        cx.job("mail", number);
    }
}

simpledynamo_actors::entity!(Clerk as "clerk": Write);

/// Executes a command on `stored` at the time `wall`, and applies its changes.
fn execute(stored: &mut BTreeMap<Key, Datum>, wall: u64, args: &[Bytes]) -> Frame {
    let entities = EntityTypes::new([Clerk::entity_type()]).unwrap();
    let context = Context { entities, ..Context::new(wall, 1_000) };
    let mut wanted = vec![Key::from(&args[1][..])];
    loop {
        let mut exec = Execution::new(context, 1).in_database(Database::ZERO);
        for key in &wanted {
            exec.load(key.clone(), stored.get(key).cloned(), 7);
        }
        match exec.execute(args) {
            Ok(reply) => {
                stored.extend(exec.changes().unwrap());
                return reply;
            }
            Err(Stop::Fetch(keys)) => wanted.extend(keys),
            Err(stop) => panic!("{stop:?}"),
        }
    }
}

#[test]
fn only_the_lease_holder_extends_a_job() {
    let args = |command: Command| {
        let Command::Call(call) = command else { panic!("{command:?}") };
        call.args().unwrap()
    };
    let mut stored = BTreeMap::new();
    let (clerk, write) = entity::ask::<Clerk, _>("a", &Write(5)).unwrap();
    execute(&mut stored, 1_000, &args(write));
    assert_eq!(execute(&mut stored, 1_001, &deliver(&clerk)), Frame::Array(vec![Frame::Nil]));
    assert_eq!(execute(&mut stored, 1_001, &deliver(&clerk)), Frame::Array(Vec::new()));
    let key = stored.keys().find(|key| jobs::is_job(key)).unwrap().clone();
    assert_eq!(jobs::names(&key), Some(("mail", "clerk/a-1000-7-0")));
    let mut postpone = |now, turn, next| match execute(
        &mut stored,
        now,
        &args(jobs::postpone(&key, turn, next)),
    ) {
        Frame::Nil => None,
        Frame::Bulk(job) => {
            let job = jobs::LeasedJob::read(&job).unwrap();
            assert_eq!(entity::job::<u64>(&job.input), Ok(5));
            Some(job.tries)
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(postpone(1_002, 0, 5_000), Some(1), "the first try");
    assert_eq!(postpone(1_003, 0, 5_001), None, "another worker holds the lease");
    assert_eq!(postpone(4_000, 5_000, 8_000), Some(1), "the holder extends its lease");
    assert_eq!(postpone(5_002, 0, 9_000), None);
    assert_eq!(postpone(8_000, 0, 11_000), Some(2), "the lease has expired");
    assert_eq!(postpone(8_001, 8_000, 12_000), None, "the old holder is too late");
}

#[test]
fn two_types_of_one_name_are_refused() {
    let twice = EntityTypes::new([Counter::entity_type(), Counter::entity_type()]);
    assert!(twice.unwrap_err().contains("\"counter\""));
}

#[test]
fn a_busy_entity_delivers_its_messages_without_its_first_replica() -> Result<(), Failure> {
    let mut t = Config::new(9).with::<Order>().with::<Stock>().start().strict();
    let holders = t.holders("stock/shelf")?;
    t.crash(holders[0]);
    let node = holders[1].to_string();
    ask(&mut t, &node, entity::ask::<Order, _>("1", &Place(4)).unwrap())?;
    // The shelf has no pause between writes that is as long as the replicas' stagger.
    for _ in 0..60 {
        ask(&mut t, &node, entity::ask::<Stock, _>("shelf", &Fill(1)).unwrap())?;
        t.advance(ms(50))?;
    }
    let order = ask(&mut t, &node, entity::look::<Order, _>("1", &Get).unwrap())?;
    assert!(decode::<Option<u32>>(order).is_some(), "the order still waits for its answer");
    Ok(())
}
