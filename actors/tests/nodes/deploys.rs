//! Deploys: while a running node can handle a message, a mixture of versions only delays it.

use crate::{
    deploy_scenes::{self as scenes, ask, book, deploy, deploy_canary, start},
    versions::{self, Step, Tick, Version, added_option, made_optional, old},
};
use simpledynamo_actors::{
    entity::{self, Entity, EntityTypes, to_json},
    harness::{
        Cluster, Config, Failure, Faults, Sim,
        events::on,
        message::delegations::{Delegate, Delegated},
        ms,
        swarm::Case,
    },
    settings::Replication,
};
use simpledynamo_data::types::StoredEntity;
use simpledynamo_protocol::{checker::history::Outcome, ring::NodeId};
use std::time::Duration;

type New = added_option::Ledger;
type Play = fn(&Case, Config, bool) -> Result<u64, Failure>;

const MINUTE: Duration = Duration::from_secs(60);
const EDITS: [Play; 9] = {
    use {scenes::play, versions::*};
    [
        play::<added_variant::Ledger>,
        play::<added_option::Ledger>,
        play::<added_default::Ledger>,
        play::<reordered::Ledger>,
        play::<made_optional::Ledger>,
        play::<renamed::Ledger>,
        play::<widened::Ledger>,
        play::<raised::Ledger>,
        play::<combined::Ledger>,
    ]
};

fn with_both_strategies(test: impl Fn(Config) -> Result<(), Failure>) {
    for replication in [Replication::Quorum, Replication::Chain] {
        assert_eq!(test(Config { replication, ..Config::new(1) }), Ok(()), "{replication:?}");
    }
}

fn last_error(t: &Sim) -> String {
    t.spans().into_iter().max_by_key(|span| span.began).map(|span| span.reason).unwrap()
}

fn awaited(t: &mut Sim) -> Result<Vec<String>, Failure> {
    let mut all = Vec::new();
    for node in t.ids() {
        let types = t.inside(node, async |node| Some(node.metrics.awaited_messages.current()))?;
        all.extend(types.into_keys());
    }
    all.sort();
    all.dedup();
    Ok(all)
}

/// Gives the entity "a" each kind of work that only the new version can do.
fn cause_all_work<V: Version>(t: &mut Sim, node: NodeId) -> Result<(), Failure> {
    ask::<V>(t, node, "a", Step::Send { to: "a".to_owned(), is_ask: true })?;
    ask::<V>(t, node, "a", Step::Publish)?;
    (0..2).try_for_each(|_| ask::<V>(t, node, "a", Step::SetTimers { millis: 10 }))
}

fn assert_work_is_done(t: &mut Sim, node: NodeId) -> Result<(), Failure> {
    let book = book(t, node, "a")?;
    assert_eq!((book.received.get("a"), book.open_asks), (Some(&1), 0), "{book:?}");
    assert_eq!((book.heard, book.fired, book.faults), (1, 2, 0), "{book:?}");
    assert_eq!(t.dead_letters(), []);
    Ok(())
}

#[test]
fn a_canary_that_is_no_replica_does_the_work_that_only_it_can_read() {
    with_both_strategies(|config| {
        // The old version reads this publication's JSON as garbage, and not as newer.
        type New = made_optional::Ledger;
        let mut t = start::<New>(config);
        let [_, caller] = deploy_canary(&mut t, "a")?;
        ask::<old::Ledger>(&mut t, caller, "a", Step::Subscribe)?;
        let began = t.elapsed();
        cause_all_work::<New>(&mut t, caller)?;
        t.settle_entities(MINUTE)?;
        assert!(t.elapsed() < began + ms(3_000), "{:?}", t.elapsed() - began);
        assert_work_is_done(&mut t, caller)
    });
}

#[test]
fn the_first_program_of_a_cluster_does_the_work_of_replicas_without_one() -> Result<(), Failure> {
    let mut t = Config { has_front_end: true, ..Config::new(1) }.start();
    t.set_new_types(EntityTypes::new([New::entity_type()]).unwrap());
    let [_, caller] = deploy_canary(&mut t, "a")?;
    ask::<New>(&mut t, caller, "a", Step::Subscribe)?;
    cause_all_work::<New>(&mut t, caller)?;
    t.settle_entities(MINUTE)?;
    assert_work_is_done(&mut t, caller)
}

