//! Deterministic simulation of both replication strategies under random schedules and faults, with
//! negative controls.
//!
//! A run of the simulated cluster ([`sim`]) is a function of its seed. Every test run tries a fixed
//! range of seeds, and a few that change with each commit. To print every event of a seed:
//!
//! ```text
//! SEED=17 cargo test -p simpledynamo-protocol --test simulation replay -- --ignored --nocapture
//! ```
//!
//! Each control removes one rule, and a safety check must catch that within [`CONTROL_SEEDS`]
//! seeds. Liveness failures do not count. A control first runs the seed that last caught it, and
//! searches from seed 0 only if that seed no longer does.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]
#![allow(clippy::print_stdout, reason = "statistics, shown with --nocapture")]
#![allow(unreachable_pub, missing_docs, reason = "test modules")]

mod fixtures;
#[path = "../../../tests/seeds/mod.rs"]
mod seeds;
mod sim;

use sim::{
    controls::Rule,
    invariants::Violation,
    node::Strategy,
    world::{Summary, World},
};

/// The production allocator. It speeds up the simulation, which allocates heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SEEDS: u64 = 3_000;

/// Number of seeds derived from the commit hash.
const FRESH_SEEDS: u64 = 200;

const CONTROL_SEEDS: u64 = 6_000;

fn run(seed: u64, strategy: Strategy) -> Summary {
    World::new(seed, strategy, None).run().unwrap_or_else(|Violation { rule, text }| {
        let name = format!("{strategy:?}").to_lowercase();
        panic!(
            "rule `{rule}` is violated: {text}\nreplay: STRATEGY={name} SEED={seed} cargo test -p \
             simpledynamo-protocol --test simulation replay -- --ignored --nocapture"
        )
    })
}

/// The strategy named by `STRATEGY`; quorum by default.
fn strategy() -> Strategy {
    match std::env::var("STRATEGY").as_deref() {
        Ok("chain") => Strategy::Chain,
        _ => Strategy::Quorum,
    }
}

/// Runs the seeds, and returns whether at most one key per 2,000 operations is undecided.
#[must_use]
fn run_all(seeds: impl Iterator<Item = u64>, strategy: Strategy) -> bool {
    let (mut steps, mut operations, mut chosen, mut unknown, mut undecided) = (0, 0, 0, 0, 0);
    for seed in seeds {
        let summary = run(seed, strategy);
        steps += summary.steps;
        operations += summary.history.operations.len();
        unknown += summary.history.outcomes().2;
        chosen += summary.chosen;
        undecided += summary.undecided;
    }
    println!(
        "{strategy:?}: {operations} operations ({unknown} unknown), {chosen} states chosen, \
         {undecided} keys undecided, {steps} steps"
    );
    undecided * 2_000 <= operations
}

fn fixed_seeds(strategy: Strategy) {
    let from = std::env::var("FROM").ok().and_then(|from| from.parse().ok()).unwrap_or(0);
    let count = std::env::var("COUNT")
        .ok()
        .and_then(|count| count.parse().ok())
        .unwrap_or(seeds::scaled(SEEDS));
    let seeds = (from..from + count).chain(seeds::failed("protocol"));
    assert!(run_all(seeds, strategy), "too many keys are undecided");
}

#[test]
#[ignore = "long tier"]
fn fixed_seeds_keep_every_invariant() {
    fixed_seeds(Strategy::Quorum);
}

#[test]
#[ignore = "long tier"]
fn fixed_seeds_keep_every_chain_invariant() {
    fixed_seeds(Strategy::Chain);
}

fn fresh_seeds(strategy: Strategy) {
    let first = seeds::of_commit();
    // A few seeds have under 2,000 operations, so all seeds must confirm an excess.
    let is_decided = |count| run_all(first..first + count, strategy);
    let has_passed = is_decided(seeds::scaled(FRESH_SEEDS)) || is_decided(FRESH_SEEDS);
    assert!(has_passed, "too many keys are undecided");
}

#[test]
fn fresh_seeds_keep_every_invariant() {
    fresh_seeds(Strategy::Quorum);
    fresh_seeds(Strategy::Chain);
}

