//! The lease register of a singleton, and its stored form.

use crate::ring::NodeId;
use simpledynamo_data::value::{Key, Value, database::reserved_key};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SingletonLease {
    pub token: u64,
    pub node: NodeId,
    /// Makes each write of one token differ from all others.
    pub(super) renewals: u64,
    /// How long a candidate must see this value before it takes over. Zero after a release.
    pub(super) duration: Duration,
}

impl SingletonLease {
    #[must_use]
    pub fn key(name: &str) -> Key {
        reserved_key(&format!("singleton:{name}"))
    }

    #[must_use]
    pub fn is_released(&self) -> bool {
        self.duration.is_zero()
    }

    pub(super) fn encode(self) -> Value {
        let SingletonLease { token, node: NodeId(node), renewals, duration } = self;
        Value::from(format!("{token} {node} {renewals} {}", duration.as_millis()).as_str())
    }

    #[must_use]
    pub fn decode(stored: &[u8]) -> Option<SingletonLease> {
        let mut fields = str::from_utf8(stored).ok()?.split(' ');
        Some(SingletonLease {
            token: fields.next()?.parse().ok()?,
            node: NodeId(fields.next()?.parse().ok()?),
            renewals: fields.next()?.parse().ok()?,
            duration: Duration::from_millis(fields.next()?.parse().ok()?),
        })
    }
}
