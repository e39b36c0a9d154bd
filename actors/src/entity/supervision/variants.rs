//! Variant records: each variant of an enum message is supervised like a message type of its own.

use simpledynamo_data::entity::BodyForm;
use std::{
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Milliseconds since the first call in this process.
pub(super) fn millis(at: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(*BEGIN).as_millis()).unwrap_or(u64::MAX)
}

/// A hash that tells the variants of an enum apart, without decoding it: postcard starts with the
/// variant's index, and JSON with its name.
pub(super) fn variant_of(body: &[u8], form: BodyForm) -> u8 {
    match form {
        BodyForm::Binary => body.first().copied().unwrap_or(0),
        BodyForm::Json => {
            let name = body.split(|byte| *byte == b'"').nth(1).unwrap_or_default();
            name.iter().fold(u8::MAX, |hash, byte| hash.wrapping_mul(31).wrapping_add(*byte))
        }
    }
}

/// A node's experience with one variant.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct VariantRecord {
    /// The number of consecutive fast dry runs, below 16.
    pub(super) clean_runs: u64,
    /// A mark, and its end in the unit of [`millis`]. The record then begins anew.
    pub(super) mark: Option<(Mark, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    /// The handler runs only in the background.
    Slow,
    /// The handler works only outside a sandbox.
    Bypass,
}

impl VariantRecord {
    pub(super) fn load(stored: &AtomicU64, now: Instant) -> VariantRecord {
        let bits = stored.load(Relaxed);
        let clean_runs = bits >> 2 & 15;
        let mark = match (bits & 3, bits >> 6) {
            (0, _) => None,
            (_, until) if until <= millis(now) => return VariantRecord::default(),
            (1, until) => Some((Mark::Slow, until)),
            (_, until) => Some((Mark::Bypass, until)),
        };
        VariantRecord { clean_runs, mark }
    }

    pub(super) fn store(self, stored: &AtomicU64) {
        let mark = match self.mark {
            None => 0,
            Some((Mark::Slow, until)) => until << 6 | 1,
            Some((Mark::Bypass, until)) => until << 6 | 2,
        };
        stored.store(mark | self.clean_runs << 2, Relaxed);
    }
}
