//! Link faults and partitions.

use super::{
    Faults, Id, Partition,
    events::PayloadFilter,
    message_faults::{LinkAction, LinkRule, message_name, micros_of},
    world::World,
};
use simpledynamo_protocol::{message::Message, ring::NodeId};
use std::{any::type_name, ops::Range, time::Duration};

/// Injects faults into one direction of a link. See [`World::link`].
pub struct LinkFaults<'a> {
    pub(super) world: &'a mut World,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) tag: Option<u16>,
    payload: Option<PayloadFilter>,
    is_optional: bool,
    /// In [`World::every_link`], the number of planned faults before that call.
    group: Option<usize>,
}

impl LinkFaults<'_> {
    /// Restricts the following faults to messages of type `K`. A program's own type selects the
    /// remote calls and the clients' requests that carry it. Outbox messages and timers have no
    /// frames of their own: use [`World::hold`] for them.
    ///
    /// # Panics
    /// If `K` is neither a message between nodes nor a message of the program.
    #[must_use]
    #[track_caller]
    pub fn only<K>(mut self) -> Self {
        let path = type_name::<K>();
        self.tag = Message::tag_of_type(path);
        self.payload = None;
        if self.tag.is_none() {
            self.payload = Some(PayloadFilter::new(self.world.program_types(), path));
        }
        self
    }

    /// Exempts the following faults from [strict mode](super::Sim::strict). Use it to block a path
    /// that the cluster may or may not take.
    #[must_use]
    pub fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }

    /// Drops the next `n` messages.
    #[track_caller]
    pub fn drop_first(self, n: u64) -> Self {
        self.rule(LinkAction::DropFirst(n))
    }

    /// Drops each message with probability `part`, from 0 to 1.
    #[track_caller]
    pub fn drop(self, part: f64) -> Self {
        self.rule(LinkAction::Drop(per_mille(part)))
    }

    /// Adds a delay to each message. Later messages on the connection wait behind it, as with TCP.
    #[track_caller]
    pub fn delay(self, range: Range<Duration>) -> Self {
        self.rule(LinkAction::Delay(micros_of(&range)))
    }

    /// Duplicates each message of the register protocol with probability `part`, from 0 to 1.
    #[track_caller]
    pub fn duplicate(self, part: f64) -> Self {
        self.rule(LinkAction::Duplicate(per_mille(part)))
    }

    /// Lets half of the register protocol's messages overtake earlier ones.
    #[track_caller]
    pub fn reorder(self) -> Self {
        self.rule(LinkAction::Reorder(500))
    }

    /// Limits the link to `bytes_per_second`, for messages of all types. A sender blocks while the
    /// connection's buffer is full.
    #[track_caller]
    pub fn bandwidth(self, bytes_per_second: u64) -> Self {
        self.rule(LinkAction::Bandwidth(bytes_per_second))
    }

    #[track_caller]
    fn rule(self, action: LinkAction) -> Self {
        let LinkFaults { from, to, tag, .. } = self;
        let payload = self.payload.clone();
        let name = tag.map_or(payload.as_ref().map_or("message", |it| it.path), message_name);
        let planned = &mut self.world.planned;
        let fired = match self.group {
            _ if self.is_optional || action == LinkAction::DropFirst(0) => None,
            None => Some(planned.add(|| format!("it applied to no {name} from {from} to {to}"))),
            Some(count) => match planned.added_since(count) {
                None => Some(planned.add(|| format!("it applied to no {name} on any link"))),
                shared => shared,
            },
        };
        self.world.wire.borrow_mut().rules.push(LinkRule {
            from,
            to,
            tag,
            payload,
            action,
            rule_id: 0,
            fired,
        });
        self
    }
}

fn per_mille(part: f64) -> u64 {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "clamped to 0 to 1000"
    )]
    let chance = (part.clamp(0.0, 1.0) * 1000.0).round() as u64;
    chance
}

impl World {
    /// Returns the fault injector of the link from `from` to `to`.
    pub fn link(&mut self, from: impl Id, to: impl Id) -> LinkFaults<'_> {
        let (from, to) = (self.checked_id(from), self.checked_id(to));
        LinkFaults {
            world: self,
            from,
            to,
            tag: None,
            payload: None,
            is_optional: false,
            group: None,
        }
    }

    /// Applies `fault` to both directions of every link. The fault must fire on at least one.
    pub fn every_link(&mut self, mut fault: impl FnMut(LinkFaults<'_>)) {
        let group = Some(self.planned.count());
        for from in self.ids() {
            for to in self.ids().into_iter().filter(|to| *to != from) {
                fault(LinkFaults {
                    world: self,
                    from,
                    to,
                    tag: None,
                    payload: None,
                    is_optional: false,
                    group,
                });
            }
        }
    }

    /// Sets the latency from `from` to `to`. The default is 0.1 to 1 ms.
    pub fn latency(&mut self, from: impl Id, to: impl Id, range: Range<Duration>) {
        let link = (self.checked_id(from), self.checked_id(to));
        self.wire.borrow_mut().delays.insert(link, micros_of(&range));
    }

    /// Separates `group` from the other nodes, in both directions unless [`Partition::one_way`]
    /// follows.
    pub fn partition<I: Id>(&mut self, group: &[I]) -> Partition<'_, World> {
        let group: Vec<_> = group.iter().map(|id| self.checked_id(*id)).collect();
        Faults::partition(self, &group)
    }
}

impl World {
    /// Restores all links and removes all link faults. Unacknowledged bytes are retransmitted.
    pub fn heal(&mut self) {
        let mut wire = self.wire.borrow_mut();
        let now = wire.now();
        wire.cut.clear();
        wire.rules.clear();
        wire.delays.clear();
        wire.release(|_, _| true);
        wire.log.event(now, || "all links are restored".to_owned());
    }
}
