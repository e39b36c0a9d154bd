//! Messages between entities: shared batches, forwarding, and the swarm's faults.

use crate::{
    delivery_scenes::{self as scenes, key, name_with, send, start, submit, until_count, writes},
    fixtures::Counter,
    mailbox::{Do, Mailbox, NEWS, Show},
};
use simpledynamo_actors::{
    entity,
    harness::{
        Cluster, Config, Failure, Faults, Mix, Rng, Sim,
        events::on,
        message::{
            Query,
            deliveries::{Deliver, Delivered},
        },
        ms,
        swarm::Case,
    },
    settings::Replication,
};
use simpledynamo_data::entity as commands;
use simpledynamo_protocol::{
    checker::{self, history::Outcome},
    command::{Command, Reply},
    record::Key,
    ring::NodeId,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const NODE: NodeId = NodeId(5554);

macro_rules! with_both_strategies {
    ($($scene:ident,)+) => {$(
        #[test]
        fn $scene() {
            for replication in [Replication::Quorum, Replication::Chain] {
                let result = scenes::$scene(Config { replication, ..Config::new(1) });
                assert_eq!(result, Ok(()), "{replication:?}");
            }
        }
    )+};
}

with_both_strategies! {
    many_entities_send_to_one,
    a_few_entities_keep_asking_one,
    batched_messages_start_jobs,
    a_delivery_reads_before_a_quorum_has_its_message,
    the_first_replica_of_a_sender_stays_dead,
    a_message_stops_the_node_that_runs_it,
    a_receiver_loses_its_quorum,
}

fn show(t: &mut Sim, node: NodeId, name: &str) -> Result<Mailbox, Failure> {
    let failure = |text: String| Failure { text };
    let (key, look) = entity::look::<Mailbox, _>(name, &Show).map_err(|it| failure(it.0))?;
    match t.ask_key(node, key, look)? {
        Outcome::Reply(Reply::Bulk(state)) => entity::reply(&state).map_err(failure),
        other => Err(failure(format!("{name} cannot be read: {other}"))),
    }
}

#[test]
fn publications_to_one_topic_share_transactions() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    (0..60).for_each(|sender| submit(&mut t, NODE, sender, &Do::Publish));
    t.settle_entities(ms(5_000))?;
    let topic = NEWS.key("all");
    assert_eq!(t.stored_topics()[&topic].len(), 60);
    assert!(writes(&t, &topic.to_string()) < 60);
    Ok(())
}

#[test]
fn atomic_calls_on_the_same_entities_share_transactions() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    let keys = ["a", "b", "c"].map(key);
    let body = entity::body::<Mailbox, _>(&Do::Count).unwrap();
    for call in 1..=60 {
        let atomic = commands::atomic(keys.iter().map(|it| [it.as_bytes(), b"Do", &body]), None);
        t.submit(NODE, &keys[0], commands::traced(atomic, commands::SpanId(call << 32)));
    }
    until_count(&mut t, "c", 60)?;
    assert!(writes(&t, &keys[2]) < 30);
    Ok(t.finish()?.assert_linearizable()?)
}

/// Returns a sender's first replica, and a receiver that is not stored there.
fn distant_receiver(t: &mut Sim) -> Result<(NodeId, String), Failure> {
    let home = t.holders(&key("sender"))?[0];
    Ok((home, name_with(t, |nodes| !nodes.contains(&home))?))
}

/// The node that has reported a message to this receiver as handled.
fn runner(t: &Sim, receiver: &str) -> NodeId {
    let spans = t.spans().into_iter().filter(|span| span.to == key(receiver));
    spans.max_by_key(|span| span.began).unwrap().node
}

