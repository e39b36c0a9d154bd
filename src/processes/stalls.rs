//! Stall detection: measures whether the host gives a test cluster its core and its disk in
//! time.
//!
//! Timeouts are meaningless while the host is overloaded. Two probe threads, independent of the
//! nodes, each repeat a step: the CPU probe sleeps, and the disk probe fsyncs a small file.
//! The time by which a step ends late is *lost time*. The CPU probe also counts as lost the
//! share of its sleep that other programs took from the cluster ([`super::foreign_load`]). The host
//! stalls when a probe's lost time reaches [`LOST_MAX`] within one [`WINDOW`].

use super::foreign_load::Ticks;
use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::{Duration, Instant},
};

/// A probe adds up its delays (its lost time) over windows of this length.
const WINDOW: Duration = Duration::from_millis(400);
/// The total delay of a probe in one window that counts as a stall: the default `request_timeout`.
const LOST_MAX: Duration = Duration::from_millis(100);
/// Time that a cluster gets to recover from a stall: the default `deadline`.
const RECOVERY: Duration = Duration::from_secs(2);
/// How long the CPU probe sleeps; much longer than a kernel tick. A late wake-up counts as delay.
const SLEEP: Duration = Duration::from_millis(200);
/// The disk probe's pause between two syncs.
const SYNC_PAUSE: Duration = Duration::from_millis(50);
/// The time allowed for the disk probe's fsync: what a slow but idle disk needs.
const SYNC_ALLOWANCE: Duration = Duration::from_millis(20);

/// The measurements of one probe.
struct StallProbe {
    allowance: Duration,
    /// When the probe's current step (one sleep, or one pause and fsync) started.
    step: Instant,
    window: Instant,
    /// Lost time in the current window.
    lost: Duration,
    last_stall: Option<Instant>,
    stalled: Duration,
}

impl StallProbe {
    fn new(allowance: Duration, now: Instant) -> StallProbe {
        let (lost, stalled) = (Duration::ZERO, Duration::ZERO);
        StallProbe { allowance, step: now, window: now, lost, last_stall: None, stalled }
    }

    /// Returns the probe's total delay in the current window, including that of the unfinished
    /// step.
    fn lost(&self, now: Instant) -> Duration {
        self.lost + (now - self.step).saturating_sub(self.allowance)
    }

    /// Ends one iteration of the probe. `taken` is the time that other programs took from the
    /// cluster during it.
    fn end_step(&mut self, now: Instant, taken: Duration) {
        self.lost = self.lost(now) + taken;
        self.step = now;
        if self.lost >= LOST_MAX {
            self.last_stall = Some(now);
            self.stalled += now - self.window;
        } else if now - self.window < WINDOW {
            return;
        }
        (self.window, self.lost) = (now, Duration::ZERO);
    }

    fn stalled_since(&self, began: Instant, now: Instant) -> bool {
        self.lost(now) >= LOST_MAX || self.last_stall.is_some_and(|end| began < end + RECOVERY)
    }
}

/// Measures the host's stalls until it is dropped.
pub(crate) struct StallDetector {
    processor: Arc<Mutex<StallProbe>>,
    disk: Arc<Mutex<StallProbe>>,
}

impl StallDetector {
    /// Starts the probes. The disk probe writes to an unlinked file in `dir`.
    pub(crate) fn start(dir: &Path) -> io::Result<StallDetector> {
        let path = dir.join("stall-probe");
        let file = File::create(&path)?;
        std::fs::remove_file(path)?;
        let mut before = Ticks::now();
        let processor = spawn(SLEEP, move || {
            thread::sleep(SLEEP);
            let now = Ticks::now();
            let share =
                now.as_ref().zip(before.as_ref()).map(|(now, before)| now.taken_since(before));
            before = now;
            SLEEP.mul_f64(share.unwrap_or(0.0))
        })?;
        let disk = spawn(SYNC_PAUSE + SYNC_ALLOWANCE, move || {
            thread::sleep(SYNC_PAUSE);
            // A failing disk is not a stall, so errors are ignored.
            let _ = file.write_all_at(b"probe", 0).and_then(|()| file.sync_data());
            Duration::ZERO
        })?;
        Ok(StallDetector { processor, disk })
    }

