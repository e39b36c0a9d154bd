//! The run's only source of chance: [`splitmix`], one stream a purpose.

use super::fault::micros_of;
use simpledynamo_data::common::splitmix;
use std::{ops::Range, time::Duration};

/// A stream of pseudo-random numbers.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// The stream `purpose` of a seed: streams of one seed do not disturb each other.
    #[must_use]
    pub fn new(seed: u64, purpose: u64) -> Rng {
        let mut rng = Rng(seed ^ purpose.wrapping_mul(0xd6e8_feb8_6659_fd93));
        rng.any();
        rng
    }

    /// Any number.
    pub fn any(&mut self) -> u64 {
        splitmix::next(&mut self.0)
    }

    /// A number below `n`; 0 where `n` is.
    pub fn below(&mut self, n: u64) -> u64 {
        self.any() % n.max(1)
    }

    /// A number of the range; its start where it is empty.
    pub fn within(&mut self, range: &Range<u64>) -> u64 {
        range.start + self.below(range.end.saturating_sub(range.start))
    }

    /// A span of the range; its start where it is empty.
    pub fn span(&mut self, range: &Range<Duration>) -> Duration {
        Duration::from_micros(self.within(&micros_of(range)))
    }

    /// True so many times in a thousand.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// One of them; none of none.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        of.get(usize::try_from(self.below(of.len() as u64)).unwrap_or(0))
    }
}
