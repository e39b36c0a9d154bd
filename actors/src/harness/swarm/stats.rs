//! Statistics over many runs.

use super::Outcome;
use crate::settings::Replication;
use std::{collections::BTreeMap, fmt, time::Duration};

/// Totals over many runs. `Display` prints a summary.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// The number of runs.
    pub seeds: u64,
    /// Runs with chains. The others used quorums.
    pub chains: u64,
    /// Runs with at least one fault.
    pub faulty: u64,
    /// Operations that got a reply.
    pub replied: u64,
    /// Operations that certainly had no effect.
    pub not_applied: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Operations that the availability check required to succeed.
    pub owed: u64,
    /// Messages sent.
    pub messages: u64,
    /// The numbers of messages: dropped, duplicated, reordered, held by a cut link or dead host.
    pub disturbed: [u64; 4],
    /// Injected faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Nodes that lost data and became voters again.
    pub relearned: u64,
    /// Tombstone rows collected, on all replicas.
    pub collected: u64,
    /// The number of records that catch-up copied.
    pub copied: u64,
    /// Runs with tiny pages.
    #[doc(hidden)]
    pub paged: u64,
    /// How often each code path for pages was taken before the faults ended.
    #[doc(hidden)]
    pub pages: BTreeMap<&'static str, u64>,
    /// The runs whose ring has changed, and their ring maps.
    #[doc(hidden)]
    pub rings: (u64, u64),
    /// The requests whose commands execute in a vote, by replication strategy.
    #[doc(hidden)]
    pub run_steps: BTreeMap<&'static str, u64>,
    /// States that were chosen.
    pub chosen: u64,
    /// The number of invariant checks.
    pub checks: u64,
    /// Keys whose history the checker could not decide.
    pub undecided: u64,
    /// The total simulated time.
    pub simulated: Duration,
}

impl Figures {
    /// Adds one run.
    pub fn add(&mut self, outcome: &Outcome) {
        let count = |count: usize| count as u64;
        let (_, replied, not_applied, unknown) = outcome.operations;
        self.seeds += 1;
        self.chains += u64::from(outcome.replication == Replication::Chain);
        self.faulty += u64::from(!outcome.faults.is_empty());
        self.replied += count(replied);
        self.not_applied += count(not_applied);
        self.unknown += count(unknown);
        self.owed += outcome.owed;
        let traffic = &outcome.traffic;
        self.messages += traffic.sent;
        let disturbed = [traffic.lost, traffic.doubled, traffic.reordered, traffic.held];
        for (sum, count) in self.disturbed.iter_mut().zip(disturbed) {
            *sum += count;
        }
        for (kind, count) in &outcome.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        self.paged += u64::from(!outcome.pages.is_empty());
        for (path, count) in &outcome.pages {
            *self.pages.entry(path).or_default() += count;
        }
        self.rings.0 += u64::from(outcome.ring_maps > 0);
        self.rings.1 += outcome.ring_maps;
        if outcome.run_steps > 0 {
            *self.run_steps.entry(outcome.replication.name()).or_default() += outcome.run_steps;
        }
        self.relearned += outcome.relearned;
        self.collected += outcome.collected;
        self.copied += outcome.copied;
        self.chosen += outcome.chosen;
        self.checks += outcome.checks;
        self.undecided += outcome.undecided;
        self.simulated += outcome.simulated;
    }
}

/// A count and its share of `of`, displayed as `1234 (5.6 %)`.
struct Percentage {
    count: u64,
    of: u64,
}

impl fmt::Display for Percentage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Rounds down, so that 100 % means all.
        let parts = self.count.saturating_mul(1_000) / self.of.max(1);
        write!(f, "{} ({}.{} %)", self.count, parts / 10, parts % 10)
    }
}

fn write_counts(
    f: &mut fmt::Formatter<'_>,
    counts: &BTreeMap<&'static str, u64>,
    per_line: usize,
) -> fmt::Result {
    for (at, (kind, count)) in counts.iter().enumerate() {
        let comma = if at == 0 { "" } else { "," };
        let line = if at > 0 && at.is_multiple_of(per_line) { "\n           " } else { "" };
        write!(f, "{comma}{line} {kind} {count}")?;
    }
    writeln!(f, "{}", if counts.is_empty() { " none" } else { "" })
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operations = self.replied + self.not_applied + self.unknown;
        let [lost, doubled, reordered, held] = self.disturbed;
        writeln!(
            f,
            "seeds       {}: {} with quorums, {} with chains; {} with faults",
            self.seeds,
            self.seeds - self.chains,
            self.chains,
            self.faulty
        )?;
        let share = |count: u64| Percentage { count, of: operations };
        writeln!(
            f,
            "operations  {operations}: {} replied, {} not applied, {} unknown; {} had to succeed",
            share(self.replied),
            share(self.not_applied),
            share(self.unknown),
            share(self.owed)
        )?;
        writeln!(f, "simulated   {:.1} hours", self.simulated.as_secs_f64() / 3_600.0)?;
        writeln!(
            f,
            "messages    {}: {lost} lost, {doubled} duplicated, {reordered} reordered, {held} held back",
            self.messages
        )?;
        write!(f, "faults     ")?;
        write_counts(f, &self.faults, 6)?;
        if let (runs @ 1.., maps) = self.rings {
            writeln!(f, "ring        changed in {runs} runs, by {maps} maps")?;
        }
        if !self.run_steps.is_empty() {
            write!(f, "pipelines   votes with commands:")?;
            write_counts(f, &self.run_steps, 2)?;
        }
        if self.paged > 0 {
            write!(f, "pages       in {} runs:", self.paged)?;
            write_counts(f, &self.pages, 4)?;
        }
        writeln!(
            f,
            "recovery    {} nodes recovered lost data; {} records copied; {} tombstone rows collected",
            self.relearned, self.copied, self.collected
        )?;
        write!(f, "checked     {} invariant checks, {} chosen states", self.checks, self.chosen)?;
        if self.undecided > 0 {
            write!(f, ", {} keys undecided", self.undecided)?;
        }
        Ok(())
    }
}
