//! Mistakes in a program or its test that must not pass unnoticed.

use super::{
    assert_fails,
    shop::{Clerk, Ledger, Record, Serve, old},
};
use crate::{
    Cx, Handle, Published, Ring, Topic, entity,
    harness::{Failure, Scenario, Simulation, Version, events::on, ms},
    remote_actor,
};
use actix::{Actor, Context, Handler};
use serde::{Deserialize, Serialize};

const SALES: Topic<u64> = Topic::new("sales");
type Sale = Published<u64>;

#[derive(Default, Serialize, Deserialize)]
struct Reader(u64);
#[derive(Default, Serialize, Deserialize)]
struct FormerReader(u64);
#[derive(Serialize, Deserialize)]
struct Follow;

impl Handle<Follow> for Reader {
    type Reply = ();
    fn handle(&mut self, _: Follow, cx: &mut Cx<Self>) {
        cx.subscribe_after(SALES, "all", 0);
    }
}

impl Handle<Sale> for Reader {
    type Reply = ();
    fn handle(&mut self, _: Sale, _: &mut Cx<Self>) {
        self.0 += 1;
    }
}

impl Handle<Follow> for FormerReader {
    type Reply = ();
    fn handle(&mut self, _: Follow, _: &mut Cx<Self>) {
        self.0 = 0;
    }
}

entity!(Reader as "reader": Follow, Sale);
entity!(FormerReader as "reader": Follow);

#[test]
fn a_subscriber_that_loses_its_handler_or_type_is_found() -> Result<(), Failure> {
    for (new, missing) in [
        (Simulation::new().with::<FormerReader>(), "a handler for Sale"),
        (Simulation::new().with::<Ledger>(), "the entity type \"reader\""),
    ] {
        let simulation = Simulation::new().with::<Reader>().upgrade_to(new);
        let mut t = simulation.time_limit(ms(3_000)).start(1)?;
        let ring = t.ring(5554);
        t.block_on(ring.get::<Reader>("a").ask(Follow))?.unwrap();
        t.roll(Version::New)?;
        t.block_on(ring.topic(SALES, "all").publish(7))?.unwrap();
        assert_fails(t.finish(), &["reader/a is at 0 of 1 in @topic/sales/all", missing]);
    }
    Ok(())
}

struct Gate(Ring);

impl Actor for Gate {
    type Context = Context<Self>;
}

impl Handler<Serve> for Gate {
    type Result = u64;
    fn handle(&mut self, _: Serve, _: &mut Context<Self>) -> u64 {
        self.0.get::<Ledger>("a").tell(Record(1)).unwrap();
        0
    }
}

remote_actor!(Gate: Serve);

fn violated_by_an_actor() -> Scenario {
    let simulation = old::program()
        .actor("gate", |ring, _| Gate(ring))
        .invariant("empty", |entities| entities.get::<Ledger>("a").0.is_empty());
    let mut t = simulation.start(1).unwrap();
    t.record_events();
    let gate = t.ring(5554).actor::<Gate>("gate", 5558);
    t.block_on(gate.send(Serve)).unwrap().unwrap();
    t.advance(ms(500)).unwrap();
    t
}

#[test]
#[should_panic(expected = "\"empty\" is violated")]
fn a_dropped_scenario_checks_its_invariants() {
    drop(violated_by_an_actor());
}

#[test]
#[should_panic(expected = "an earlier panic")]
fn a_dropped_scenario_does_not_panic_twice() {
    let _scenario = violated_by_an_actor();
    panic!("an earlier panic");
}

#[test]
fn events_and_reports_name_the_sending_actor() {
    let t = violated_by_an_actor();
    assert!(!t.events(on::<Record>().from("5558/gate")).is_empty());
    assert!(t.events(on::<Record>().from("client")).is_empty());
    assert_fails(t.finish(), &[" s  5558/gate: "]);
}

#[test]
fn a_run_may_omit_the_receiver_of_a_do_send() -> Result<(), Failure> {
    let simulation = old::program().sessions(1, |ring, _| async move {
        ring.actor::<Clerk>("omitted", 5558).do_send(Serve).unwrap();
        ring.get::<Ledger>("a").ask(Record(1)).await.map(drop)
    });
    simulation.seeds(1..=1).run()
}

#[test]
#[should_panic(expected = "actor \"clrek\" is not registered")]
fn a_do_send_to_an_unregistered_actor_fails_a_strict_scenario() {
    let mut t = old::program().start(1).unwrap().strict();
    t.ring(5554).multicast::<Clerk>("clerk").do_send(Serve).unwrap();
    t.ring(5554).singleton::<Clerk>("clrek").do_send(Serve).unwrap();
}

#[test]
#[should_panic(expected = "the entity type \"ledgers\" is not registered")]
fn a_pattern_with_an_unregistered_entity_type_fails_a_strict_scenario() {
    let mut t = old::program().start(1).unwrap().strict();
    t.record_events();
    assert!(t.events(on::<Record>().to("ledger/a")).is_empty());
    assert!(t.events(on::<Record>().to("ledgers/a")).is_empty());
}
