//! Runs scenarios on real processes. Each request must succeed, unless the host stalls.

use crate::cores::Cores;
use simpledynamo::processes::{Config, Processes, timeouts_for_this_host};
use simpledynamo_actors::harness::{Cluster, Failure, play, seed_or};
use std::cell::Cell;

/// How many tries of a scenario a stall of the host may excuse.
const EXCUSED_TRIES: usize = 3;

/// The timeouts of the last try. The deadline ends before a client stops waiting for its reply.
const LONG_TIMEOUTS: &str =
    "request_timeout = \"1s\"\nhedge_after = \"250ms\"\ndeadline = \"25s\"\n";

/// Runs a scenario on a new cluster. `settings` are lines for `cluster.toml`.
///
/// A request that timed out during a measured stall is no evidence about availability. The run must
/// still be linearizable and converge, and then the scenario is repeated. The last try has a long
/// deadline, and must finish.
pub(crate) fn play_unless_stalled(
    seed: u64,
    settings: &str,
    scenario: impl Fn(&mut Processes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let config = Config { settings: settings.to_owned(), ..Config::new(seed_or(seed)) };
    let _core = Cores::take(1);
    play_to_the_end(&config, Processes::timed_out_in_stall, scenario)
}

fn play_to_the_end(
    config: &Config,
    is_excused: fn(&Processes) -> bool,
    scenario: impl Fn(&mut Processes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let start = |timeouts: &str| {
        let settings = format!("{timeouts}{}", config.settings);
        Config { settings, ..config.clone() }.start_beside_others()
    };
    for _ in 0..EXCUSED_TRIES {
        let mut interrupted = false;
        play(start(timeouts_for_this_host()), |t| match scenario(t) {
            Err(failure) if is_excused(t) => {
                println!("the host stalled, so only safety is judged: {failure}");
                interrupted = true;
                t.finish()?;
                t.heal_and_settle()?;
                Ok(t.history().assert_linearizable()?)
            }
            end => end,
        })?;
        if !interrupted {
            return Ok(());
        }
    }
    play(start(LONG_TIMEOUTS), scenario)
}

/// Plays a scenario that always fails, expects its failure, and returns the number of tries.
fn tries_until_failure(is_excused: fn(&Processes) -> bool) -> usize {
    let tries = Cell::new(0);
    let config = Config { nodes: vec![1], settings: "replicas = 1".to_owned(), ..Config::new(8) };
    let failed = play_to_the_end(&config, is_excused, |_| {
        tries.set(tries.get() + 1);
        Err(Failure { text: "as asked".to_owned() })
    });
    let failure = failed.unwrap_err();
    assert!(failure.text.starts_with("as asked"), "{failure}");
    std::fs::remove_dir_all(failure.text.rsplit_once("kept in ").unwrap().1).unwrap();
    tries.get()
}

#[test]
fn a_failure_without_a_timeout_is_never_excused() {
    assert_eq!(tries_until_failure(Processes::timed_out_in_stall), 1);
}

#[test]
fn a_scenario_that_never_finishes_fails() {
    assert_eq!(tries_until_failure(|_| true), EXCUSED_TRIES + 1);
}
