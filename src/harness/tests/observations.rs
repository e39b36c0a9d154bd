//! Conditions on topics and remote actors.

use super::{
    assert_fails,
    shop::{Clerk, Ledger, ORDERS, Order, Record, Serve, old},
};
use crate::{
    Topic,
    harness::{Entities, Failure, Simulation, ms},
};

const LINES: Topic<String> = Topic::new("lines");

fn busy_nodes(entities: &Entities) -> Vec<u32> {
    let clerks = entities.actors::<bool>("clerk");
    clerks.into_iter().filter_map(|(node, is_busy)| is_busy.then_some(node)).collect()
}

fn clerks() -> Simulation {
    let simulation = old::program().observe("clerk", |clerk: &Clerk| clerk.is_busy);
    simulation.invariant("one clerk is busy", |entities| busy_nodes(entities).len() <= 1)
}

#[test]
fn views_follow_messages_timers_and_crashes() -> Result<(), Failure> {
    let mut t = clerks().start(1)?;
    let ring = t.ring(5554);
    for node in [5556, 5558, 5560] {
        t.block_on(ring.actor::<Clerk>("clerk", node).send(Serve))?.unwrap();
        assert_eq!(busy_nodes(&t.entities()?), [node]);
        if node == 5558 {
            t.crash(node);
        } else {
            t.advance(ms(1_100))?;
        }
        assert!(busy_nodes(&t.entities()?).is_empty());
    }
    assert_eq!(t.finish()?.actors::<bool>("clerk").len(), 5);
    Ok(())
}

#[test]
fn a_transient_violation_among_actors_is_found() -> Result<(), Failure> {
    let mut t = clerks().start(1)?;
    let ring = t.ring(5554);
    for node in [5556, 5558] {
        t.block_on(ring.actor::<Clerk>("clerk", node).send(Serve))?.unwrap();
    }
    t.advance(ms(2_000))?;
    assert_fails(t.finish(), &["\"one clerk is busy\" is violated", "5558/clerk  true"]);
    Ok(())
}

#[test]
fn a_condition_on_an_unobserved_actor_fails() -> Result<(), Failure> {
    let t = old::program().at_end("idle", |entities| busy_nodes(entities).is_empty()).start(1)?;
    assert_fails(t.finish(), &["no actor \"clerk\" was observed"]);
    Ok(())
}

#[test]
fn equal_messages_lie_between_their_publishers_and_their_readers() -> Result<(), Failure> {
    let simulation = old::program().invariant("causal order", |entities| {
        let read = entities.get::<Ledger>("read").0.len();
        (read..=old::orders(entities).len()).contains(&entities.topic(ORDERS, "all").len())
    });
    let mut t = simulation.start(1)?;
    let ring = t.ring(5554);
    let mut subscription = ring.topic(ORDERS, "all").subscribe_after(0);
    for _ in 0..3 {
        t.block_on(ring.get::<old::Shop>("a").ask(Order(7)))?.unwrap();
        let (position, _) = t.block_on(subscription.next())?.unwrap();
        t.block_on(ring.get::<Ledger>("read").ask(Record(position)))?.unwrap();
    }
    drop(subscription);
    assert_eq!(t.finish()?.topic(ORDERS, "all"), [(7, 1); 3]);
    Ok(())
}

/// Publishes 20 long lines.
fn with_lines(topic: Topic<String>, simulation: &Simulation) -> Result<Entities, Failure> {
    let mut t = simulation.start(1)?;
    let lines = t.ring(5554).topic(topic, "a");
    for _ in 0..20 {
        t.block_on(lines.publish("x".repeat(20_000)))?.unwrap();
    }
    let stored = t.ids().into_iter().map(|node| t.page_count(node, "@topic/lines/a"));
    assert!(stored.sum::<usize>() > 0, "the topic has no pages");
    t.finish()
}

#[test]
fn conditions_see_each_message_of_a_paged_topic() -> Result<(), Failure> {
    assert_eq!(with_lines(LINES, &Simulation::new())?.topic(LINES, "a").len(), 20);
    let simulation = Simulation::new().invariant("not 2", |it| it.topic(LINES, "a").len() != 2);
    assert_fails(with_lines(LINES, &simulation), &["\"not 2\" is violated", "lines/a at 2"]);
    Ok(())
}

#[test]
fn a_condition_on_a_trimmed_topic_fails() {
    let simulation = Simulation::new().invariant("short", |it| it.topic(LINES, "a").len() < 20);
    assert_fails(with_lines(LINES.retain(19), &simulation), &["has dropped message 1"]);
}