#[test]
fn a_delivery_runs_at_the_first_replica_that_knows_the_type() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    let (home, receiver) = distant_receiver(&mut t)?;
    let replicas = t.holders(&key(&receiver))?;
    for (count, expected) in (1..).zip(replicas.iter().chain([&home])) {
        submit(&mut t, home, "sender", &send(&receiver, Do::Count));
        assert!(until_count(&mut t, &receiver, count)? < ms(50));
        assert_eq!(runner(&t, &receiver), *expected);
        // The program's new version has no entity type.
        t.install_types(*expected, true);
        t.restart(*expected).keep_disk();
        t.heal_and_settle()?;
        t.advance(ms(1_500))?;
    }
    Ok(())
}

#[test]
fn a_lost_response_doubles_no_message() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    let (home, receiver) = distant_receiver(&mut t)?;
    let first = t.holders(&key(&receiver))?[0];
    t.link(first, home).only::<Delivered>().drop_first(1);
    submit(&mut t, home, "sender", &send(&receiver, Do::Count));
    t.advance(ms(1_000))?;
    assert!(t.events(on::<Deliver>().from(home).to(first)).len() > 1);
    assert_eq!(show(&mut t, home, &receiver)?.count, 1);
    Ok(())
}

/// With its old receivers, the delivery would run alone, and conflict with the new one's batches.
#[test]
fn a_delivery_that_is_repeated_after_the_barrier_declares_its_new_receiver() -> Result<(), Failure>
{
    let mut t = start(Config::new(1));
    let (home, earlier) = distant_receiver(&mut t)?;
    let first = t.holders(&key(&earlier))?[0];
    let later = name_with(&t, |nodes| nodes[0] != home && nodes[0] != first)?;
    // The repeated request finds nothing due, and a new message overtakes that response.
    t.link(first, home).only::<Delivered>().drop_first(1);
    let hold = t.hold(on::<Delivered>().to(home));
    submit(&mut t, home, "sender", &send(&earlier, Do::Count));
    until_count(&mut t, &earlier, 1)?;
    let requests = t.events(on::<Deliver>()).len();
    while t.events(on::<Deliver>()).len() == requests {
        t.advance(ms(1))?;
    }
    t.advance(ms(10))?;
    submit(&mut t, home, "sender", &send(&later, Do::Count));
    t.advance(ms(10))?;
    let requests = t.events(on::<Deliver>().from(home)).len();
    t.release(hold);
    until_count(&mut t, &later, 1)?;
    let next = t.events(on::<Deliver>().from(home)).swap_remove(requests);
    assert_eq!(next.message::<Deliver>().unwrap().receivers, [Key::from(key(later).as_str())]);
    Ok(())
}

#[test]
fn a_silent_receiver_with_unsuspected_replicas_is_skipped() -> Result<(), Failure> {
    for count in [1, 70] {
        let mut t = start(Config::new(1));
        let hold = t.hold(on::<Query>().key(&key("silent")));
        let others = (0..count).map(|number| number.to_string());
        let receivers = ["silent".to_owned()].into_iter().chain(others).collect();
        submit(&mut t, NODE, "sender", &Do::Send(receivers, Do::Count.into()));
        until_count(&mut t, &(count - 1).to_string(), 1)?;
        assert_eq!(writes(&t, &key("silent")), 0);
        t.release(hold);
        until_count(&mut t, "silent", 1)?;
    }
    Ok(())
}

#[test]
fn a_sender_without_a_quorum_delays_no_other_sender() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    let [home, second, third] = t.holders(&key("stranded"))?.try_into().unwrap();
    let is_available = |nodes: &[NodeId]| !(nodes.contains(&second) && nodes.contains(&third));
    let receiver = name_with(&t, |nodes| is_available(nodes) && nodes[0] != third)?;
    let sender = name_with(&t, |nodes| is_available(nodes) && nodes[0] == third)?;
    t.every_link(|link| _ = link.only::<Deliver>().optional().drop(1.0));
    submit(&mut t, home, "stranded", &send(&receiver, Do::Count));
    t.advance(ms(20))?;
    t.crash(second);
    t.crash(third);
    t.heal();
    t.advance(ms(3_000))?;
    for count in 1..=20 {
        submit(&mut t, home, &sender, &send(&receiver, Do::Count));
        assert!(until_count(&mut t, &receiver, count)? < ms(500) || count == 1);
        t.advance(ms(400))?;
    }
    Ok(())
}

