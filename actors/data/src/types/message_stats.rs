//! Entity message statistics: counts and handler time for each message type. The types are fixed at
//! startup, so the number of counters is bounded.

use crate::value::WallMillis;
use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// How long an unreadable value is reported, in milliseconds: long enough for an operator to look.
const UNREADABLE_FOR: WallMillis = 600_000;

#[derive(Debug, Default)]
pub struct MessageStats {
    handled: AtomicU64,
    refused: AtomicU64,
    slow: AtomicU64,
    micros: AtomicU64,
    /// The moving average of the time on a node's thread, in microseconds. 0 before the first.
    inline_micros: AtomicU64,
    unreadable: Mutex<Option<(WallMillis, String)>>,
    pub variants: VariantRecords,
    /// Whether this node knows that the message type is not in quarantine.
    pub is_trusted: AtomicBool,
    /// Whether `is_trusted` is set from the cluster's quarantine list, or from an alarm.
    pub is_trust_known: AtomicBool,
    /// Whether the other nodes must be told to distrust the message type.
    pub has_unsent_alarm: AtomicBool,
    /// The entity's key and the reason of a crash or hang that the cluster does not know yet.
    pub unreported_fault: Mutex<Option<(String, String)>>,
    /// Handlers that were abandoned after a timeout and are still running.
    pub abandoned: AtomicU64,
}

/// The supervisor's record of each variant of a message type, indexed by a hash of the variant.
#[derive(Debug)]
pub struct VariantRecords([AtomicU64; 256]);

impl Default for VariantRecords {
    fn default() -> VariantRecords {
        VariantRecords(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl VariantRecords {
    #[must_use]
    #[expect(clippy::indexing_slicing, reason = "there is a record for each byte")]
    pub fn of(&self, variant: u8) -> &AtomicU64 {
        &self.0[usize::from(variant)]
    }
}

impl MessageStats {
    /// Counts a finished handler call. `handled` is false if the handler refused the message.
    pub fn ended(&self, handled: bool, took: Duration) {
        let count = if handled { &self.handled } else { &self.refused };
        count.fetch_add(1, Relaxed);
        self.add_time(took);
    }

    pub(super) fn add_time(&self, took: Duration) {
        self.micros.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Notes for how long a message has taken a node's thread, with its dry run.
    pub fn note_inline_time(&self, took: Duration) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let before = self.inline_micros.load(Relaxed);
        let mean = if before == 0 { took } else { before - before / 4 + took / 4 };
        self.inline_micros.store(mean, Relaxed);
    }

    #[must_use]
    pub fn inline_time(&self) -> Option<Duration> {
        Some(self.inline_micros.load(Relaxed)).filter(|it| *it > 0).map(Duration::from_micros)
    }

    /// Counts a handler call that exceeded the time limit for blocking a node's thread.
    pub fn was_slow(&self) {
        self.slow.fetch_add(1, Relaxed);
    }

    pub(crate) fn note_unreadable(&self, now: WallMillis, lacking: String) {
        *self.unreadable.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, lacking));
    }

    /// The field, variant or version that this program lacked for a recent message or its state.
    #[must_use]
    pub fn unreadable(&self, now: WallMillis) -> Option<String> {
        let (at, lacking) =
            self.unreadable.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        (now.saturating_sub(at) < UNREADABLE_FOR).then_some(lacking)
    }

    /// Handler calls that returned a reply. Several nodes may each handle the same message.
    #[must_use]
    pub fn handled(&self) -> u64 {
        self.handled.load(Relaxed)
    }

    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    #[must_use]
    pub fn slow(&self) -> u64 {
        self.slow.load(Relaxed)
    }

    /// The total time of all finished handlers.
    #[must_use]
    pub fn time(&self) -> Duration {
        Duration::from_micros(self.micros.load(Relaxed))
    }
}
