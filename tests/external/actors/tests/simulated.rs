//! Entities in the simulator, with crashes. `a_planted_bug` must fail and name the messages.

use serde::{Deserialize, Serialize};
use shop::{Add, Counter, Get};
use simpledynamo::{
    Cx, Handle, entity,
    harness::{Cluster, Command, Config, Failure, Key, Mix, Rng, Simulation, message::Accepted, ms},
};
use std::sync::atomic::{AtomicU64, Ordering};

fn count(_client: u32, n: u64, rng: &mut Rng) -> (Key, Command) {
    if rng.chance(300) {
        entity::look::<Counter, _>("a", &Get).unwrap()
    } else {
        entity::ask::<Counter, _>("a", &Add(n)).unwrap()
    }
}

#[test]
fn a_counter_stays_linearizable_while_nodes_die() -> Result<(), Failure> {
    for seed in 1..=20 {
        let mut t = Config::new(seed).with::<Counter>().start().strict();
        let first = t.holders("counter/a")?[0];
        t.crash_when(move |e| e.received::<Accepted>().at(first).nth(seed));
        t.after(ms(400), move |t| t.restart(first).keep_disk());
        t.clients(5).run(Mix::default().asking(count)).start();
        t.advance(ms(800))?;
        let history = t.finish()?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

#[test]
fn a_retried_message_counts_once() -> Result<(), Failure> {
    Simulation::new()
        .with::<Counter>()
        .sessions(3, |ring, _rng| async move {
            while ring.get::<Counter>("a").once("visit").ask(Add(1)).await.is_err() {}
            Ok(())
        })
        .at_end("the visit counts once", |entities| entities.get::<Counter>("a").0 == 1)
        .seeds(1..=3)
        .run()
}

/// A buggy counter: it counts outside its state, so a handler that runs twice counts twice.
#[derive(Default, Serialize, Deserialize)]
struct Careless(u64);
#[derive(Serialize, Deserialize)]
struct Visit;

static VISITS: AtomicU64 = AtomicU64::new(0);

impl Handle<Visit> for Careless {
    type Reply = u64;
    fn handle(&mut self, _: Visit, _: &mut Cx<Self>) -> u64 {
        self.0 = 1 + VISITS.fetch_add(1, Ordering::Relaxed);
        self.0
    }
}

entity!(Careless as "careless": Visit);

fn visit(_client: u32, _n: u64, _: &mut Rng) -> (Key, Command) {
    entity::ask::<Careless, _>("a", &Visit).unwrap()
}

#[test]
#[ignore = "must fail: `cargo test -- --ignored` shows the report"]
fn a_planted_bug() -> Result<(), Failure> {
    let mut t = Config::new(1).with::<Careless>().start().strict();
    let first = t.holders("careless/a")?[0];
    t.after(ms(50), move |t| t.crash(first));
    let history = t.clients(3).run(Mix::default().asking(visit)).operations(60)?;
    Ok(history.assert_linearizable()?)
}
