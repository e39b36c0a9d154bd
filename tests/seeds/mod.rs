//! Seeds for the simulations of all packages: new ones for each commit, and those that have ever
//! failed.

use std::process::Command;

/// Returns this commit's first seed: the first eight hex digits of its hash, as in `.ci/run`.
///
/// Each commit gets untried seeds, and each run of a commit gets the same ones. Outside a git
/// checkout the seed is a constant.
pub(crate) fn of_commit() -> u64 {
    let mut git = Command::new("git");
    git.args(["rev-parse", "HEAD"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let hash = git.output().ok().and_then(|output| String::from_utf8(output.stdout).ok());
    hash.and_then(|hash| u64::from_str_radix(hash.get(..8)?, 16).ok()).unwrap_or(1 << 32)
}

/// Returns the seeds that `failed.txt` lists for a simulation: `swarm` or `protocol`.
pub(crate) fn failed(simulation: &str) -> Vec<u64> {
    let lines = include_str!("failed.txt").lines();
    let entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let mut words = line.split_whitespace();
        match (words.next(), words.next().and_then(|seed| seed.parse().ok())) {
            (Some(name @ ("swarm" | "protocol")), Some(seed)) => (name, seed),
            _ => panic!("tests/seeds/failed.txt: write `swarm SEED` or `protocol SEED`: {line}"),
        }
    });
    entries.filter(|(name, _)| *name == simulation).map(|(_, seed)| seed).collect()
}
