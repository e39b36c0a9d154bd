//! Peer mismatches: warnings about clock skew and differing limits between this node and a peer.
//! Both nodes keep working despite a mismatch.

use crate::{
    message::status::{ClockOffset, Condition},
    ring::NodeId,
};

/// Clock skew above this many milliseconds causes a warning. Hosts that use NTP agree far more
/// closely, and expiry times are usually in seconds.
pub const CLOCK_SKEW_MAX: u64 = 1_000;

/// Configured limits that should be equal on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    pub value_bytes: u64,
    pub key_bytes: u64,
    pub frame_bytes: u64,
    /// In milliseconds.
    pub tombstone_grace: u64,
}

impl NodeLimits {
    #[must_use]
    pub fn of(condition: &Condition) -> NodeLimits {
        let Condition { value_bytes, key_bytes, frame_bytes, tombstone_grace, .. } = *condition;
        NodeLimits { value_bytes, key_bytes, frame_bytes, tombstone_grace }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerMismatch {
    pub clocks: Option<String>,
    pub limits: Option<String>,
}

impl PeerMismatch {
    #[must_use]
    pub fn between(
        own: NodeLimits,
        peer: NodeId,
        theirs: NodeLimits,
        clock: Option<ClockOffset>,
    ) -> PeerMismatch {
        let apart =
            |clock: &ClockOffset| clock.millis.unsigned_abs() > CLOCK_SKEW_MAX + clock.within;
        let clocks = clock.filter(apart).map(|ClockOffset { millis, .. }| {
            let direction = if millis < 0 { "behind" } else { "ahead of" };
            let span = span(millis.unsigned_abs() / 1_000);
            format!(
                "the clock of node {peer} is {span} {direction} this node's: keys expire at different times; synchronize the clocks"
            )
        });
        let rows = [
            ("value_bytes", theirs.value_bytes, own.value_bytes),
            ("key_bytes", theirs.key_bytes, own.key_bytes),
            ("frame_bytes", theirs.frame_bytes, own.frame_bytes),
        ];
        let mut apart: Vec<_> = rows
            .iter()
            .filter(|(_, theirs, own)| theirs != own)
            .map(|(name, theirs, own)| format!("{name} {theirs} there and {own} here"))
            .collect();
        if theirs.tombstone_grace != own.tombstone_grace {
            let seconds = |millis: u64| span(millis / 1_000);
            let (theirs, own) = (seconds(theirs.tombstone_grace), seconds(own.tombstone_grace));
            apart.push(format!("tombstone_grace {theirs} there and {own} here"));
        }
        let limits = (!apart.is_empty()).then(|| {
            let apart = apart.join(", ");
            format!(
                "node {peer} has different limits: {apart}; set the same limits in \
                 cluster.toml on both nodes"
            )
        });
        PeerMismatch { clocks, limits }
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        [&self.clocks, &self.limits].into_iter().flatten().map(String::as_str)
    }
}

/// Formats a duration with its two largest units.
fn span(seconds: u64) -> String {
    let units = [("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)];
    let mut rest = seconds;
    let mut parts = Vec::new();
    for (unit, size) in units {
        if rest >= size && parts.len() < 2 {
            parts.push(format!("{} {unit}", rest / size));
        }
        rest %= size;
    }
    if parts.is_empty() { "0 s".to_owned() } else { parts.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeLimits =
        NodeLimits { value_bytes: 8, key_bytes: 2, frame_bytes: 16, tombstone_grace: 3_600_000 };

    fn with(clock: Option<(i64, u64)>, theirs: NodeLimits) -> Vec<String> {
        let clock = clock.map(|(millis, within)| ClockOffset { millis, within });
        let found = PeerMismatch::between(OWN, NodeId(5558), theirs, clock);
        found.iter().map(str::to_owned).collect()
    }

    #[test]
    fn equal_limits_and_small_skew_cause_no_warning() {
        assert!(with(None, OWN).is_empty());
        assert!(with(Some((1_000, 0)), OWN).is_empty());
        assert!(with(Some((-1_090, 100)), OWN).is_empty(), "within the measurement error");
    }

    #[test]
    fn warnings_state_the_direction_and_size_of_a_mismatch() {
        assert_eq!(
            with(Some((-7_260_000, 3)), OWN),
            [
                "the clock of node 5558 is 2 h 1 min behind this node's: keys expire at different times; synchronize the clocks"
            ]
        );
        assert!(with(Some((1_500, 3)), OWN)[0].contains("is 1 s ahead of this node's"));
        let theirs = NodeLimits { value_bytes: 1, tombstone_grace: 90_000, ..OWN };
        assert_eq!(
            with(None, theirs),
            [
                "node 5558 has different limits: value_bytes 1 there and 8 here, tombstone_grace 1 min 30 s there and 1 h \
              here; set the same limits in cluster.toml on both nodes"
            ]
        );
    }
}
