//! The seeded RNG ([`splitmix`]), the only source of randomness in a run.

use super::message_faults::micros_of;
use simpledynamo_data::common::splitmix;
use std::{ops::Range, time::Duration};

/// A stream of pseudo-random numbers.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates one of the independent streams of `seed`. `purpose` selects the stream.
    #[must_use]
    pub fn new(seed: u64, purpose: u64) -> Rng {
        let mut rng = Rng(seed ^ purpose.wrapping_mul(0xd6e8_feb8_6659_fd93));
        rng.any();
        rng
    }

    /// Returns the next number.
    pub fn any(&mut self) -> u64 {
        splitmix::next(&mut self.0)
    }

    /// Returns a number below `n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.any() % n.max(1)
    }

    /// Returns a number in the range, or its start if it is empty.
    pub fn within(&mut self, range: &Range<u64>) -> u64 {
        range.start + self.below(range.end.saturating_sub(range.start))
    }

    /// Returns a duration in the range, or its start if it is empty.
    pub fn span(&mut self, range: &Range<Duration>) -> Duration {
        Duration::from_micros(self.within(&micros_of(range)))
    }

    /// Returns `true` with a probability of `per_mille` / 1000.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        of.get(usize::try_from(self.below(of.len() as u64)).unwrap_or(0))
    }
}
