//! Negative controls: each test disables one protocol rule, and the simulations with random faults
//! (the swarm) must detect the resulting bug within [`SEEDS`] seeds.
//!
//! Only a safety violation counts: a violated invariant or a nonlinearizable history. A control
//! first runs the seed that last caught its bug. If that seed no longer does, the control searches
//! from seed 0 and prints the new seed for the table below.
//!
//! Environment variables: `SHOW=1` prints the violation, `OPERATIONS=60` limits the operations for
//! a shorter timeline, and `COUNT=300` counts how many of 300 seeds detect the bug.

#![allow(clippy::print_stdout, reason = "the controls print their seeds")]

#[path = "fixtures/catch_up_scenes.rs"]
mod catch_up_scenes;
#[path = "fixtures/delivery_scenes.rs"]
mod delivery_scenes;
#[path = "fixtures/deploy_scenes.rs"]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]
mod deploy_scenes;
#[path = "fixtures/entities.rs"]
mod fixtures;
#[path = "fixtures/link_scenes.rs"]
mod link_scenes;
#[path = "fixtures/mailbox.rs"]
mod mailbox;
#[path = "controls/ring_scenes.rs"]
mod ring_scenes;
#[path = "fixtures/versions.rs"]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#[allow(dead_code, reason = "the controls deploy one of the versions")]
mod versions;

use fixtures::{Add, Counter};
use simpledynamo_actors::entity;
use simpledynamo_actors::harness::{
    Cluster, Config, Failure, Faults, Mix, Rng,
    broken::Rule,
    message::Answer,
    swarm::{
        Broke, Case, Outcome, Selection,
        operator::{self, scenes},
    },
};
use simpledynamo_actors::settings::{ReadMode, Replication};
use std::str::FromStr;

/// The number of relevant seeds to search. The rarest bug shows in 6 of 1,000 seeds, so it should
/// still be found after a change to the case generator.
const SEEDS: usize = 1_000;

/// Whether the case contains the fault that the rule protects against. Most cases do not.
fn is_relevant(rule: Rule, case: &Case) -> bool {
    let has = |event: &str| case.schedule().iter().any(|(_, fault)| fault.contains(event));
    match rule {
        Rule::LearnerSilent => has("on an empty disk"),
        Rule::EndMark => has("without its last"),
        Rule::LivesCompared => has("from an older copy"),
        Rule::JournalsAnew => has("stays in the page cache"),
        Rule::SparedCounts => has("on an empty disk") && has("is nearly full"),
        Rule::WalkBeforeVote => case.is_paged() && has("on an empty disk"),
        Rule::PagesWithRecord
        | Rule::PagesWrittenBack
        | Rule::YoungerPagesKept
        | Rule::IntentsMarked
        | Rule::DraftKept => case.is_paged(),
        Rule::SameGroups | Rule::GroupVoteCompares | Rule::GroupRunsOnce => {
            case.is_paged() && !case.config().groups.is_empty()
        }
        Rule::OneOperationInFlight | Rule::RefusedBehindUnknown | Rule::ReadsConfirmed => {
            case.has_pipelines()
        }
        Rule::DurableMap => case.changes_ring() && has("crashes"),
        Rule::WritesFenced
        | Rule::ReadsFenced
        | Rule::NewerStampRefused
        | Rule::JointNeedsOld
        | Rule::JointNeedsNew
        | Rule::RoundHasOneMap
        | Rule::CacheHasOneMap
        | Rule::SettleInSync
        | Rule::TransferChosen => case.changes_ring(),
        _ => true,
    }
}

