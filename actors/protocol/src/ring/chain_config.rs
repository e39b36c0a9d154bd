//! Chain configuration: a chain's epoch and members, and each replica's durable state in it.
//!
//! The configuration is stored in a quorum register as text (`3 5558@1 5560@3`), and changed by
//! compare-and-set. An empty register means epoch 1, whose chain is the range's preference list.
//!
//! Each member is listed with the epoch in which it joined. So a node that was removed and re-added
//! while it was paused does not mistake the new membership for its old one.

use super::NodeId;
use serde::{Deserialize, Serialize};
use simpledynamo_data::value::Value;
use std::fmt;

/// A special value of [`MemberState::in_sync_since`]: the node has lost data, but an operator
/// allows the chain to restart from it if all members answer and none is in sync.
pub const LOSS_ACCEPTED: u64 = u64::MAX - 1;
/// Like [`LOSS_ACCEPTED`], but the restart does not wait for silent members.
pub const LOSS_FORCED: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    /// The epoch since which the node has been a member without interruption.
    pub since: u64,
}

/// The chain of one epoch. Displays as `e3 5558 5560`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Config {
    /// Starts at 1, and grows with each reconfiguration. 0 means that no chain is known.
    pub epoch: u64,
    /// Head first, tail last.
    pub members: Vec<Member>,
}

impl Config {
    #[must_use]
    pub fn first(replicas: &[NodeId]) -> Config {
        let members = replicas.iter().map(|node| Member { node: *node, since: 1 }).collect();
        Config { epoch: 1, members }
    }

    /// The next epoch's chain, with only the members that `keep` selects.
    #[must_use]
    pub fn keeping(&self, keep: impl Fn(NodeId) -> bool) -> Config {
        let members = self.members.iter().filter(|member| keep(member.node)).copied().collect();
        Config { epoch: self.epoch + 1, members }
    }

    /// The next epoch's chain, with `node` as the new tail.
    #[must_use]
    pub fn joined_by(&self, node: NodeId) -> Config {
        let mut next = self.keeping(|member| member != node);
        next.members.push(Member { node, since: next.epoch });
        next
    }

    /// The chain of a later epoch, at least `epoch_min`, with `node` as its only member.
    #[must_use]
    pub fn restarted_from(&self, node: NodeId, epoch_min: u64) -> Config {
        let epoch = epoch_min.max(self.epoch + 1);
        Config { epoch, members: vec![Member { node, since: epoch }] }
    }

    #[must_use]
    pub fn head(&self) -> Option<NodeId> {
        self.members.first().map(|member| member.node)
    }

    #[must_use]
    pub fn tail(&self) -> Option<NodeId> {
        self.members.last().map(|member| member.node)
    }

    /// The epoch in which `node` joined, or `None` if it is not a member.
    #[must_use]
    pub fn since(&self, node: NodeId) -> Option<u64> {
        self.members.iter().find(|member| member.node == node).map(|member| member.since)
    }

    #[must_use]
    pub fn before(&self, node: NodeId) -> Option<NodeId> {
        let at = self.members.iter().position(|member| member.node == node)?;
        self.members.get(at.checked_sub(1)?).map(|member| member.node)
    }

    #[must_use]
    pub fn after(&self, node: NodeId) -> Option<NodeId> {
        let at = self.members.iter().position(|member| member.node == node)?;
        self.members.get(at + 1).map(|member| member.node)
    }

    /// Encodes the configuration as the text that the register stores.
    #[must_use]
    pub fn to_value(&self) -> Value {
        let mut text = self.epoch.to_string();
        for Member { node, since } in &self.members {
            text.push_str(&format!(" {node}@{since}"));
        }
        Value::from(text.as_str())
    }

    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Config> {
        let mut words = std::str::from_utf8(value).ok()?.split(' ');
        let epoch = words.next()?.parse().ok()?;
        let members = words.map(|word| {
            let (node, since) = word.split_once('@')?;
            Some(Member { node: node.parse().ok()?, since: since.parse().ok()? })
        });
        Some(Config { epoch, members: members.collect::<Option<_>>()? })
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "e{}", self.epoch)?;
        self.members.iter().try_for_each(|member| write!(f, " {}", member.node))
    }
}

/// A replica's durable state in the chain of one range.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MemberState {
    /// The newest configuration known. The replica serves no older one.
    pub config: Config,
    /// The [epoch in which the node joined](Member::since) the chain, once it has copied every
    /// committed write. If it leaves and rejoins, the epochs differ and it is no longer in sync.
    /// Special values: 0 for not in sync, [`LOSS_ACCEPTED`] and [`LOSS_FORCED`].
    pub in_sync_since: u64,
    /// Whether every row is committed or was received in the current membership. A former member
    /// may still hold uncommitted writes that the chain has dropped.
    pub clean: bool,
}

