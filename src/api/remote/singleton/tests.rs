//! Singletons in simulated clusters: failover, and the fencing of deposed instances.

use crate::{
    Components, Cx, Failed, Handle, Ring, Topic, entity,
    harness::{Failure, Faults, Rng, Scenario, Simulation, Version, events::on, ms, sleep},
    remote::RemoteErrorKind,
    remote_actor,
};
use actix::{Actor, ActorContext, Context, Handler, Message};
use futures::future::poll_immediate;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::messages::RemoteActorState;
use simpledynamo_data::entity::producer;
use simpledynamo_protocol::{command::Reply, record::Key, ring::NodeId};
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::Arc,
    thread::{self, ThreadId},
};

const NAME: &str = "writer";
const INVARIANT: &str = "no write with an outdated token takes effect";
const NEWS: Topic<u64> = Topic::new("news");

#[derive(Default, Serialize, Deserialize)]
struct Tokens(Vec<u64>);
#[derive(Serialize, Deserialize)]
struct Push(u64);

impl Handle<Push> for Tokens {
    type Reply = usize;
    fn handle(&mut self, Push(token): Push, _: &mut Cx<Self>) -> usize {
        self.0.push(token);
        self.0.len()
    }
}

entity!(Tokens as "tokens": Push);

#[derive(Clone)]
struct Instance {
    ring: Ring,
    node: u32,
    token: u64,
}

#[derive(Default)]
struct Observed {
    started: BTreeMap<u64, Instance>,
    stopped: Vec<u64>,
    fenced_writes: usize,
}

type Shared = Arc<Mutex<Observed>>;

struct Writer(Instance, Shared);

impl Actor for Writer {
    type Context = Context<Self>;
    fn stopped(&mut self, _: &mut Context<Self>) {
        self.1.lock().stopped.push(self.0.token);
    }
}

/// The reply is the instance's token.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
enum Order {
    Identify,
    /// Starts a task that writes for three seconds, and outlives the instance.
    Write,
    Stop,
}

impl Handler<Order> for Writer {
    type Result = u64;
    fn handle(&mut self, order: Order, ctx: &mut Context<Self>) -> u64 {
        match order {
            Order::Identify => {}
            Order::Write => drop(tokio::task::spawn_local(write(self.0.clone(), self.1.clone()))),
            Order::Stop => ctx.stop(),
        }
        self.0.token
    }
}

remote_actor!(Writer: Order);

async fn write(Instance { ring, token, .. }: Instance, observed: Shared) {
    let [a, b] = ["a", "b"].map(|name| ring.get::<Tokens>(name));
    for step in 0..12 {
        let result = match step % 3 {
            0 => a.ask(Push(token)).await.map(drop),
            1 => b.tell(Push(token)),
            _ => ring.atomically((a.call(Push(token)), b.call(Push(token)))).await.map(drop),
        };
        observed.lock().fenced_writes += usize::from(result.is_err_and(|it| it.is_fenced()));
        sleep(ms(250)).await;
    }
}

fn simulation(observed: &Shared, is_fenced: bool) -> Simulation {
    let observed = observed.clone();
    let components =
        Components::new().with::<Tokens>().singleton(NAME, move |ring, node, token| {
            let ring = if is_fenced { ring } else { ring.unfenced() };
            let instance = Instance { ring, node, token };
            observed.lock().started.insert(token, instance.clone());
            Writer(instance, observed.clone())
        });
    Simulation::new().register(components)
}

/// Replaces one instance even without a fault, and ends only if the singleton answers again.
async fn session(ring: Ring, mut rng: Rng) -> Result<(), Failed> {
    let writer = ring.singleton::<Writer>(NAME);
    for round in 0..3 {
        while writer.send(Order::Write).await.is_err() {
            sleep(ms(100)).await;
        }
        sleep(rng.span(&(ms(100)..ms(1_500)))).await;
        if round == 1 {
            writer.do_send(Order::Stop)?;
        }
    }
    sleep(ms(3_000)).await;
    Ok(())
}

fn run_with_faults(observed: &Shared, is_fenced: bool) -> Result<(), Failure> {
    simulation(observed, is_fenced)
        .setup(|ring| async move {
            ring.singleton::<Writer>(NAME).send(Order::Write).await?;
            Ok(())
        })
        .sessions(1, session)
        .invariant(INVARIANT, |all| all.all::<Tokens>().values().all(|it| it.0.is_sorted()))
        .seeds(1..=crate::seeds::by_scale(3, 6))
        .run()
}

#[test]
fn no_write_with_an_outdated_token_takes_effect() {
    let observed = Shared::default();
    run_with_faults(&observed, true).unwrap();
    assert!(observed.lock().fenced_writes > 0);
}

#[test]
fn control_without_fencing_an_outdated_write_takes_effect() {
    let Failure { text } = run_with_faults(&Shared::default(), false).unwrap_err();
    assert!(text.contains(&format!("\"{INVARIANT}\" is violated")), "{text}");
}

