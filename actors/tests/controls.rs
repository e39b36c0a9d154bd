//! Negative controls: the swarm must object to every rule that is taken out, within so many seeds.
//!
//! A test that cannot fail shows nothing. Only what was done wrong counts as found (an invariant, or
//! what clients saw), not that something took too long.
//!
//! A control first runs the seed that last caught it, and searches from seed 0 only if that seed no longer does. It
//! then prints the seed to write into the table below.
//!
//! `SHOW=1` prints what was found, `OPERATIONS=60` lets clients do no more than that: small pictures.
//! `COUNT=300` goes on to the end of 300 seeds, and tells in how many of them the swarm objects.

#![allow(clippy::print_stdout, reason = "the seed that found each")]

use simpledynamo_actors::harness::{
    broken::Rule,
    swarm::{Broke, Case, Outcome, Selection},
};
use simpledynamo_actors::settings::Replication;
use std::str::FromStr;

/// A rule that is taken out is noticed within so many seeds in which it can matter. The rarest shows in
/// 6 of 1,000: no change of what seeds draw must decide whether a control finds its rule.
const SEEDS: usize = 1_000;

/// Whether anything a seed does can show that the rule is missing: nobody learns anew where no disk
/// is emptied, and most seeds empty none.
fn matters(rule: Rule, case: &Case) -> bool {
    let has = |event: &str| case.schedule().iter().any(|(_, fault)| fault.contains(event));
    match rule {
        Rule::LearnerSilent => has("on an empty disk"),
        Rule::EndMark => has("without its last"),
        Rule::LivesCompared => has("gets the copy"),
        Rule::JournalsAnew => has("is found in memory only"),
        Rule::SparedCounts => has("on an empty disk") && has("is nearly full"),
        _ => true,
    }
}

/// What whoever runs this by hand asks for.
fn number<T: FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// The first run to which the swarm objects; `last` is the seed that last caught the control.
#[expect(clippy::print_stdout, reason = "which seed found it, for who runs a control by hand")]
fn found(rule: Rule, strategy: Replication, last: u64) -> Outcome {
    let name = strategy.name();
    let (count, operations) = (number("COUNT"), number("OPERATIONS"));
    let selection = Selection { replication: Some(strategy), operations, ..Selection::default() };
    let draw = |seed| (seed, Case::draw(seed).select(selection.clone()));
    let search = (0..).map(draw).filter(|(_, case)| matters(rule, case));
    let runs =
        count.is_none().then(|| draw(last)).into_iter().chain(search.take(count.unwrap_or(SEEDS)));
    let (mut first, mut objections) = (None, 0);
    for (seed, case) in runs {
        let outcome = case.without(rule).run();
        if !matches!(outcome.broke, Some(Broke::Invariant | Broke::History)) {
            continue;
        }
        objections += 1;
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
        println!("{rule:?}, {name}: {objections} of {count} seeds object");
    }
    let Some(first) = first else {
        panic!(
            "nothing objects to a ring of {name}s without {rule:?} in {} seeds",
            count.unwrap_or(SEEDS)
        );
    };
    first
}

macro_rules! controls {
    ($($name:ident: $rule:ident $strategy:ident $last:literal,)+) => {
        $(#[test]
        fn $name() {
            assert!(found(Rule::$rule, Replication::$strategy, $last).verdict.is_err());
        })+

        #[test]
        fn every_rule_has_a_control() {
            let all = Rule::ALL.iter();
            let needed: Vec<_> = all
                .flat_map(|rule| rule.strategies().iter().map(|strategy| (*rule, *strategy)))
                .collect();
            let mut controls = vec![$((Rule::$rule, Replication::$strategy),)+];
            controls.sort_by_key(|control| needed.iter().position(|it| it == control));
            assert_eq!(controls, needed);
        }
    };
}

controls! {
    a_quorum_of_one: Majority Quorum 0,
    a_read_without_write_back: WriteBack Quorum 48,
    no_exactly_once_record: ExactlyOnce Quorum 0,
    a_volatile_ceiling: DurableCeiling Quorum 0,
    an_answer_before_the_sync: AnswerAfterSync Quorum 4,
    a_ballot_used_again_after_a_time_out: FreshBallot Quorum 0,
    catch_up_that_copies_whatever_is_larger: InstallChosen Quorum 3,
    a_failed_condition_of_a_retry_unrecorded: RecordFailure Quorum 2,
    a_learner_that_votes: LearnerSilent Quorum 47,
    unknown_told_as_not_applied: HonestUnknown Quorum 3,
    a_tail_that_asks_nobody: TailConfirms Chain 22,
    a_suspicion_that_changes_the_chain: RegisterDecides Chain 3,
    an_old_epoch_that_is_accepted: OldEpochRefused Chain 60,
    a_new_head_that_forgets: HeadKeeps Chain 0,
    a_member_that_joins_without_copying: JoinerCopies Chain 0,
    a_volatile_seat: DurableSeat Chain 696,
    no_exactly_once_record_in_a_chain: ExactlyOnce Chain 0,
    an_answer_before_the_sync_in_a_chain: AnswerAfterSync Chain 4,
    unknown_told_as_not_applied_in_a_chain: HonestUnknown Chain 0,
    a_lost_journal_end_that_nobody_notices: EndMark Quorum 526,
    a_lost_journal_end_that_nobody_notices_in_a_chain: EndMark Chain 81,
    a_forgotten_sync: JournalsAnew Quorum 2,
    a_forgotten_sync_in_a_chain: JournalsAnew Chain 15,
    a_copy_without_values_that_counts_in_a_chain: SparedCounts Chain 9,
    an_older_copy_that_votes: LivesCompared Quorum 29,
    an_older_copy_that_votes_in_a_chain: LivesCompared Chain 9,
}
