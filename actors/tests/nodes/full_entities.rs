//! Full entities on whole nodes: bursts, outages and deadlocks.

use crate::delivery_scenes::writes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::{
    entity::{self, Cx, Handle},
    harness::{Cluster, Config, Failure, Sim, ms},
    settings::Replication,
};
use simpledynamo_data::types::StoredEntity;
use simpledynamo_protocol::ring::NodeId;
use std::time::Duration;

const KIB: usize = 1_024;

#[derive(Default, Serialize, Deserialize)]
struct Pipe {
    count: u32,
    text: String,
}

#[derive(Clone, Serialize, Deserialize)]
enum Do {
    Count,
    /// Sends a message with so many further bytes.
    Send(String, usize, Box<Do>),
    Padded(String, Box<Do>),
    After(u64, Box<Do>),
    /// Adds so many bytes to the state.
    Keep(usize),
}

impl Handle<Do> for Pipe {
    type Reply = ();
    fn handle(&mut self, message: Do, cx: &mut Cx<Self>) {
        match message {
            Do::Count => self.count += 1,
            Do::Send(to, bytes, then) => {
                // Equal messages would be stored once.
                let padding = format!("{:016x}", cx.random()).repeat(bytes / 16);
                cx.send::<Pipe, _>(&to, Do::Padded(padding, then));
            }
            Do::Padded(_, then) => self.handle(*then, cx),
            Do::After(millis, then) => cx.after(ms(millis), *then),
            Do::Keep(bytes) => self.text.push_str(&"x".repeat(bytes)),
        }
    }
}

simpledynamo_actors::entity!(Pipe as "pipe": Do);

fn start(config: Config) -> Sim {
    Config { has_front_end: true, ..config }.with::<Pipe>().start().strict()
}

fn send(to: &str, bytes: usize, then: Do) -> Do {
    Do::Send(to.to_owned(), bytes, then.into())
}

fn submit(t: &mut Sim, node: NodeId, name: &str, message: &Do) {
    let (key, command) = entity::ask::<Pipe, _>(name, message).unwrap();
    t.submit(node, &key.to_string(), command);
}

fn stored(t: &Sim, name: &str) -> StoredEntity {
    let records = t.ids().into_iter().filter_map(|node| t.stored(node, &format!("pipe/{name}")));
    let newest = records.max_by_key(|record| record.stamp);
    newest.and_then(|it| StoredEntity::without_tables(&it.datum)).unwrap_or_default()
}

fn count(t: &Sim, name: &str) -> u32 {
    entity::decode::<Pipe>(&stored(t, name).state).map_or(0, |pipe| pipe.count)
}

fn until(t: &mut Sim, limit: Duration, holds: impl Fn(&Sim) -> bool) -> Result<(), Failure> {
    let end = t.elapsed() + limit;
    while !holds(t) {
        assert!(t.elapsed() < end, "the condition does not hold within {limit:?}");
        t.advance(limit / 200)?;
    }
    Ok(())
}

#[test]
fn a_burst_through_a_full_entity_drains_quickly() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    let senders = Vec::from_iter((0..8).map(|number| number.to_string()));
    for sender in &senders {
        submit(&mut t, NodeId(5554), sender, &send("hub", 0, send("sink", 300 * KIB, Do::Count)));
    }
    let is_postponed = |t: &Sim, name| stored(t, name).outbox.iter().any(|it| it.not_before > 0);
    until(&mut t, ms(1_000), |t| senders.iter().any(|sender| is_postponed(t, sender)))?;
    until(&mut t, ms(2_000), |t| count(t, "sink") == 8)?;
    assert!(t.spans().iter().all(|span| span.reason.is_empty()), "a try has failed");
    Ok(t.finish()?.assert_linearizable()?)
}

#[test]
fn messages_and_timers_wait_while_an_outage_keeps_an_entity_full() -> Result<(), Failure> {
    outage(Replication::Quorum).map(drop)
}

#[test]
#[ignore = "long tier"]
fn an_outage_with_a_full_entity_is_linearizable() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        outage(replication)?.finish()?.assert_linearizable()?;
    }
    Ok(())
}

fn outage(replication: Replication) -> Result<Sim, Failure> {
    let mut t = start(Config { replication, ..Config::new(1) });
    let [home, second, third] = t.holders("pipe/sink")?.try_into().unwrap();
    let names = (0..100).map(|number| number.to_string());
    let mut names = names.filter(|name| {
        let nodes = t.ring().replicas_of(format!("pipe/{name}").as_bytes());
        !(nodes.contains(&second) && nodes.contains(&third))
    });
    let [hub, sender] = [(); 2].map(|()| names.next().unwrap());
    t.crash(second);
    t.crash(third);
    let large = send("sink", 600 * KIB, Do::Count);
    submit(&mut t, home, &hub, &large);
    until(&mut t, ms(5_000), |t| !stored(t, &hub).outbox.is_empty())?;
    t.advance(ms(7_000))?;

    // The messages to the sink make the entity due all the time.
    submit(&mut t, home, &hub, &Do::After(2_000, Do::Count.into()));
    until(&mut t, ms(2_200), |t| count(t, &hub) == 1)?;

    submit(&mut t, home, &hub, &Do::After(1, large.clone().into()));
    submit(&mut t, home, &sender, &send(&hub, 0, large));
    t.advance(ms(5_000))?;
    assert_eq!((stored(&t, &hub).timers.len(), stored(&t, &sender).outbox.len()), (1, 1));
    let tries = t.history().trace.unwrap().runs.len();
    assert!(tries < 60 && writes(&t, &format!("pipe/{sender}")) < 80, "{tries} tries");

    t.restart(second).keep_disk();
    t.restart(third).keep_disk();
    until(&mut t, ms(20_000), |t| count(t, "sink") == 3)?;
    assert!(t.spans().iter().all(|span| span.reason.is_empty()), "a try has failed");
    Ok(t)
}

#[test]
#[ignore = "long tier"]
fn a_cycle_of_full_entities_makes_a_dead_letter_after_an_hour() -> Result<(), Failure> {
    let mut t = start(Config { nodes: vec![5554], replicas: 1, ..Config::new(1) });
    submit(&mut t, NodeId(5554), "a", &send("b", 600 * KIB, Do::Keep(600 * KIB)));
    submit(&mut t, NodeId(5554), "b", &send("a", 600 * KIB, Do::Keep(600 * KIB)));
    t.advance(Duration::from_mins(59))?;
    assert_eq!((stored(&t, "a").outbox.len(), stored(&t, "b").outbox.len()), (1, 1));
    until(&mut t, Duration::from_mins(2), |t| {
        stored(t, "a").outbox.is_empty() && stored(t, "b").outbox.is_empty()
    })?;
    // A large dead letter is in a page, so only its span shows it.
    assert!(t.spans().iter().any(|span| span.reason.contains("cycle of full entities")));
    Ok(())
}