/// Returns a cluster, and the instance that runs in it.
fn start(observed: &Shared) -> (Scenario, Instance) {
    let mut t = simulation(observed, true).start(1).unwrap();
    t.advance(ms(3_000)).unwrap();
    let first = answering(&mut t, observed, 0);
    (t, first)
}

/// Asks at another node than `faulty`. A call that is on its way to a deposed holder fails.
fn answering(t: &mut Scenario, observed: &Shared, faulty: u32) -> Instance {
    let sender: u32 = if faulty == 5554 { 5556 } else { 5554 };
    let writer = t.ring(sender).singleton::<Writer>(NAME);
    let token = (0..2).find_map(|_| t.block_on(writer.send(Order::Identify)).unwrap().ok());
    observed.lock().started[&token.unwrap()].clone()
}

#[test]
fn a_singleton_moves_once_within_three_seconds() {
    for fault in ["crash", "pause", "one-way partition"] {
        let observed = Shared::default();
        let (mut t, first) = start(&observed);
        let began = t.elapsed();
        match fault {
            "crash" => t.crash(first.node),
            "pause" => t.suspend(first.node),
            _ => t.partition(&[first.node]).one_way(),
        }
        let second = answering(&mut t, &observed, first.node);
        assert!(t.elapsed() - began < ms(3_000), "{fault}");
        assert!(second.node != first.node && second.token > first.token, "{fault}");

        t.advance(ms(4_000)).unwrap();
        let has_stopped = || observed.lock().stopped.contains(&first.token);
        assert!(fault != "one-way partition" || has_stopped());
        t.heal_and_settle().unwrap();
        t.advance(ms(2_000)).unwrap();
        assert!(fault == "crash" || has_stopped(), "{fault}");
        assert_eq!(answering(&mut t, &observed, 0).token, second.token, "{fault}");
    }
}

#[test]
fn a_node_that_shuts_down_hands_over_before_the_expiry() {
    let observed = Shared::default();
    let (mut t, first) = start(&observed);
    let began = t.elapsed();
    t.block_on(first.ring.release_singletons()).unwrap();
    assert_ne!(answering(&mut t, &observed, first.node).node, first.node);
    assert!(t.elapsed() - began < ms(1_000));

    let standby = first.ring.actor::<Writer>(NAME, first.node);
    let error = t.block_on(standby.send(Order::Identify)).unwrap().unwrap_err();
    assert_eq!(*error.kind(), RemoteErrorKind::Unreachable);
}

#[test]
fn a_deleted_token_fences_all_writes_but_no_repetition() {
    let observed = Shared::default();
    let (mut t, Instance { ring, node, token }) = start(&observed);
    let old = ring.get::<Tokens>("a");
    let once = old.clone().once("id");
    let news = ring.topic(NEWS, "a");
    assert_eq!(t.block_on(once.ask(Push(1))).unwrap(), Ok(1));
    assert_eq!(t.block_on(news.publish(1)).unwrap(), Ok(1));

    t.advance(ms(500)).unwrap();
    t.client(node).del("@singleton:writer").unwrap();
    t.advance(ms(2_000)).unwrap();
    assert!(answering(&mut t, &observed, 0).token > token);

    let checks = async {
        assert!(old.ask(Push(2)).await.unwrap_err().is_fenced());
        assert!(old.delete().await.unwrap_err().is_fenced());
        assert!(ring.atomically(vec![old.call(Push(2))]).await.unwrap_err().is_fenced());
        assert!(news.publish(2).await.unwrap_err().is_fenced());
        assert_eq!(news.last_position().await, Ok(1));

        // The outcome of an earlier try can still be decided.
        assert_eq!(once.ask(Push(1)).await, Ok(1));
        let key = Key::from("tokens/a");
        let cancel = producer::cancel(&key, &producer::id(1, 1));
        assert_eq!(ring.send(key, cancel).await, Ok(Reply::Int(1)));

        // A backlog of fenced tells must not share the command of an unfenced one.
        ring.unfenced().get::<Tokens>("a").tell(Push(3)).unwrap();
        (0..20).for_each(|_| old.tell(Push(2)).unwrap());
        assert!(ring.flush().await.unwrap_err().is_fenced());
    };
    t.block_on(checks).unwrap();
    assert_eq!(t.finish().unwrap().get::<Tokens>("a").0, [1, 3]);
}

#[test]
fn a_message_to_an_unknown_name_is_not_handled() {
    let (mut t, first) = start(&Shared::default());
    let unknown = first.ring.singleton::<Writer>("typo").within(ms(500));
    let error = t.block_on(unknown.send(Order::Identify)).unwrap().unwrap_err();
    assert_eq!(*error.kind(), RemoteErrorKind::UnknownActor);
    assert_eq!(error.to_string(), "typo/Order to the singleton: no node has held this name");
}

/// Returns the successor.
fn depose(t: &mut Scenario, observed: &Shared, holder: &Instance) -> Instance {
    t.block_on(holder.ring.release_singletons()).unwrap();
    answering(t, observed, holder.node)
}