fn env_number<T: FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// Returns the first run that detects the bug. `last` is the seed that detected it before.
fn first_detection(rule: Rule, strategy: Replication, last: u64) -> Outcome {
    let name = strategy.name();
    let (count, operations) = (env_number("COUNT"), env_number("OPERATIONS"));
    let selection = Selection { replication: Some(strategy), operations, ..Selection::default() };
    let draw = |seed| (seed, Case::draw(seed).select(selection.clone()));
    let search = (0..).map(draw).filter(|(_, case)| is_relevant(rule, case));
    let runs =
        count.is_none().then(|| draw(last)).into_iter().chain(search.take(count.unwrap_or(SEEDS)));
    let (mut first, mut detections) = (None, 0);
    for (seed, case) in runs {
        let outcome = case.without(rule).run();
        if !matches!(outcome.broke, Some(Broke::Invariant | Broke::History)) {
            continue;
        }
        detections += 1;
        let why = outcome.verdict.as_ref().err().map(ToString::to_string).unwrap_or_default();
        println!("{rule:?}, {name}: seed {seed}: {}", why.lines().next().unwrap_or_default());
        if std::env::var_os("SHOW").is_some() {
            println!("{outcome}");
        }
        first.get_or_insert(outcome);
        if count.is_none() {
            if seed != last {
                println!("{rule:?}, {name}: replace seed {last} by {seed} in {}", file!());
            }
            break;
        }
    }
    if let Some(count) = count {
        println!("{rule:?}, {name}: {detections} of {count} seeds detect it");
    }
    let Some(first) = first else {
        panic!(
            "{rule:?} is disabled with {name}s, and none of {} seeds detects it",
            count.unwrap_or(SEEDS)
        );
    };
    first
}

macro_rules! controls {
    ($($name:ident: $rule:ident $strategy:ident $last:literal,)+) => {
        $(#[test]
        fn $name() {
            assert!(first_detection(Rule::$rule, Replication::$strategy, $last).verdict.is_err());
        })+

        #[test]
        fn every_rule_has_a_control() {
            let all = Rule::ALL.iter().filter(|rule| !Rule::OF_JOBS.contains(rule));
            let all = all.filter(|rule| !Rule::OF_WORKFLOWS.contains(rule));
            let needed: Vec<_> = all
                .flat_map(|rule| rule.strategies().iter().map(|strategy| (*rule, *strategy)))
                .collect();
            let mut controls = vec![$((Rule::$rule, Replication::$strategy),)+];
            controls.extend(ring_scenes::RULES);
            let mut catch_up = CATCH_UP_SCENES.map(|(rule, strategy, ..)| (rule, strategy)).to_vec();
            catch_up.dedup();
            controls.extend(catch_up);
            controls.extend(OPERATOR_CONTROLS.map(|(rule, strategy, _)| (rule, strategy)));
            controls.extend(OPERATOR_SCENES.map(|(rule, strategy, _)| (rule, strategy)));
            let each = |(rule, ..): (Rule, u64, &str)| rule.strategies().iter().map(move |it| (rule, *it));
            controls.extend(SLOW_CONTROLS.into_iter().flat_map(each));
            controls.extend(DELIVERY_SCENES.into_iter().flat_map(|(rule, ..)| each((rule, 0, ""))));
            controls.extend(LINK_SCENES.into_iter().flat_map(|(rule, ..)| each((rule, 0, ""))));
            controls.sort_by_key(|control| needed.iter().position(|it| it == control));
            assert_eq!(controls, needed);
        }
    };
}

