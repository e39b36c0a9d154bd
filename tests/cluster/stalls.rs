//! Runs scenarios on real processes. Each request must succeed, unless the host stalls.

use simpledynamo::processes::{Config, Processes, timeouts_for_this_host};
use simpledynamo_actors::harness::{Cluster, Failure, play, seed_or};

/// How often a scenario is tried if stalls of the host interrupt it.
const TRIES: usize = 3;

/// Runs a scenario on a new cluster. `settings` are lines for `cluster.toml`.
///
/// A request that timed out during a measured stall is no evidence about availability. The run must
/// still be linearizable and converge, and then the scenario is repeated.
pub(crate) fn play_unless_stalled(
    seed: u64,
    settings: &str,
    scenario: impl Fn(&mut Processes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for _ in 0..TRIES {
        let mut interrupted = false;
        let timeouts = timeouts_for_this_host();
        let config =
            Config { settings: format!("{timeouts}{settings}"), ..Config::new(seed_or(seed)) };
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
fn a_failure_without_a_timeout_is_never_excused() {
    let failed = play_unless_stalled(8, "", |_| Err(Failure { text: "as asked".to_owned() }));
    let failure = failed.unwrap_err();
    assert!(failure.text.starts_with("as asked"), "{failure}");
    std::fs::remove_dir_all(failure.text.rsplit_once("kept in ").unwrap().1).unwrap();
}