#[test]
fn a_write_that_is_held_across_a_failover_is_fenced() {
    let observed = Shared::default();
    let (mut t, first) = start(&observed);
    let tokens = first.ring.get::<Tokens>("a");
    let hold = t.hold(on::<Push>());
    let mut ask = pin!(tokens.ask(Push(1)));
    assert_eq!(t.block_on(poll_immediate(&mut ask)).unwrap(), None);
    t.advance(ms(500)).unwrap();
    assert!(depose(&mut t, &observed, &first).token > first.token);
    t.release(hold);
    assert!(t.block_on(ask).unwrap().unwrap_err().is_fenced());
}

#[test]
fn a_flush_reports_only_the_tells_with_its_token() {
    let observed = Shared::default();
    let (mut t, first) = start(&observed);
    t.client(first.node).del("@singleton:writer").unwrap();
    t.advance(ms(2_000)).unwrap();
    let second = answering(&mut t, &observed, 0);
    assert!(second.node == first.node && second.token > first.token);
    let checks = async {
        first.ring.get::<Tokens>("a").tell(Push(1)).unwrap();
        second.ring.get::<Tokens>("a").tell(Push(2)).unwrap();
        assert_eq!(second.ring.flush().await, Ok(()));
        assert_eq!(first.ring.unfenced().flush().await, Ok(()));
        assert!(first.ring.flush().await.unwrap_err().is_fenced());
    };
    t.block_on(checks).unwrap();
}

fn fill_disks(t: &mut Scenario) {
    for node in t.ids() {
        t.disk(node).low(ms(60_000));
    }
    // The nodes report their disks to each other in this time.
    t.advance(ms(2_500)).unwrap();
}

#[test]
fn a_fenced_delete_needs_no_disk_space() {
    let (mut t, first) = start(&Shared::default());
    let tokens = first.ring.get::<Tokens>("a");
    // The idempotency id outlives the entity, so the deletion writes a value.
    assert_eq!(t.block_on(tokens.clone().once("id").ask(Push(1))).unwrap(), Ok(1));
    t.advance(ms(500)).unwrap();
    fill_disks(&mut t);
    let refusal = t.block_on(tokens.ask(Push(2))).unwrap().unwrap_err();
    assert!(refusal.to_string().contains("OOM"), "{refusal}");
    assert_eq!(t.block_on(tokens.delete()).unwrap(), Ok(true));
}

/// The lines of one thread. A sink also gets those of all threads that have none.
struct ThreadLog(ThreadId, Mutex<Vec<String>>);

impl log::Log for ThreadLog {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() == log::Level::Warn && thread::current().id() == self.0
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            self.1.lock().push(record.args().to_string());
        }
    }

    fn flush(&self) {}
}

impl log::LogSink for ThreadLog {
    fn set_level(&self, _: log::LevelFilter) {}

    fn reopen(&self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn an_unavailable_token_key_is_logged_at_a_limited_rate() {
    let observed = Shared::default();
    let (mut t, first) = start(&observed);
    let sink = Arc::new(ThreadLog(thread::current().id(), Mutex::default()));
    log::install(sink.clone());
    log::raise_sink_level(log::LevelFilter::Warn);
    fill_disks(&mut t);
    t.block_on(first.ring.release_singletons()).unwrap();
    t.advance(ms(5_000)).unwrap();
    assert_eq!(observed.lock().started.keys().max(), Some(&first.token));
    let lines = sink.1.lock().clone();
    let count = lines.iter().filter(|it| it.contains("writer is unavailable: OOM")).count();
    assert!((1..=t.ids().len()).contains(&count), "{lines:?}");
}

/// `None` if the node does not register the singleton.
fn state_at(t: &mut Scenario, node: NodeId) -> Option<RemoteActorState> {
    let inboxes = t.inside(node, |it| std::future::ready(Some(it.remote.inboxes))).unwrap();
    inboxes.get().unwrap().get(&Key::from(NAME)).map(|inbox| *inbox.stats.state.lock())
}

#[test]
fn all_candidates_but_the_holder_are_on_standby() {
    use RemoteActorState::{Running, Standby};
    let check = |t: &mut Scenario, holder: u32| {
        for node in t.ids() {
            let expected = if node == NodeId(holder) { Running } else { Standby };
            assert_eq!(state_at(t, node), Some(expected), "{node}");
        }
    };
    let observed = Shared::default();
    let (mut t, first) = start(&observed);
    check(&mut t, first.node);
    let second = depose(&mut t, &observed, &first);
    check(&mut t, second.node);
}

#[test]
fn a_node_that_does_not_register_the_singleton_sends_to_it() {
    let observed = Shared::default();
    let sender = NodeId(5554);
    let without = Simulation::new().with::<Tokens>();
    let mut t = simulation(&observed, true).upgrade_to(without).start(1).unwrap();
    t.deploy(sender, Version::New);
    t.until_serving().unwrap();
    t.advance(ms(3_000)).unwrap();
    assert_eq!(state_at(&mut t, sender), None);
    let first = answering(&mut t, &observed, 0);
    assert!(depose(&mut t, &observed, &first).token > first.token);
}