controls! {
    a_quorum_of_one: Majority Quorum 0,
    a_read_without_write_back: WriteBack Quorum 14,
    no_exactly_once_record: ExactlyOnce Quorum 0,
    a_volatile_ceiling: DurableCeiling Quorum 0,
    an_answer_before_the_sync: AnswerAfterSync Quorum 42,
    a_ballot_used_again_after_a_time_out: FreshBallot Quorum 0,
    catch_up_that_copies_unchosen_records: InstallChosen Quorum 29,
    a_failed_condition_of_a_retry_unrecorded: RecordFailure Quorum 4,
    a_learner_that_votes: LearnerSilent Quorum 165,
    unknown_reported_as_not_applied: HonestUnknown Quorum 2,
    a_tail_that_does_not_confirm_its_epoch: TailConfirms Chain 68,
    a_suspicion_that_changes_the_chain: RegisterDecides Chain 0,
    an_old_epoch_that_is_accepted: OldEpochRefused Chain 68,
    a_new_head_that_forgets: HeadKeeps Chain 0,
    a_member_that_joins_without_copying: JoinerCopies Chain 0,
    a_volatile_member_state: DurableSeat Chain 60,
    no_exactly_once_record_in_a_chain: ExactlyOnce Chain 0,
    an_answer_before_the_sync_in_a_chain: AnswerAfterSync Chain 4,
    unknown_reported_as_not_applied_in_a_chain: HonestUnknown Chain 3,
    an_undetected_journal_truncation: EndMark Quorum 554,
    an_undetected_journal_truncation_in_a_chain: EndMark Chain 336,
    a_forgotten_sync: JournalsAnew Quorum 8,
    a_forgotten_sync_in_a_chain: JournalsAnew Chain 20,
    a_copy_without_values_that_counts_in_a_chain: SparedCounts Chain 9,
    an_older_copy_that_votes: LivesCompared Quorum 65,
    an_older_copy_that_votes_in_a_chain: LivesCompared Chain 95,
    pages_after_their_record: PagesWithRecord Quorum 16,
    pages_after_their_record_in_a_chain: PagesWithRecord Chain 16,
    pages_that_are_not_written_back: PagesWrittenBack Quorum 34,
    pages_collected_too_young: YoungerPagesKept Quorum 16,
    pages_collected_too_young_in_a_chain: YoungerPagesKept Chain 16,
    pages_collected_from_an_intent: IntentsMarked Quorum 16,
    pages_collected_from_an_intent_in_a_chain: IntentsMarked Chain 16,
    pages_collected_from_a_draft: DraftKept Quorum 16,
    pages_collected_from_a_draft_in_a_chain: DraftKept Chain 16,
    groups_differ_between_nodes: SameGroups Quorum 449,
    groups_differ_between_nodes_in_a_chain: SameGroups Chain 54,
    group_votes_at_any_version: GroupVoteCompares Quorum 92,
    group_votes_at_any_version_in_a_chain: GroupVoteCompares Chain 282,
    group_command_runs_again: GroupRunsOnce Quorum 34,
    group_command_runs_again_in_a_chain: GroupRunsOnce Chain 34,
    pages_missing_at_a_new_member_of_a_chain: WalkBeforeVote Chain 115,
    ring_writes_without_a_fence: WritesFenced Quorum 38,
    ring_chain_votes_without_a_fence: WritesFenced Chain 34,
    ring_reads_without_a_fence: ReadsFenced Quorum 38,
    ring_answers_to_a_newer_stamp: NewerStampRefused Quorum 24,
    ring_maps_that_are_volatile: DurableMap Quorum 34,
    ring_joint_quorums_without_the_old_list: JointNeedsOld Quorum 24,
    ring_joint_quorums_without_the_new_list: JointNeedsNew Quorum 24,
    ring_rounds_across_two_maps: RoundHasOneMap Quorum 24,
    ring_cached_ballots_across_two_maps: CacheHasOneMap Quorum 24,
    ring_moves_that_end_too_early: SettleInSync Quorum 34,
    ring_moves_that_copy_unchosen_records: TransferChosen Quorum 196,
    a_conditional_accept_on_any_record: SameBase Quorum 4,
    pipelined_commands_that_overlap: OneOperationInFlight Quorum 12,
    pipelined_commands_that_overlap_in_a_chain: OneOperationInFlight Chain 11,
    pipelined_commands_behind_an_unknown_outcome: RefusedBehindUnknown Quorum 319,
    pipelined_commands_behind_an_unknown_outcome_in_a_chain: RefusedBehindUnknown Chain 81,
    pipelined_reads_in_one_round: ReadsConfirmed Quorum 11,
    pipelined_reads_in_one_round_in_a_chain: ReadsConfirmed Chain 12,
}

/// Dynamo returns the newest of a quorum's versions without a write-back, which is not linearizable.
#[test]
fn a_coordinator_read_without_write_back() {
    let draw =
        |seed| Case::draw(seed).replicated(Replication::Quorum).with_reads(ReadMode::Coordinator);
    let detects = |seed: &u64| {
        let outcome = draw(*seed).without(Rule::WriteBack).run();
        matches!(outcome.broke, Some(Broke::Invariant | Broke::History))
    };
    let seed = (0..).take(SEEDS).find(detects);
    println!("WriteBack, coordinator reads: seed {seed:?}");
    assert_eq!(seed.map(|seed| draw(seed).run().verdict), Some(Ok(())));
}

