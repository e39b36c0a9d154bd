//! Negative controls of the rules of jobs and workflows: each scene passes with its rule, and fails
//! without it.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

#[path = "entities/job_scenes.rs"]
#[allow(dead_code, reason = "tests/entities has the further scenes")]
mod job_scenes;
#[path = "entities/workflow_scenes.rs"]
#[allow(dead_code, reason = "tests/entities has the further scenes")]
mod workflow_scenes;

use job_scenes::*;
use simpledynamo::harness::{Config, Failure};
use simpledynamo_actors::broken::Rule;
use workflow_scenes::*;

type Scene = fn(Config) -> Result<(), Failure>;

/// Each rule with its scene and its symptom.
const JOB_SCENES: [(Rule, Scene, &str); 10] = [
    (Rule::HoldersReminded, the_holder_misses_its_own_write, "a job is late"),
    (Rule::LeaseNamesTry, one_clock_is_ahead, "a job runs twice"),
    (Rule::LeaseEndsWithHolder, the_holder_dies, "a job is late"),
    (Rule::AbsenceLasts, the_holder_stalls, "a job runs twice"),
    (Rule::EarlyReleaseOnce, the_job_takes_its_nodes_with_it, "a third node"),
    (Rule::AnswerAwaitsTries, a_running_job_is_cancelled, "its answer"),
    (Rule::ResultStoredFirst, the_holder_dies_after_the_answer, "runs after its answer"),
    (Rule::ExpiryConditional, a_renewal_overtakes_an_expiry, "a job runs twice"),
    (Rule::LateStartRenews, the_holder_starts_late, "runs after its answer"),
    (Rule::LeasesOutlastRestore, a_restore_meets_a_running_try, "beside another try"),
];

const WORKFLOW_SCENES: [(Rule, Scene, &str); 7] = [
    (Rule::JournalReproduced, a_step_is_renamed, "charged twice"),
    (Rule::EventsOrdered, bids_wait_beyond_the_close, "the wrong bids count"),
    (Rule::OnlyAwaitedTaken, a_signal_meets_a_kept_wait, "a signal is lost"),
    (Rule::UnsentStepsWait, a_backlog_exceeds_the_outbox, "a backlog holds up the run"),
    (Rule::CompensationWaits, a_charge_loses_its_race, "a refund overtakes"),
    (Rule::KeyHasOneInput, a_key_gets_another_input, "another input is accepted"),
    (Rule::ChildHasOwners, one_of_two_waiters_times_out, "a shared child is cancelled"),
];

#[test]
fn jobs_without_their_rules() {
    assert_eq!(JOB_SCENES.map(|(rule, ..)| rule), Rule::OF_JOBS);
    assert_detected(&JOB_SCENES);
}

#[test]
fn workflows_without_their_rules() {
    assert_eq!(WORKFLOW_SCENES.map(|(rule, ..)| rule), Rule::OF_WORKFLOWS);
    assert_detected(&WORKFLOW_SCENES);
}

fn assert_detected(scenes: &[(Rule, Scene, &str)]) {
    let mut undetected = Vec::new();
    for &(rule, scene, symptom) in scenes {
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
