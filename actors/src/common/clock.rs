//! The node's clocks, read once a message and handed to the protocol as an argument.

use simpledynamo_protocol::time::{Now, Time, WallMillis};
use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};
use tokio::time::Instant;

/// Monotonic time since the node's start, wall time, and the steady clock, which is both: see
/// [`condition`](simpledynamo_protocol::message::status). Cheap to clone, for any thread.
#[derive(Clone)]
pub struct Clock {
    origin: Instant,
    /// What [`awake_or_not`] showed at the origin; none where the monotonic clock stands for it.
    booted: Option<u64>,
    /// The wall time at the origin.
    start: WallMillis,
    /// Microseconds since the Unix epoch.
    wall: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl Clock {
    /// The machine's clocks. The monotonic one is tokio's, so that a simulation can move it.
    #[must_use]
    pub fn system() -> Clock {
        Clock { booted: awake_or_not(), ..Clock::new(Arc::new(system_wall)) }
    }

    /// The machine's monotonic clock with another wall clock: a simulated node's may be skewed.
    #[must_use]
    pub fn with_wall(wall: impl Fn() -> WallMillis + Send + Sync + 'static) -> Clock {
        let wall = move || wall().saturating_mul(MICROS);
        Clock::new(Arc::new(wall))
    }

    fn new(wall: Arc<dyn Fn() -> u64 + Send + Sync>) -> Clock {
        Clock { origin: Instant::now(), booted: None, start: wall() / MICROS, wall }
    }

    /// All times now.
    #[must_use]
    pub fn now(&self) -> Now {
        let mono = self.mono();
        Now { mono, wall: (self.wall)() / MICROS, steady: self.steady_at(|| mono) }
    }

    /// The wall time now, microseconds since the Unix epoch; for people only.
    #[must_use]
    pub fn wall_micros(&self) -> u64 {
        (self.wall)()
    }

    /// The wall time at the node's start, carried on by a clock that nobody sets and that goes on while the machine
    /// sleeps.
    #[must_use]
    pub fn steady(&self) -> WallMillis {
        self.steady_at(|| self.mono())
    }

    fn steady_at(&self, mono: impl FnOnce() -> Time) -> WallMillis {
        let since = self.booted.and_then(|booted| awake_or_not()?.checked_sub(booted));
        self.start.saturating_add(since.unwrap_or_else(|| mono().0 / MICROS))
    }

    /// What [`Clock::mono`] counts from.
    #[must_use]
    pub fn origin(&self) -> Instant {
        self.origin
    }

    /// The monotonic time now.
    #[must_use]
    pub fn mono(&self) -> Time {
        Time(u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX))
    }
}

/// In a millisecond.
const MICROS: u64 = 1_000;

/// Milliseconds since the machine was started, those included in which it slept. The monotonic clock leaves them out
/// on Linux. None where the system has no such clock.
fn awake_or_not() -> Option<u64> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    {
        use nix::time::{ClockId, clock_gettime};
        let since = std::time::Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?);
        u64::try_from(since.as_millis()).ok()
    }
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    None
}

fn system_wall() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
