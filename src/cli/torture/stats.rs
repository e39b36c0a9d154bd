//! Statistics and the printed report.
//!
//! A gap is a period without any successful operation. It is attributed to the last fault that
//! started before its end. Gaps are also measured separately for the keys whose first coordinator
//! is the faulty node, because those keys must fail over.

use super::{
    SLICE_OPERATIONS,
    verify::{CheckTotals, SLICES_COMPARED},
};
use crate::cli::out;
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use std::{collections::BTreeMap, io, time::Duration};
use tokio::time::Instant;

/// The number of distinct error texts that are kept.
const TEXTS_MAX: usize = 50;
const TEXT_BYTES_MAX: usize = 200;

#[derive(Default)]
struct FaultStats {
    times: u32,
    gap: Duration,
    own_gap: Duration,
}

pub(super) struct RunStats {
    success: u64,
    refused: u64,
    unknown: u64,
    faults: BTreeMap<String, FaultStats>,
    /// The latest fault and its node.
    last: Option<(String, usize)>,
    last_success: Instant,
    last_by_coordinator: Vec<Instant>,
    slowest: Duration,
    slowest_elsewhere: Duration,
    /// The expected and the unexpected occurrences of each error text.
    errors: BTreeMap<String, (u64, u64)>,
}

impl RunStats {
    pub(super) fn new(nodes: usize) -> RunStats {
        let now = Instant::now();
        RunStats {
            success: 0,
            refused: 0,
            unknown: 0,
            faults: BTreeMap::new(),
            last: None,
            last_success: now,
            last_by_coordinator: vec![now; nodes],
            slowest: Duration::ZERO,
            slowest_elsewhere: Duration::ZERO,
            errors: BTreeMap::new(),
        }
    }

    /// Resets the statistics when the clients start.
    pub(super) fn begin(&mut self) {
        *self = RunStats::new(self.last_by_coordinator.len());
    }

    pub(super) fn fault(&mut self, name: String, node: usize) {
        self.faults.entry(name.clone()).or_default().times += 1;
        self.last = Some((name, node));
    }

    /// Adds a completed operation. `disturbed` is true if a fault hit the client's node during it.
    pub(super) fn operation(
        &mut self,
        coordinator: usize,
        outcome: &Outcome,
        took: Duration,
        disturbed: bool,
    ) {
        self.slowest = self.slowest.max(took);
        if !disturbed {
            self.slowest_elsewhere = self.slowest_elsewhere.max(took);
        }
        match outcome {
            Outcome::Reply(Reply::Error(_)) | Outcome::NotApplied => self.refused += 1,
            Outcome::Unknown => self.unknown += 1,
            Outcome::Reply(_) => {
                self.success += 1;
                self.succeeded(coordinator);
            }
        }
    }

    fn succeeded(&mut self, coordinator: usize) {
        let now = Instant::now();
        let gap = now - std::mem::replace(&mut self.last_success, now);
        let Some(own) = self.last_by_coordinator.get_mut(coordinator) else { return };
        let own_gap = now - std::mem::replace(own, now);
        let Some((name, node)) = &self.last else { return };
        let Some(row) = self.faults.get_mut(name) else { return };
        row.gap = row.gap.max(gap);
        if *node == coordinator {
            row.own_gap = row.own_gap.max(own_gap);
        }
    }

    /// Records an error. An unexpected one is labeled with the latest fault.
    pub(super) fn error(&mut self, mut text: String, expected: bool) {
        while text.len() > TEXT_BYTES_MAX {
            text.pop();
        }
        if !expected && let Some((fault, _)) = &self.last {
            text = format!("{text} (last fault: {fault})");
        }
        if self.errors.len() >= TEXTS_MAX && !self.errors.contains_key(&text) {
            text = "others".to_owned();
        }
        let (excused, unexpected) = self.errors.entry(text).or_default();
        *(if expected { excused } else { unexpected }) += 1;
    }

    pub(super) fn operations(&self) -> u64 {
        self.success + self.refused + self.unknown
    }

    pub(super) fn availability(&self) -> f64 {
        100.0 * self.success as f64 / self.operations().max(1) as f64
    }

    /// The number of errors that no fault explains.
    pub(super) fn unexpected(&self) -> u64 {
        self.errors.values().map(|(_, unexpected)| unexpected).sum()
    }

    pub(super) fn print(&self, ran: Duration, totals: &CheckTotals) -> io::Result<()> {
        let seconds = ran.as_secs_f64();
        let total = self.operations();
        out::line(format!(
            "operations    {total} in {seconds:.1} s ({:.0}/s): {} succeeded, {} not applied, {} \
             unknown",
            total as f64 / seconds.max(1e-9),
            self.success,
            self.refused,
            self.unknown
        ))?;
        out::line(format!("availability  {:.4} %", self.availability()))?;
        out::line(format!(
            "slowest       {}; at an undisturbed node {}",
            millis(self.slowest),
            millis(self.slowest_elsewhere)
        ))?;
        out::line("fault                 times  longest gap  … on keys the node coordinates")?;
        for (name, row) in &self.faults {
            out::line(format!(
                "  {name:<20}{:>5}  {:>11}  {:>11}",
                row.times,
                millis(row.gap),
                millis(row.own_gap)
            ))?;
        }
        out::line("errors        expected  unexpected (no fault explains them)")?;
        for (text, (expected, unexpected)) in &self.errors {
            out::line(format!("  {expected:>20}  {unexpected:>10}  {text}"))?;
        }
        out::line(format!(
            "history       {} operations on {} keys in {} slices of about {SLICE_OPERATIONS}: {} not linearizable, {} undecided, {} without a final read",
            totals.operations,
            totals.keys,
            totals.slices,
            totals.wrong,
            totals.undecided,
            totals.unread
        ))
    }
}

pub(super) fn print_stalls([processor, disk]: [Duration; 2]) -> io::Result<()> {
    out::line(format!("host stalls   processor {}, disk {}", millis(processor), millis(disk)))
}

pub(super) fn print_compared(compared: usize, different: &[String]) -> io::Result<()> {
    out::line(format!(
        "replicas      {compared} keys of the last {SLICES_COMPARED} slices compared, {} differ",
        different.len()
    ))?;
    different.iter().take(5).try_for_each(|one| out::line(format!("  {one}")))
}

fn millis(time: Duration) -> String {
    format!("{} ms", time.as_millis())
}