#[test]
fn a_later_timer_waits_for_one_that_no_node_can_fire() {
    with_both_strategies(|config| {
        let mut t = start::<New>(config);
        let [canary, caller] = deploy_canary(&mut t, "a")?;
        ask::<New>(&mut t, caller, "a", Step::SetTimers { millis: 1_000 })?;
        deploy(&mut t, canary, false);
        t.advance(2 * MINUTE)?;
        assert_eq!(book(&mut t, caller, "a")?.fired, 0);
        assert_eq!(awaited(&mut t)?, ["ledger/Tick"]);
        deploy(&mut t, canary, true);
        t.settle_entities(MINUTE)?;
        t.heal_and_settle()?;
        let book = book(&mut t, caller, "a")?;
        assert_eq!((book.fired, book.faults, awaited(&mut t)?), (1, 0, Vec::new()));
        Ok(())
    });
}

#[test]
fn a_stream_to_another_receiver_does_not_starve_a_message_for_the_canary() -> Result<(), Failure> {
    let mut t = start::<New>(Config::new(1));
    let [canary, caller] = deploy_canary(&mut t, "a")?;
    let replicas = t.holders("ledger/a")?;
    let names = (0..1_000).map(|number| number.to_string());
    let mut names =
        names.filter(|it| t.ring().replicas_of(format!("ledger/{it}").as_bytes()) == replicas);
    let [newer, busy] = [(); 2].map(|()| names.next().unwrap());
    ask::<New>(&mut t, canary, &newer, Step::Mark)?;
    for round in 0..400 {
        let to = if round == 20 { newer.clone() } else { busy.clone() };
        t.submit(
            replicas[0],
            "ledger/a",
            old::Ledger::ask("a", Step::Send { to, is_ask: false }).1,
        );
        t.advance(ms(2))?;
    }
    // The next turn must not find the stream at its end.
    let stored = t.stored(replicas[0], &format!("ledger/{newer}")).unwrap();
    let state = StoredEntity::without_tables(&stored.datum).unwrap().state;
    assert!(to_json(&state, 1_000).unwrap().contains(r#""received": {"a": 1}"#));
    assert_eq!(book(&mut t, caller, &newer)?.faults, 0);
    Ok(())
}

#[test]
fn a_message_is_not_refused_while_a_silent_node_is_unsuspected() -> Result<(), Failure> {
    let mut t = start::<New>(Config::new(1));
    let [canary, caller] = deploy_canary(&mut t, "a")?;
    // The requests are lost, while the probes are answered.
    t.link(caller, canary).only::<Delegate>().drop_first(6);
    let (key, tick) = entity::ask::<New, _>("a", &Tick(1)).unwrap();
    t.submit(caller, &key.to_string(), tick);
    t.advance(ms(20_000))?;
    assert_eq!(book(&mut t, caller, "a")?.half_fired.len(), 1, "{}", last_error(&t));
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn stored_messages_wait_an_hour_for_their_program() -> Result<(), Failure> {
    type New = versions::added_variant::Ledger;
    let mut t = start::<New>(Config::new(1));
    let [canary, caller] = deploy_canary(&mut t, "a")?;
    ask::<old::Ledger>(&mut t, caller, "a", Step::Subscribe)?;
    // Only the canary's own commands run there.
    t.every_link(|link| _ = link.only::<Delegate>().optional().drop(1.0));
    ask::<New>(&mut t, canary, "a", Step::Send { to: "a".to_owned(), is_ask: false })?;
    ask::<New>(&mut t, canary, "a", Step::Publish)?;
    ask::<New>(&mut t, canary, "t", Step::SetTimers { millis: 1_000 })?;
    deploy(&mut t, canary, false);
    t.heal();
    for _ in 0..59 {
        // Other messages of the entity must not restart the hour.
        ask::<old::Ledger>(&mut t, caller, "t", Step::Send { to: "b".to_owned(), is_ask: false })?;
        t.advance(MINUTE)?;
    }
    assert_eq!(t.dead_letters(), []);
    assert_eq!(awaited(&mut t)?, ["ledger/Do", "ledger/Heard", "ledger/Tick"]);
    t.advance(3 * MINUTE)?;
    let mut dead = Vec::from_iter(t.dead_letters().into_iter().map(|it| it.message));
    dead.sort();
    assert_eq!(dead, ["Do", "Heard", "Tick"]);
    assert_eq!((book(&mut t, caller, "t")?.fired, awaited(&mut t)?), (1, Vec::new()));
    Ok(())
}

#[test]
fn a_message_is_not_refused_while_its_only_node_may_be_running() -> Result<(), Failure> {
    let mut t = start::<New>(Config::new(1));
    let [canary, caller] = deploy_canary(&mut t, "a")?;
    ask::<New>(&mut t, canary, "a", Step::Mark)?;
    t.crash(canary);
    assert!(ask::<old::Ledger>(&mut t, caller, "a", Step::Count).is_err());
    let error = last_error(&t);
    assert!(error.starts_with("NOQUORUM") && error.contains("`limit`"), "{error}");
    t.advance(MINUTE)?;
    assert!(ask::<old::Ledger>(&mut t, caller, "a", Step::Count).is_err());
    let error = last_error(&t);
    assert!(error.starts_with("REFUSED ledger/a") && error.contains("`limit`"), "{error}");
    Ok(())
}

#[test]
fn an_attempt_at_a_dead_replica_does_not_keep_a_message_from_the_canary() {
    with_both_strategies(scenes::a_replica_has_just_died);
}

#[test]
fn a_canary_under_faults_only_delays_messages() {
    assert_eq!(scenes::a_canary_is_deployed_under_faults(Config::new(1)), Ok(()));
}

#[test]
fn a_delegated_message_takes_effect_once_although_its_request_is_repeated() {
    with_both_strategies(scenes::delegated_requests_are_duplicated);
}

#[test]
fn a_lost_response_is_repeated_and_a_lost_node_leaves_the_outcome_unknown() -> Result<(), Failure> {
    let mut t = start::<New>(Config::new(1)).strict();
    t.record_events();
    let [canary, caller] = deploy_canary(&mut t, "a")?;
    t.link(canary, caller).only::<Delegated>().drop(0.3);
    (0..10).try_for_each(|_| ask::<New>(&mut t, caller, "a", Step::Count))?;
    t.heal();
    let has_command = |request: &Delegate| request.command.is_some();
    t.crash_before(canary, on::<Delegate>().to(canary).filter(has_command));
    let (key, count) = New::ask("a", Step::Count);
    assert_eq!(t.ask_key(caller, key, count)?, Outcome::Unknown);
    t.restart(canary).keep_disk();
    t.heal_and_settle()?;
    // The message may have stopped the canary.
    ask::<New>(&mut t, caller, "a", Step::Count)?;
    let requests = t.events(on::<Delegate>().to(canary));
    let last = requests.iter().rev().find_map(|it| it.message::<Delegate>()?.command.clone());
    assert!(last.is_some_and(|(_, command)| command.is_suspect));
    assert_eq!(book(&mut t, caller, "a")?.count, 11);
    Ok(())
}

/// Eighteen seeds cover each version with both strategies. `FROM` and `COUNT` select other seeds.
#[test]
#[ignore = "long tier"]
fn a_deploy_under_faults_only_delays_messages() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let from = number("FROM").unwrap_or(0);
    let count = number("COUNT").unwrap_or(crate::seeds::by_scale(18, 360));
    let mut delegated = 0;
    for (seed, done) in (from..from + count).zip(1_u64..) {
        let replication = [Replication::Quorum, Replication::Chain][(seed % 2) as usize];
        let case = Case::draw(seed).replicated(replication);
        let result = EDITS[(seed % 9) as usize](&case, case.config(), seed % 5 < 2);
        delegated += result.unwrap_or_else(|it| panic!("FROM={seed} COUNT=1: {it}\n{case}"));
        if done.is_multiple_of(18) || done == count {
            println!("{done} seeds: {delegated} requests for another program");
        }
    }
    assert!(count == 1 || delegated > 0);
}