/// The number of slow seeds to search. With chains, about one in 16 fails without `StepsNeverWait`.
const SLOW_SEEDS: usize = 60;

/// The controls of the slow profile, each with its first seed and its symptom. Every 24th seed has
/// the same kind of slowness.
const SLOW_CONTROLS: [(Rule, u64, &str); 11] = [
    (Rule::PassesPaced, 4, "passes of anti-entropy"),
    (Rule::WritersThrottled, 5, "the backlog of the sweep"),
    (Rule::ResultsKept, 6, "without a fault"),
    (Rule::TimesFollowRoundTrip, 0, "without a fault"),
    (Rule::ProbeBeforeSuspicion, 1, "although all nodes answer"),
    (Rule::WindowLimits, 3, "without a fault"),
    (Rule::StepsNeverWait, 111, "without a fault"),
    (Rule::GuardAfterWait, 11, "doubled by retries"),
    (Rule::RecentFirst, 11, "doubled by retries"),
    (Rule::HeldRequestsStay, 19, "without a fault"),
    (Rule::SlowRecoveryAwaited, 1_167, "without a fault"),
];

#[test]
fn slowness_that_is_taken_for_a_failure() {
    for (rule, first, symptom) in SLOW_CONTROLS {
        for &strategy in rule.strategies() {
            let draw = |seed| Case::draw_slow(seed).replicated(strategy);
            let detects = |seed: &u64| {
                draw(*seed).without(rule).run().verdict.is_err_and(|it| it.text.contains(symptom))
            };
            let seed = (first..).step_by(24).take(SLOW_SEEDS).find(detects);
            println!("{rule:?}, {}: seed {seed:?}", strategy.name());
            assert_eq!(seed.map(|seed| draw(seed).run().verdict), Some(Ok(())), "{rule:?}");
        }
    }
}

/// The controls of the swarm's operator, each with the seed at which its search begins.
const OPERATOR_CONTROLS: [(Rule, Replication, u64); 6] = [
    (Rule::FoundingCompared, Replication::Quorum, 0),
    (Rule::FoundingCompared, Replication::Chain, 0),
    (Rule::LossGuarded, Replication::Quorum, 2),
    (Rule::RestartNeedsAllMembers, Replication::Chain, 10),
    (Rule::OutvotedStoreKept, Replication::Quorum, 13),
    (Rule::OutvotedStoreKept, Replication::Chain, 8),
];

#[test]
fn an_operator_without_guards() {
    for (rule, replication, first) in OPERATOR_CONTROLS {
        let run = |seed, broken| operator::run(Config { replication, broken, ..Config::new(seed) });
        let loses =
            |seed: &u64| run(*seed, Some(rule)).is_err_and(|it| it.text.contains("is lost"));
        let seed = (first..).take(SEEDS / 5).find(loses);
        println!("{rule:?}, {}: seed {seed:?}", replication.name());
        assert_eq!(seed.map(|seed| run(seed, None).map(drop)), Some(Ok(())), "{rule:?}");
    }
}

type Scene = fn(Config) -> Result<(), Failure>;

const OPERATOR_SCENES: [(Rule, Replication, Scene); 3] = [
    (Rule::ForcedEpochSkips, Replication::Chain, scenes::the_intact_replica_returns_late),
    (Rule::LossNoticeRelayed, Replication::Quorum, scenes::the_intact_replica_meets_a_bystander),
    (Rule::UnknownPeersForgotten, Replication::Quorum, scenes::an_empty_node_meets_an_old_volume),
];

