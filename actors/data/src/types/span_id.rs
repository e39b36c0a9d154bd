//! Span ids: each message to an entity has one, and names the span that caused it.

use crate::common::splitmix;
use std::fmt;

/// The id of one message, which stays the same over its retries. The lowest bit is the sampling
/// decision, which later messages inherit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpanId(pub u64);

impl SpanId {
    /// The id of an untraced message, and the parent of a client's message.
    pub const NONE: SpanId = SpanId(0);

    #[must_use]
    pub fn new(random: u64, is_sampled: bool) -> SpanId {
        SpanId(random.max(2) & !1 | u64::from(is_sampled))
    }

    #[must_use]
    pub fn is_sampled(self) -> bool {
        self.0 & 1 == 1
    }

    /// Derives the id of the `index`th message that this one causes. An untraced message causes
    /// untraced ones.
    #[must_use]
    pub fn child(self, index: u64) -> SpanId {
        if self == SpanId::NONE {
            return self;
        }
        let mut state = self.0;
        state = splitmix::next(&mut state) ^ index;
        SpanId::new(splitmix::next(&mut state), self.is_sampled())
    }
}

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
