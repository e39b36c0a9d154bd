//! Scenarios on processes whose single requests must succeed, unless the host stalls.

use simpledynamo::processes::{Config, Processes, host_is_busy};
use simpledynamo_actors::harness::{Cluster, Failure, play, seed_or};

/// How often a scenario is started while stalls interrupt it.
const TRIES: usize = 3;

/// Time-outs for a host that is measured to be busy. With the default ones its nodes would suspect each other all the
/// time, and a scenario would take ten times as long.
const LONGER_TIME_OUTS: &str =
    "request_timeout = \"500ms\"\nhedge_after = \"250ms\"\ndeadline = \"5s\"\n";

/// Plays a scenario on a new cluster with these lines of cluster.toml.
///
/// A scenario that fails at a request which timed out in a measured stall says nothing about availability. Its run
/// must still be linearizable and end with equal replicas. Then the scenario starts again.
pub(crate) fn play_unless_stalled(
    seed: u64,
    settings: &str,
    scenario: impl Fn(&mut Processes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for _ in 0..TRIES {
        let mut interrupted = false;
        let time_outs = if host_is_busy() { LONGER_TIME_OUTS } else { "" };
        let config =
            Config { settings: format!("{time_outs}{settings}"), ..Config::new(seed_or(seed)) };
        play(config.start_beside_others(), |t| match scenario(t) {
            Err(failure) if t.timed_out_in_stall() => {
                println!("the host stalled, so only safety is judged: {failure}");
                interrupted = true;
                t.finish()?;
                t.heal_and_settle()?;
                Ok(t.history().assert_linearizable()?)
            }
            end => end,
        })?;
        if !interrupted {
            break;
        }
    }
    Ok(())
}

#[test]
fn failure_without_a_time_out_is_never_excused() {
    let failed = play_unless_stalled(8, "", |_| Err(Failure { text: "as asked".to_owned() }));
    let failure = failed.unwrap_err();
    assert!(failure.text.starts_with("as asked"), "{failure}");
    std::fs::remove_dir_all(failure.text.rsplit_once("kept in ").unwrap().1).unwrap();
}
