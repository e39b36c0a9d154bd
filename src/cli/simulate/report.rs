//! Output formats of `dynamo simulate`: the `--terse` line of a run, verdicts and failure reports.

use crate::common::plural::plural;
use simpledynamo_actors::harness::swarm::{Broke, Outcome};
use std::{collections::BTreeMap, fmt, str::FromStr};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    Nothing,
    Invariant,
    History,
    Availability,
    Convergence,
    Panic,
}

const NAMES: [(FailureKind, &str); 6] = [
    (FailureKind::Nothing, "passed"),
    (FailureKind::Invariant, "invariant"),
    (FailureKind::History, "history"),
    (FailureKind::Availability, "availability"),
    (FailureKind::Convergence, "convergence"),
    (FailureKind::Panic, "panic"),
];

/// The `--terse` line of a run: `17 40213 0123456789abcdef passed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SeedRun {
    pub(super) seed: u64,
    /// The number of entries in the message log.
    pub(super) entries: u64,
    digest: u64,
    pub(super) kind: FailureKind,
}

impl SeedRun {
    pub(super) fn of(outcome: &Outcome) -> SeedRun {
        let kind = match outcome.broke {
            None => FailureKind::Nothing,
            Some(Broke::Invariant) => FailureKind::Invariant,
            Some(Broke::History) => FailureKind::History,
            Some(Broke::Availability) => FailureKind::Availability,
            Some(Broke::Convergence) => FailureKind::Convergence,
            Some(Broke::Panic) => FailureKind::Panic,
        };
        let (entries, digest) = outcome.digest;
        SeedRun { seed: outcome.seed, entries, digest, kind }
    }
}

impl fmt::Display for SeedRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = NAMES.iter().find(|(kind, _)| *kind == self.kind).map_or("", |it| it.1);
        write!(f, "{} {} {:016x} {word}", self.seed, self.entries, self.digest)
    }
}

impl FromStr for SeedRun {
    type Err = ();

    fn from_str(text: &str) -> Result<SeedRun, ()> {
        let mut words = text.split(' ');
        let mut word = || words.next().ok_or(());
        let seed = word()?.parse().map_err(|_| ())?;
        let entries = word()?.parse().map_err(|_| ())?;
        let digest = u64::from_str_radix(word()?, 16).map_err(|_| ())?;
        let kind = word()?;
        let kind = NAMES.iter().find(|(_, known)| *known == kind).ok_or(())?.0;
        Ok(SeedRun { seed, entries, digest, kind })
    }
}

/// The keys whose linearizability the checker could not decide, by seed.
#[derive(Default)]
pub(super) struct UndecidedKeys(BTreeMap<u64, String>);

impl UndecidedKeys {
    pub(super) fn add(&mut self, outcome: &Outcome) {
        let keys = Vec::from_iter(outcome.undecided_keys.iter().map(ToString::to_string));
        if !keys.is_empty() {
            self.0.insert(outcome.seed, keys.join(", "));
        }
    }

    /// The verdict of runs without a failure. `.ci/parts.sh` reads its first line.
    pub(super) fn verdict(&self) -> String {
        if self.0.is_empty() {
            return "all checks passed".to_owned();
        }
        let lines = self.0.iter().map(|(seed, keys)| format!("\n  seed {seed}: {keys}"));
        format!(
            "no check failed, but linearizability is undecided in {}, where the checker reached its \
             limit at these keys:{}",
            plural(self.0.len(), "seed"),
            String::from_iter(lines)
        )
    }
}

/// Formats a failure, with the command to replay it.
pub(super) fn failure_report(outcome: &Outcome, replay: &str) -> String {
    let what = match &outcome.verdict {
        Ok(()) => "all checks passed".to_owned(),
        Err(failure) => failure.to_string(),
    };
    format!("seed {} FAILED: {}\nreplay: {replay}", outcome.seed, what.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_names_undecided_keys() {
        let mut outcome = simpledynamo_actors::harness::swarm(3);
        let mut undecided = UndecidedKeys::default();
        undecided.add(&outcome);
        assert_eq!(undecided.verdict(), "all checks passed");
        outcome.undecided_keys = vec!["n0".into(), "s1".into()];
        undecided.add(&outcome);
        let verdict = undecided.verdict();
        assert!(
            verdict.starts_with("no check failed, but linearizability is undecided in 1 seed,")
        );
        assert!(verdict.ends_with("\n  seed 3: n0, s1"), "{verdict}");
    }

    #[test]
    fn runs_are_read_as_they_are_written() {
        for (kind, _) in NAMES {
            let run = SeedRun { seed: 7, entries: 40_213, digest: 0x0123_4567_89ab_cdef, kind };
            assert_eq!(run.to_string().parse(), Ok(run));
        }
        assert_eq!("7 40213".parse::<SeedRun>(), Err(()));
        assert_eq!("7 1 zz passed".parse::<SeedRun>(), Err(()));
    }
}