#[test]
fn a_receiver_without_a_quorum_delays_no_message_to_its_sender() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    let [home, second, third] = t.holders(&key("stranded"))?.try_into().unwrap();
    let is_available = |nodes: &[NodeId]| !(nodes.contains(&second) && nodes.contains(&third));
    let shop = name_with(&t, is_available)?;
    let sender = name_with(&t, |nodes| is_available(nodes) && nodes.contains(&third))?;
    assert_ne!(shop, sender);
    t.crash(second);
    t.crash(third);
    submit(&mut t, home, &shop, &send("stranded", Do::Count));
    t.advance(ms(5_000))?;
    for count in 1..=40 {
        submit(&mut t, home, &sender, &send(&shop, Do::Count));
        assert!(until_count(&mut t, &shop, count)? < ms(500) || count == 1);
        t.advance(ms(400))?;
    }
    assert_eq!(show(&mut t, home, &shop)?.sent["stranded"], 1);
    Ok(())
}

#[test]
fn a_message_behind_an_unknown_one_reaches_the_nodes_that_know_it() -> Result<(), Failure> {
    let mut t = start(Config::new(1));
    t.set_new_types(Config::new(1).with::<Counter>().entities);
    let senders = t.holders(&key("sender"))?;
    let others = Vec::from_iter(t.ids().into_iter().filter(|node| !senders.contains(node)));
    let unknown = name_with(&t, |nodes| nodes == senders)?;
    let known = name_with(&t, |nodes| nodes.first() == others.first())?;
    let message = Do::Send(vec![unknown, known.clone()], Do::Count.into());
    let (sender, ask) = entity::ask::<Mailbox, _>("sender", &message).unwrap();
    t.ask_key(senders[0], sender, ask)?;
    for node in &senders {
        t.install_types(*node, true);
        t.restart(*node).keep_disk();
    }
    assert!(t.stored(others[0], &key(&known)).is_none());
    assert!(until_count(&mut t, &known, 1)? < ms(5_000));
    Ok(())
}

/// A delivery that outlived its node would keep the data directory locked.
#[test]
fn a_running_delivery_ends_with_its_node() -> Result<(), Failure> {
    let references_after_crash = |is_delivering: bool| {
        let mut t = start(Config::new(1));
        let (home, receiver) = distant_receiver(&mut t)?;
        let runner = t.holders(&key(&receiver))?[0];
        let metrics = t.inside(runner, |node| async move { Some(node.metrics) })?;
        if is_delivering {
            t.link(runner, home).optional().drop(1.0);
            submit(&mut t, home, "sender", &send(&receiver, Do::Count));
            while t.events(on::<Deliver>().to(runner)).is_empty() {
                t.advance(ms(1))?;
            }
            t.advance(ms(2))?;
            assert!(t.events(on::<Delivered>()).is_empty());
        }
        t.crash(runner);
        t.advance(ms(10))?;
        Ok::<_, Failure>(Arc::strong_count(&metrics))
    };
    assert_eq!(references_after_crash(true)?, references_after_crash(false)?);
    Ok(())
}

const MAILBOXES: u64 = 12;