impl MemberState {
    /// The state of a replica in a new cluster.
    #[must_use]
    pub fn first(replicas: &[NodeId]) -> MemberState {
        MemberState { config: Config::first(replicas), in_sync_since: 1, clean: true }
    }

    /// The state of a replica that has lost an unknown amount of data.
    #[must_use]
    pub fn lost() -> MemberState {
        MemberState { config: Config::default(), in_sync_since: 0, clean: false }
    }

    /// The state of a replica that lost data, once an operator lets the chain restart from it.
    #[must_use]
    pub fn loss_accepted(is_forced: bool) -> MemberState {
        let in_sync_since = if is_forced { LOSS_FORCED } else { LOSS_ACCEPTED };
        MemberState { in_sync_since, ..MemberState::lost() }
    }

    #[must_use]
    pub fn is_loss_accepted(&self) -> bool {
        self.in_sync_since >= LOSS_ACCEPTED
    }

    /// Whether `me` holds every committed write, and so may act as head or tail.
    #[must_use]
    pub fn is_in_sync(&self, me: NodeId) -> bool {
        self.in_sync_since > 0 && self.config.since(me) == Some(self.in_sync_since)
    }

    /// The state after adopting a newer configuration.
    #[must_use]
    pub(crate) fn moved_to(&self, config: Config, me: NodeId) -> MemberState {
        if self.is_loss_accepted() {
            return self.moved_after_loss(config, me);
        }
        let stays = config.since(me).is_some() && config.since(me) == self.config.since(me);
        if stays {
            return MemberState { config, ..self.clone() };
        }
        MemberState {
            config,
            in_sync_since: 0,
            clean: self.clean && self.config.since(me).is_none(),
        }
    }

    /// Adopts a configuration after an operator has accepted this node's data loss. If the node
    /// restarts the chain alone, its data becomes authoritative. If the chain continues without it,
    /// the operator's permission (`LOSS_ACCEPTED`) lapses.
    fn moved_after_loss(&self, config: Config, me: NodeId) -> MemberState {
        let since = config.since(me);
        let alone = config.members.len() == 1 && since == Some(config.epoch);
        let (in_sync_since, clean) = match () {
            () if alone => (config.epoch, true),
            () if since.is_some() || self.config.epoch == 0 => (self.in_sync_since, self.clean),
            () => (0, false),
        };
        MemberState { config, in_sync_since, clean }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(5554), NodeId(5558), NodeId(5560)];

    #[test]
    fn a_configuration_round_trips_through_text() {
        let config = Config::first(&NODES).keeping(|node| node != NODES[0]).joined_by(NODES[0]);
        assert_eq!(&*config.to_value(), b"3 5558@1 5560@1 5554@3");
        assert_eq!(Config::parse(&config.to_value()), Some(config));
        for wrong in ["", "x", "1 5554", "1 5554@", "1  5554@1", "-1 5554@1"] {
            assert_eq!(Config::parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn a_node_with_accepted_loss_is_in_sync_only_if_it_restarts_the_chain() {
        let me = NODES[1];
        let accepted = MemberState::loss_accepted(false).moved_to(Config::first(&NODES), me);
        assert!(accepted.is_loss_accepted() && !accepted.is_in_sync(me));
        let alone = accepted.moved_to(accepted.config.restarted_from(me, 0), me);
        assert!(alone.is_in_sync(me) && alone.clean);
        let other = accepted.moved_to(accepted.config.restarted_from(NODES[0], 0), me);
        assert!(!other.is_loss_accepted() && !other.is_in_sync(me) && !other.clean);
        assert!(!other.moved_to(other.config.joined_by(me), me).is_in_sync(me));
    }

    #[test]
    fn a_removed_member_is_out_of_sync_even_if_it_missed_its_removal() {
        let me = NODES[0];
        let state = MemberState::first(&NODES);
        assert!(state.is_in_sync(me));
        let without = state.config.keeping(|node| node != NODES[1]);
        assert!(state.moved_to(without, me).is_in_sync(me));
        let removed = state.config.keeping(|node| node != me);
        let back = removed.joined_by(me);
        let missed_removal = state.moved_to(back.clone(), me);
        assert!(!missed_removal.is_in_sync(me) && !missed_removal.clean);
        let saw_removal =
            MemberState { clean: true, ..state.moved_to(removed, me) }.moved_to(back, me);
        assert!(!saw_removal.is_in_sync(me) && saw_removal.clean);
    }
}
