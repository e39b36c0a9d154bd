//! Fair shares: tells the light clients of a node from its heavy ones, by the keys that they use.
//!
//! As in fair queueing, a *virtual time* counts the keys that each busy client would have got from
//! equal shares. Every client has a token bucket that fills at half of that rate. A client that
//! always has work waiting or in flight empties it, however fast or slow the cluster is.

/// The part of an equal share that a light client may use.
const LIGHT_SHARE: f64 = 0.5;
/// The keys that a light client may use in a row, as for the commands of one web request.
const BURST: f64 = 16.0;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct VirtualTime(f64);

impl VirtualTime {
    /// Shares admitted keys among so many pieces of work.
    pub(super) fn advance(&mut self, keys: usize, competitors: usize) {
        self.0 += keys as f64 / competitors.max(1) as f64;
    }
}

/// The token bucket of one client, in keys.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// Negative after work that was not light.
    tokens: f64,
    updated: Option<VirtualTime>,
}

impl Default for Allowance {
    /// A new client has one key, so that a crowd of new clients soon counts as heavy.
    fn default() -> Allowance {
        Allowance { tokens: 1.0, updated: None }
    }
}

impl Allowance {
    /// A debt ends with the overload in which it arose.
    #[must_use]
    #[inline]
    pub fn without_debt(self) -> Allowance {
        Allowance { tokens: self.tokens.max(Allowance::default().tokens), ..self }
    }

    /// Pays for new work, and returns whether it is light.
    pub(super) fn spend(&mut self, now: VirtualTime, keys: usize) -> bool {
        let elapsed = now.0 - self.updated.replace(now).unwrap_or(now).0;
        let cost = keys.max(1) as f64;
        // The debt is limited, so that a client which slows down soon becomes light.
        self.tokens = (self.tokens + LIGHT_SHARE * elapsed).clamp(-BURST, BURST) - cost;
        self.tokens >= 0.0
    }
}
