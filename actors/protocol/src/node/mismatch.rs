//! What does not fit together between this node and a peer, in words for a person: their clocks, and the bounds that
//! they were configured with. Both work on all the same.

use crate::{
    message::status::{ClockOffset, Condition},
    ring::NodeId,
};

/// Clocks that are so far apart, milliseconds, are told of. Those of machines that ask a time server agree by far
/// better, and expiry is a matter of seconds.
pub const CLOCKS_APART: u64 = 1_000;

/// What was configured for a node, and should be the same for all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    /// The largest value that clients may write, bytes.
    pub value_bytes: u64,
    /// The largest key that clients may write, bytes.
    pub key_bytes: u64,
    /// The largest frame that belongs to an ordinary value, bytes.
    pub frame_bytes: u64,
    /// For how long deletions are remembered at least, milliseconds.
    pub tombstone_grace: u64,
}

impl NodeLimits {
    /// Those that a peer says it has.
    #[must_use]
    pub fn of(condition: &Condition) -> NodeLimits {
        let Condition { value_bytes, key_bytes, frame_bytes, tombstone_grace, .. } = *condition;
        NodeLimits { value_bytes, key_bytes, frame_bytes, tombstone_grace }
    }
}

/// What does not fit together with one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// The wall clocks are apart.
    pub clocks: Option<String>,
    /// The configurations have other bounds.
    pub bounds: Option<String>,
}

impl Differences {
    /// Between this node, which has the bounds `own`, and a peer that has `theirs` and whose clock is off so far.
    #[must_use]
    pub fn between(
        own: NodeLimits,
        peer: NodeId,
        theirs: NodeLimits,
        clock: Option<ClockOffset>,
    ) -> Differences {
        let apart = |clock: &ClockOffset| clock.millis.unsigned_abs() > CLOCKS_APART + clock.within;
        let clocks = clock.filter(apart).map(|ClockOffset { millis, .. }| {
            let word = if millis < 0 { "behind" } else { "ahead of" };
            let span = span(millis.unsigned_abs() / 1_000);
            format!(
                "the clock of node {peer} is {span} {word} this node's: keys expire at another time there; set the clocks"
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
        let bounds = (!apart.is_empty()).then(|| {
            let apart = apart.join(", ");
            format!(
                "node {peer} has other limits: {apart}; what clients may write depends on the node they ask until both \
                 cluster.toml say the same"
            )
        });
        Differences { clocks, bounds }
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        [&self.clocks, &self.bounds].into_iter().flatten().map(String::as_str)
    }
}

/// As a person says it, in the two largest units.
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
        let found = Differences::between(OWN, NodeId(5558), theirs, clock);
        found.iter().map(str::to_owned).collect()
    }

    #[test]
    fn what_is_the_same_or_cannot_be_told_apart_is_not_mentioned() {
        assert!(with(None, OWN).is_empty());
        assert!(with(Some((1_000, 0)), OWN).is_empty());
        assert!(with(Some((-1_090, 100)), OWN).is_empty(), "the measure is not that sharp");
    }

    #[test]
    fn a_person_reads_which_way_and_how_far() {
        assert_eq!(
            with(Some((-7_260_000, 3)), OWN),
            [
                "the clock of node 5558 is 2 h 1 min behind this node's: keys expire at another time there; set the clocks"
            ]
        );
        assert!(with(Some((1_500, 3)), OWN)[0].contains("is 1 s ahead of this node's"));
        let theirs = NodeLimits { value_bytes: 1, tombstone_grace: 90_000, ..OWN };
        assert_eq!(
            with(None, theirs),
            [
                "node 5558 has other limits: value_bytes 1 there and 8 here, tombstone_grace 1 min 30 s there and 1 h \
              here; what clients may write depends on the node they ask until both cluster.toml say the same"
            ]
        );
    }
}
