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

/// A node's experience with one variant. Times are those of [`millis`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum VariantRecord {
    /// The number of consecutive fast dry runs.
    Fast(u64),
    SlowUntil(u64),
    BypassUntil(u64),
}

impl VariantRecord {
    pub(super) fn load(stored: &AtomicU64, now: Instant) -> VariantRecord {
        let bits = stored.load(Relaxed);
        match (bits & 3, bits >> 2) {
            (0, runs) => VariantRecord::Fast(runs),
            (_, until) if until <= millis(now) => VariantRecord::Fast(0),
            (1, until) => VariantRecord::SlowUntil(until),
            (_, until) => VariantRecord::BypassUntil(until),
        }
    }

    pub(super) fn store(self, stored: &AtomicU64) {
        let bits = match self {
            VariantRecord::Fast(runs) => runs << 2,
            VariantRecord::SlowUntil(until) => until << 2 | 1,
            VariantRecord::BypassUntil(until) => until << 2 | 2,
        };
        stored.store(bits, Relaxed);
    }
}
