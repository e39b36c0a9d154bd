//! The Rust interface that release 0.3.0 has added, as its `docs/actors.md`, `docs/entity-tests.md`
//! and `docs/harness.md` show.

use serde::{Deserialize, Serialize};
use simpledynamo::{
    Answer, Cx, Failed, Handle, JobCx, JoinError, RetryPolicy, Ring, entity,
    harness::{
        Cluster, Config, Entities, Failure, Mix, RingChange, Scenario, Simulation, ms, sleep,
    },
};
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use std::{error::Error, process::ExitCode};

#[derive(Default, Serialize, Deserialize)]
struct Account(u64);
#[derive(Serialize, Deserialize)]
struct Change(i64);

impl Handle<Change> for Account {
    type Reply = u64;
    fn handle(&mut self, Change(by): Change, cx: &mut Cx<Self>) -> u64 {
        match self.0.checked_add_signed(by) {
            Some(balance) => self.0 = balance,
            None => cx.refuse("the balance is too low"),
        }
        self.0
    }
}

fn older(version: u64, state: &[u8]) -> Option<Account> {
    entity::decode(state).ok().filter(|_| version == 1).map(Account)
}

entity!(Account as "account", version 2, from older: Change);

#[derive(Default, Serialize, Deserialize)]
struct Order;
#[derive(Serialize, Deserialize)]
struct Place;
#[derive(Serialize, Deserialize)]
struct Close;
type Charged = Answer<Account, Change>;

impl Handle<Place> for Order {
    type Reply = ();
    fn handle(&mut self, _: Place, cx: &mut Cx<Self>) {
        cx.ask::<Account, _>("ann", Change(-3));
        cx.repeat_timer("abandon", ms(60_000), Close);
        cx.end_after(ms(60_000));
    }
}

impl Handle<Charged> for Order {
    type Reply = ();
    fn handle(&mut self, Answer { from, message, reply }: Charged, cx: &mut Cx<Self>) {
        assert_eq!((from.as_str(), reply), ("ann", Ok(97)));
        cx.cancel_timer("abandon");
        cx.cancel_end();
        cx.job("credit", -message.0);
        cx.set_timer("close", ms(10), Close);
    }
}

impl Handle<Close> for Order {
    type Reply = ();
    fn handle(&mut self, _: Close, cx: &mut Cx<Self>) {
        cx.end();
    }
}

entity!(Order as "order": Place, Charged, Close);

async fn credit(amount: i64, cx: JobCx) -> Result<(), Failed> {
    cx.ring.get::<Account>("shop").once(cx.id).ask(Change(amount)).await.map(drop)
}

#[expect(dead_code, reason = "it only has to compile")]
fn program_with_subcommands() -> ExitCode {
    let program = simpledynamo::program().with::<Account>();
    program.job("credit", credit).retry("credit", RetryPolicy::forever()).main()
}

#[expect(dead_code, reason = "it only has to compile")]
fn new_node() -> Result<Ring, JoinError> {
    Ring::open("cluster.toml")?.with::<Account>().new_node().join(5564)
}

#[test]
fn sessions_and_invariants() -> Result<(), Failure> {
    let total = |entities: &Entities| -> u64 {
        entities.all::<Account>().values().map(|account| account.0).sum()
    };
    Simulation::new()
        .with::<Account>()
        .setup(|ring| async move {
            ring.get::<Account>("ann").ask(Change(100)).await?;
            Ok(())
        })
        .sessions(4, |ring, mut rng| async move {
            sleep(ms(rng.below(10))).await;
            let [from, to] = ["ann", "bob"].map(|name| ring.get::<Account>(name));
            ring.atomically((from.call(Change(-5)), to.call(Change(5)))).await?;
            Ok(())
        })
        .invariant("no money is lost", move |entities| total(entities) == 100)
        .at_end("bob is paid", |entities| entities.get::<Account>("bob").0 > 0)
        .window(ms(1_000))
        .time_limit(ms(60_000))
        .seeds(1..=3)
        .run()
}

#[test]
fn answers_timers_and_jobs_in_a_scenario() -> Result<(), Box<dyn Error>> {
    let policy = RetryPolicy::tries(30).backoff(ms(10), ms(100)).timeout(ms(5_000));
    let simulation = Simulation::new().with::<Account>().with::<Order>();
    let mut t: Scenario = simulation.job("credit", credit).retry("credit", policy).start(7)?;
    let ring = t.ring("5554");
    let ann = ring.get::<Account>("ann");
    assert!(matches!(t.block_on(ann.ask(Change(-1)))?, Err(Failed::NotHandled(_))));
    ann.tell(Change(100))?;
    ring.get::<Account>("bob").tell(Change(1))?;
    t.block_on(ring.flush())??;
    t.block_on(ring.get::<Account>("bob").delete())??;
    assert_eq!(t.block_on(ring.list::<Account>().all())??, ["ann"]);
    t.crash("5558");
    t.block_on(ring.get::<Order>("17").ask(Place))??;
    assert!(t.diagram().contains("Place"));
    let entities = t.finish()?;
    assert_eq!((entities.get::<Account>("shop").0, entities.all::<Order>().len()), (3, 0));
    Ok(())
}

#[test]
fn ring_changes() -> Result<(), Failure> {
    let mut t = Config { nodes: vec![5554], replicas: 1, zones: 3, ..Config::new(7) }.start();
    assert_eq!(t.client(5554).incr("n")?, Outcome::Reply(Reply::Int(1)));
    t.clients(2).run(Mix::default().think(ms(0)..ms(100))).start();
    t.add(5556)?;
    t.add(5558)?;
    t.change_ring(RingChange::Replicas(3))?;
    t.until_ring_rests()?;
    t.replace(5554, 5560)?;
    t.until_map(|ring| ring.nodes().count() == 3)?;
    let history = t.finish()?;
    t.heal_and_settle()?;
    assert_eq!(t.client(5560).incr("n")?, Outcome::Reply(Reply::Int(2)));
    Ok(history.assert_linearizable()?)
}