#[test]
fn scripted_recoveries_without_guards() {
    for (rule, replication, scene) in OPERATOR_SCENES {
        let run =
            |seed, broken| scene(Config { replication, broken, slot_bits: 1, ..Config::new(seed) });
        // The symptom depends on the seed's timing.
        let loses = |seed| {
            assert_eq!(run(seed, None), Ok(()), "{rule:?}, seed {seed}");
            run(seed, Some(rule)).is_err_and(|it| it.text.contains("is lost"))
        };
        assert!((1..=8).any(loses), "{rule:?}");
    }
}

/// The rules of catch-up, each with its scene and its symptom.
const CATCH_UP_SCENES: [(Rule, Replication, Scene, &str); 14] = {
    use {Replication::*, catch_up_scenes::*};
    [
        (Rule::CopyKeepsTombstones, Quorum, a_record_arrives_after_its_deletion, "is back"),
        (Rule::CopyKeepsTombstones, Quorum, a_record_arrives_after_a_missed_deletion, "is back"),
        (Rule::CopyKeepsTombstones, Chain, a_record_arrives_after_its_deletion, "is back"),
        (Rule::LateRepliesCount, Quorum, a_node_refills_over_a_slow_link, "is not refilled"),
        (Rule::LateRepliesCount, Quorum, pages_arrive_over_a_slow_link, "is not refilled"),
        (Rule::LateRepliesCount, Chain, a_node_refills_over_a_slow_link, "is not refilled"),
        (Rule::LateRepliesCount, Chain, pages_arrive_over_a_slow_link, "is not refilled"),
        (Rule::ChecksKept, Quorum, a_peer_stalls_during_a_refill, "is not refilled"),
        (Rule::WalkBeforeVote, Quorum, a_learner_gets_no_pages, "votes without its pages"),
        (Rule::GapVoidsChecks, Quorum, a_node_stalls_and_misses_a_write, "lacks a write"),
        (Rule::LossesVoidChecks, Quorum, a_short_outage_drops_a_write, "lacks a write"),
        (Rule::SuspicionKeepsChecks, Quorum, a_node_is_falsely_suspected, "is not in sync"),
        (Rule::QuorumMakesReady, Quorum, a_host_returns_briefly_and_dies, "is not ready"),
        (Rule::CaughtUpNeedsAll, Quorum, a_host_returns_briefly_and_dies, "has caught up"),
    ]
};

#[test]
fn catch_up_without_its_rules() {
    let mut undetected = Vec::new();
    for (rule, replication, scene, symptom) in CATCH_UP_SCENES {
        let run = |broken| scene(Config { replication, broken, ..Config::new(1) });
        let results = (run(None), run(Some(rule)));
        if !matches!(&results, (Ok(()), Err(failure)) if failure.text.contains(symptom)) {
            undetected.push((rule, replication, results));
        }
    }
    assert!(undetected.is_empty(), "{undetected:#?}");
}

/// The rules of deliveries, each with its scene and its symptom.
const DELIVERY_SCENES: [(Rule, Scene, &str); 11] = {
    use {delivery_scenes::*, deploy_scenes::*};
    [
        (Rule::VersionsInBatchDiffer, batched_messages_start_jobs, "the same id"),
        (Rule::BarrierBeforePause, a_delivery_reads_before_a_quorum_has_its_message, "a clock"),
        (Rule::SuspectsHaveNoRank, the_first_replica_of_a_sender_stays_dead, "each message waits"),
        (Rule::TakeoverChecks, the_first_replica_of_a_sender_stays_dead, "each message waits"),
        (Rule::ReceiversDeclared, many_entities_send_to_one, "its own transaction"),
        (Rule::UnavailableSkipped, a_receiver_loses_its_quorum, "another receiver"),
        (Rule::RunsAtReceiver, many_entities_send_to_one, "conflict"),
        (Rule::HotSenderStays, a_few_entities_keep_asking_one, "conflict"),
        (Rule::UnansweredIsSuspect, a_message_stops_the_node_that_runs_it, "no retry is suspect"),
        (Rule::AnyNodeRuns, a_canary_is_deployed_under_faults, "is refused"),
        (Rule::TicketRunsOnce, delegated_requests_are_duplicated, "is doubled"),
    ]
};

