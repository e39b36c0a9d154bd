//! Foreign load: the CPU time that other programs take from a test cluster, read from
//! `/proc`.
//!
//! The scheduler favors threads that sleep, so a sleeping probe hardly notices a host that gives
//! the cluster a sixth of the time it needs. This module instead subtracts the time of this process
//! and its nodes from the time of the whole host.

use simpledynamo_actors::platform::procfs;
use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

/// The number of cores that a test cluster keeps busy.
const PROCESSORS_NEEDED: u64 = 2;

/// The pids of the nodes that this process has started and that still exist.
static NODES: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// Counts the CPU time of `pid` as the cluster's own.
pub(crate) fn add_node(pid: u32) {
    NODES.lock().unwrap_or_else(PoisonError::into_inner).push(pid);
}

/// Whether other programs take more than half of the CPU time that a test cluster needs. The
/// measurement takes a tenth of a second.
#[must_use]
pub fn host_is_busy() -> bool {
    let before = Ticks::now();
    thread::sleep(Duration::from_millis(100));
    Ticks::now().zip(before).is_some_and(|(now, before)| now.taken_since(&before) > 0.5)
}

/// Returns lines for `cluster.toml` with longer timeouts if [`host_is_busy`], and no lines
/// otherwise. With the default timeouts, nodes on a busy host constantly suspect each other.
#[must_use]
pub fn timeouts_for_this_host() -> &'static str {
    let longer = "request_timeout = \"500ms\"\nhedge_after = \"250ms\"\ndeadline = \"5s\"\n";
    if host_is_busy() { longer } else { "" }
}

/// CPU times at one moment, in clock ticks.
#[derive(Default)]
pub(super) struct Ticks {
    processors: u64,
    /// The time of all cores, including idle time.
    total: u64,
    /// Busy time: `total` minus idle time, and minus the time of processes with a lower priority
    /// than this one.
    busy: u64,
    /// The CPU time of this process and of each node that it started, by pid.
    own: BTreeMap<u32, u64>,
}

impl Ticks {
    /// Reads the current times from `/proc`. Returns `None` if that fails.
    pub(super) fn now() -> Option<Ticks> {
        let me = std::process::id();
        let (ticks, niceness) = of_process(me)?;
        let mut own = BTreeMap::from([(me, ticks)]);
        let mut nodes = NODES.lock().unwrap_or_else(PoisonError::into_inner);
        own.extend(nodes.iter().filter_map(|pid| Some((*pid, of_process(*pid)?.0))));
        nodes.retain(|pid| own.contains_key(pid));
        drop(nodes);

        let host = procfs::read("stat")?;
        let mut lines = host.lines().take_while(|line| line.starts_with("cpu"));
        let columns = lines.next()?.split_whitespace().skip(1).take(8);
        let columns: Vec<u64> = columns.map_while(|ticks| ticks.parse().ok()).collect();
        let [_user, nice, _system, idle, iowait, ..] = columns[..] else { return None };
        let total = columns.iter().sum::<u64>();
        let busy = total - idle - iowait - if niceness > 0 { 0 } else { nice };
        Some(Ticks { processors: lines.count() as u64, total, busy, own })
    }

    /// Returns the fraction (0 to 1) of the CPU time that the cluster needs but that other
    /// programs have taken since `before`.
    pub(super) fn taken_since(&self, before: &Ticks) -> f64 {
        let used = |(pid, ticks): (&u32, &u64)| {
            ticks.saturating_sub(before.own.get(pid).copied().unwrap_or(0))
        };
        let foreign =
            self.busy.saturating_sub(before.busy).saturating_sub(self.own.iter().map(used).sum());
        let total = self.total.saturating_sub(before.total);
        let needed = total * self.processors.min(PROCESSORS_NEEDED) / self.processors.max(1);
        needed.saturating_sub(total.saturating_sub(foreign)) as f64 / needed.max(1) as f64
    }
}

/// Returns the CPU time and the niceness of a process.
fn of_process(pid: u32) -> Option<(u64, i64)> {
    let stat = procfs::read(&format!("{pid}/stat"))?;
    // Field 2 is the program's name and may contain anything, so parsing starts after it.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<i64>().ok();
    Some((u64::try_from(field(14)? + field(15)?).ok()?, field(19)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `taken_since` for an interval of 100 ticks per core, in which the host used
    /// `busy` ticks and the cluster `own` of them.
    fn taken(processors: u64, busy: u64, own: u64) -> f64 {
        let after =
            Ticks { processors, total: 100 * processors, busy, own: BTreeMap::from([(1, own)]) };
        after.taken_since(&Ticks::default())
    }

    #[test]
    fn only_other_programs_take_time_and_only_from_the_needed_processors() {
        assert_eq!(taken(2, 200, 200), 0.0, "the cluster's own load");
        assert_eq!(taken(2, 200, 50), 0.75);
        assert_eq!(taken(8, 650, 50), 0.0, "two processors are left");
        assert_eq!(taken(8, 800, 50), 0.75);
        assert_eq!(taken(1, 100, 100), 0.0);
    }

    #[test]
    fn times_of_this_host_are_read() {
        let ticks = Ticks::now().unwrap();
        assert!(ticks.processors > 0 && 0 < ticks.busy && ticks.busy < ticks.total);
        assert!(ticks.own.contains_key(&std::process::id()));
    }
}