/// Most messages go to mailbox 0. Keyed asks go to mailbox 1, with one of `KEYS` keys.
fn next<const KEYS: u64>(_client: u32, _count: u64, rng: &mut Rng) -> (Key, Command) {
    let name = |rng: &mut Rng| if rng.chance(600) { 0 } else { rng.below(MAILBOXES) }.to_string();
    let from = rng.below(MAILBOXES).to_string();
    let message = match rng.below(100) {
        0..35 => {
            // Long ids soon move into pages.
            let id = format!("{:0>200}", rng.below(KEYS));
            return entity::ask_once::<Mailbox, _>("1", &Do::Count, &id).unwrap();
        }
        35..65 => send(&name(rng), Do::Count),
        65..75 => Do::Send(vec![name(rng), name(rng), name(rng)], Do::Count.into()),
        75..77 => Do::Send((0..MAILBOXES).map(|it| it.to_string()).collect(), Do::Count.into()),
        77..92 => Do::Ask(name(rng), 2),
        92..96 => Do::Relay(3),
        _ => send(&name(rng), Do::Publish),
    };
    entity::ask::<Mailbox, _>(&from, &message).unwrap()
}

#[derive(Debug, Default)]
struct Totals {
    messages: u32,
    forwarded: u64,
    paged_keys: usize,
    undecided: usize,
}

fn run_case(seed: u64, totals: &mut Totals) -> Result<(), Failure> {
    let replication = if seed.is_multiple_of(2) { Replication::Quorum } else { Replication::Chain };
    let case = Case::draw(seed).replicated(replication).with_tables();
    let mut t = case.config().with::<Mailbox>().start();
    case.disturb(&mut t, |t| {
        // These cases include the clocks that are hours ahead, by which all keys have expired.
        let next = if case.collects_tombstones() { next::<{ u64::MAX }> } else { next::<60> };
        let mix = Mix::default().asking(next).think(ms(0)..ms(150));
        t.clients(8).run(mix).operations(200).map(drop)
    })?;
    t.settle_entities(Duration::from_secs(300))?;
    t.heal_and_settle()?;
    let node = t.ids()[0];
    let mut all = BTreeMap::new();
    for name in (0..MAILBOXES).map(|it| it.to_string()) {
        let mailbox = show(&mut t, node, &name).or_else(|_| show(&mut t, node, &name))?;
        all.insert(name, mailbox);
    }
    for (name, mailbox) in &all {
        assert_eq!((mailbox.disorder, mailbox.open.len()), (0, 0), "{case}\n{name}: {mailbox:?}");
        let sent = all.iter().filter_map(|(from, it)| Some((from.clone(), *it.sent.get(name)?)));
        assert_eq!(mailbox.received, sent.collect(), "{case}\nmessages to {name}");
        totals.messages += mailbox.received.values().sum::<u32>();
    }
    let report = checker::check(&t.history());
    assert!(report.wrong.is_empty(), "{case}\n{report}");
    t.until_pages_settle()?;
    totals.undecided += usize::from(!report.undecided.is_empty());
    totals.forwarded += t.traffic_by_type().get("Deliver").map_or(0, |(count, _)| *count);
    let keyed = t.ids().into_iter().find_map(|node| t.stored(node, &key(1)));
    let keyed =
        keyed.and_then(|it| simpledynamo_data::types::StoredEntity::without_tables(&it.datum));
    totals.paged_keys += usize::from(keyed.is_some_and(|it| !it.idempotency_tables.is_empty()));
    Ok(())
}

/// `FROM` and `COUNT` select other seeds.
#[test]
#[ignore = "long tier"]
fn messages_take_effect_once_and_in_order_under_faults() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let from = number("FROM").unwrap_or(0);
    let count = number("COUNT").unwrap_or(crate::seeds::by_scale(12, 500));
    let mut totals = Totals::default();
    for (seed, done) in (from..from + count).zip(1_u64..) {
        let result = run_case(seed, &mut totals);
        assert!(result.is_ok(), "FROM={seed} COUNT=1: {}", result.unwrap_err());
        if done.is_multiple_of(25) || done == count {
            println!("{done} seeds: {totals:?}");
        }
    }
    assert!(count == 1 || (totals.forwarded > 0 && totals.paged_keys > 0), "{totals:?}");
}