    /// Whether the host has stalled since `began`, or so shortly before that the cluster had not
    /// recovered.
    pub(crate) fn stalled_since(&self, began: impl Into<Instant>) -> bool {
        let began = began.into();
        let probes = [&self.processor, &self.disk];
        probes.iter().any(|probe| lock(probe).stalled_since(began, Instant::now()))
    }

    /// Returns the total stall times of the processor and the disk.
    pub(crate) fn totals(&self) -> [Duration; 2] {
        [&self.processor, &self.disk].map(|probe| lock(probe).stalled)
    }
}

fn lock(probe: &Mutex<StallProbe>) -> MutexGuard<'_, StallProbe> {
    probe.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Repeats `step` on a thread, until the returned probe is dropped. A step that takes longer than
/// `allowance` is late.
fn spawn(
    allowance: Duration,
    mut step: impl FnMut() -> Duration + Send + 'static,
) -> io::Result<Arc<Mutex<StallProbe>>> {
    let probe = Arc::new(Mutex::new(StallProbe::new(allowance, Instant::now())));
    let weak: Weak<Mutex<StallProbe>> = Arc::downgrade(&probe);
    thread::Builder::new().name("stall-probe".to_owned()).spawn(move || {
        loop {
            let taken = step();
            let Some(probe) = weak.upgrade() else { return };
            lock(&probe).end_step(Instant::now(), taken);
        }
    })?;
    Ok(probe)
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_actors::harness::ms;

    const STEP: Duration = ms(20);

    /// Returns a probe after `count` steps that were each late by `delay`, its start time, and the
    /// current time.
    fn after(count: u32, delay: Duration) -> (StallProbe, Instant, Instant) {
        let start = Instant::now();
        let mut probe = StallProbe::new(STEP, start);
        (1..=count).for_each(|step| probe.end_step(start + (STEP + delay) * step, Duration::ZERO));
        (probe, start, start + (STEP + delay) * count)
    }

    #[test]
    fn small_delays_never_add_up_to_a_stall() {
        let (probe, start, now) = after(10_000, ms(1));
        assert!(!probe.stalled_since(start, now));
        assert_eq!(probe.stalled, Duration::ZERO);
    }

    #[test]
    fn one_long_delay_or_many_short_ones_are_a_stall() {
        for (count, delay) in [(1, LOST_MAX), (10, ms(20))] {
            let (probe, start, now) = after(count, delay);
            assert!(probe.stalled_since(start, now), "{count} × {delay:?}");
            assert_eq!(probe.stalled, now - start);
        }
    }

    #[test]
    fn time_that_other_programs_took_is_a_stall() {
        let (mut probe, start, _) = after(0, Duration::ZERO);
        probe.end_step(start + STEP, LOST_MAX);
        assert!(probe.stalled_since(start, start + STEP));
    }

    #[test]
    fn step_that_has_not_returned_is_a_stall() {
        let (probe, _, now) = after(3, Duration::ZERO);
        assert!(!probe.stalled_since(now, now + STEP));
        assert!(probe.stalled_since(now, now + STEP + LOST_MAX));
    }

    #[test]
    fn stall_excuses_nothing_that_begins_after_the_recovery() {
        let (mut probe, _, end) = after(1, LOST_MAX);
        (1..=1_000).for_each(|step| probe.end_step(end + STEP * step, Duration::ZERO));
        let now = probe.step;
        assert!(probe.stalled_since(end + RECOVERY - ms(1), now));
        assert!(!probe.stalled_since(end + RECOVERY, now));
    }
}