#[test]
fn deliveries_without_their_rules() {
    let mut undetected = Vec::new();
    for (rule, scene, symptom) in DELIVERY_SCENES {
        for &replication in rule.strategies() {
            let run = |broken| scene(Config { replication, broken, ..Config::new(1) });
            let results = (run(None), run(Some(rule)));
            if !matches!(&results, (Ok(()), Err(failure)) if failure.text.contains(symptom)) {
                undetected.push((rule, replication, results));
            }
        }
    }
    assert!(undetected.is_empty(), "{undetected:#?}");
}

const LINK_SCENES: [(Rule, Scene, &str); 5] = {
    use link_scenes::*;
    [
        (Rule::EndedRoundsWithdrawn, small_values_fill_the_links_to_a_region, "is late"),
        (Rule::SilentLinksRedial, a_proxy_keeps_dead_connections, "is late"),
        (Rule::QueueDelaysCount, a_burst_fills_one_link_of_the_chains, "has lost a member"),
        (Rule::QueueDelaysReported, a_burst_fills_one_link_of_the_chains, "has lost a member"),
        (Rule::SurveyWaitLimited, a_tail_stops_after_stalls, "is late"),
    ]
};

#[test]
fn links_without_their_rules() {
    for (rule, scene, violation) in LINK_SCENES {
        for &replication in rule.strategies() {
            let run = |broken| scene(Config { replication, broken, ..Config::new(1) });
            assert_eq!(run(None), Ok(()), "{rule:?}");
            let result = run(Some(rule));
            let is_caught = result.as_ref().is_err_and(|it| it.text.contains(violation));
            assert!(is_caught, "{rule:?}, {}: {result:?}", replication.name());
        }
    }
    let unmeasured = Config { broken: Some(Rule::TimesFollowRoundTrip), ..Config::new(1) };
    assert!(
        link_scenes::each_region_reads(unmeasured).is_err_and(|it| it.text.contains("is late"))
    );
}

#[test]
fn a_decline_that_is_not_recorded() {
    let run = |broken| deploy_scenes::a_replica_has_just_died(Config { broken, ..Config::new(1) });
    assert_eq!(run(None), Ok(()));
    assert!(run(Some(Rule::RecordFailure)).is_err_and(|it| it.text.contains("is unknown")));
}

/// With entities, the checker's model is the handlers' recorded runs. It must still find a message
/// that the runtime applies although it has reported "not applied", or applies twice.
#[test]
fn entities_with_doubled_or_denied_messages() {
    let add = |_, _, _: &mut Rng| entity::ask::<Counter, _>("a", &Add(1)).unwrap();
    // One lost answer causes a retry. If all are lost, the outcome is unknown.
    for (rule, lost_answers) in [(Rule::ExactlyOnce, 1), (Rule::HonestUnknown, 1_000)] {
        let is_wrong = |broken| {
            let mut t = Config { broken, ..Config::new(1) }.with::<Counter>().start().strict();
            let holders = t.holders("counter/a").unwrap();
            for router in t.ids().into_iter().filter(|node| !holders.contains(node)) {
                for holder in &holders {
                    t.link(*holder, router).only::<Answer>().drop_first(lost_answers);
                }
            }
            t.clients(1).run(Mix::default().asking(add)).operations(20).unwrap();
            t.history().assert_linearizable().is_err_and(|report| !report.wrong.is_empty())
        };
        assert_eq!((is_wrong(None), is_wrong(Some(rule))), (false, true), "{rule:?}");
    }
}

/// A journal's state never changes, so only the model of its rows can find these bugs.
#[test]
fn tables_with_doubled_or_lost_messages() {
    for rule in [Rule::ExactlyOnce, Rule::HonestUnknown] {
        let case = |seed| Case::draw(seed).replicated(Replication::Quorum).with_tables();
        let is_detected =
            |seed: &u64| case(*seed).without(rule).run().broke == Some(Broke::History);
        let seed = (0..100).find(is_detected).unwrap_or_else(|| panic!("{rule:?} is not detected"));
        println!("{rule:?}: seed {seed}");
        assert!(case(seed).run().verdict.is_ok());
    }
}