#[test]
#[ignore = "a tool: prints every event of the run with SEED"]
fn manual_replay() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.expect("SEED=NUMBER in the environment");
    let mut world = World::new(seed, strategy(), None);
    world.log = Some(Vec::new());
    println!("{:?}", world.chaos());
    let summary = world.run();
    for line in world.log.into_iter().flatten() {
        println!("{line}");
    }
    summary.unwrap_or_else(|violation| panic!("rule `{}`: {}", violation.rule, violation.text));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let log = |seed| {
        let strategy = if seed % 2 == 0 { Strategy::Quorum } else { Strategy::Chain };
        let mut world = World::new(seed, strategy, None);
        world.log = Some(Vec::new());
        world.run().expect("no violation");
        world.log
    };
    for seed in [1, 2, 3, 4, 5] {
        assert_eq!(log(seed), log(seed));
    }
    assert_ne!(log(1), log(2));
}

/// Removes the rule `broken`, and returns the resulting safety violation. `last` is the seed that
/// last exposed it. Violations of the `ignored` invariants do not count.
fn caught(
    broken: Rule,
    strategy: Strategy,
    last: u64,
    ignored: &'static [&'static str],
) -> Violation {
    for seed in std::iter::once(last).chain(0..CONTROL_SEEDS) {
        let mut world = World::new(seed, strategy, Some(broken));
        world.ignored = ignored;
        match world.run() {
            Err(violation) if violation.is_safety() => {
                println!("{strategy:?} {broken:?}: seed {seed}, rule `{}`", violation.rule);
                return violation;
            }
            Ok(_) | Err(_) => {}
        }
    }
    panic!("removing {broken:?} is not caught in {CONTROL_SEEDS} seeds");
}

macro_rules! controls {
    ($($name:ident: $strategy:ident $broken:ident $last:literal,)+) => {
        $(#[test]
        fn $name() {
            caught(Rule::$broken, Strategy::$strategy, $last, &[]);
        })+
    };
}

controls! {
    control_a_quorum_of_one: Quorum Majority 0,
    control_a_read_answers_without_write_back: Quorum WriteBack 192,
    control_no_exactly_once_record: Quorum ExactlyOnce 0,
    control_a_volatile_ceiling: Quorum DurableCeiling 2,
    control_an_answer_before_the_sync: Quorum AnswerAfterSync 57,
    control_a_ballot_used_again_after_a_time_out: Quorum FreshBallot 6,
    control_installing_any_newer_record: Quorum InstallChosen 6,
    control_a_failed_condition_of_a_retry_unrecorded: Quorum RecordFailure 132,
    control_a_learner_votes_immediately: Quorum LearnerSilent 6,
    control_votes_from_a_lost_store_count: Quorum LostVotesDropped 365,
    control_unknown_reported_as_not_applied: Quorum HonestUnknown 11,
    control_chain_a_tail_answers_without_confirming: Chain TailConfirms 769,
    control_chain_suspicion_alone_removes_a_member: Chain RegisterDecides 4,
    control_chain_an_old_epoch_is_accepted: Chain OldEpochRefused 357,
    control_chain_a_new_head_drops_writes_in_flight: Chain HeadKeeps 4,
    control_chain_a_joining_node_copies_nothing: Chain JoinerCopies 0,
    control_chain_a_restarted_node_forgets_its_epoch: Chain DurableSeat 33,
    control_chain_no_exactly_once_record: Chain ExactlyOnce 0,
    control_chain_an_answer_before_the_sync: Chain AnswerAfterSync 0,
    control_chain_unknown_reported_as_not_applied: Chain HonestUnknown 0,
}

/// If anti-entropy installs unchosen records, data is lost. So this negative control is caught even
/// with the `installs` invariant ignored.
#[test]
fn installing_any_newer_record_loses_chosen_or_observed_data() {
    let violation = caught(Rule::InstallChosen, Strategy::Quorum, 13, &["installs"]);
    assert!(["chosen", "linearizability"].contains(&violation.rule), "{violation:?}");
}

/// If the deduplication table forgets that an operation has ended, a late duplicate of it is
/// applied again, and clients observe that.
#[test]
fn control_results_dropped_without_making_their_requests_stale() {
    let inner = &["stamps", "chosen", "installs", "counts"];
    let violation = caught(Rule::FinishedIsStale, Strategy::Quorum, 12, inner);
    assert_eq!(violation.rule, "linearizability", "{violation:?}");
}

/// Even with the internal invariants ignored, the clients' results reveal the removed rules.
#[test]
fn clients_observe_broken_chain_rules() {
    for (broken, last) in [(Rule::HeadKeeps, 6), (Rule::DurableSeat, 205)] {
        let inner = &["order", "epochs", "stamps", "chosen"];
        let violation = caught(broken, Strategy::Chain, last, inner);
        assert!(["linearizability", "counts"].contains(&violation.rule), "{violation:?}");
    }
}
