//! CASPaxos acceptor: decides which ballots a node promises and which records it stores.
//!
//! The *effective promise* of a key is the largest of its [remembered promise](super::promises),
//! the floor, the floor of its [range](crate::ring::map::Range::floor), the ballot of the stored
//! record and, if there is no record, the absent floor. The
//! *absent floor* is the largest round of a tombstone that was collected here. An older accept
//! could bring a deleted value back.
//!
//! A *learner* is a node that has lost acknowledged data. It stores accepts above its floor, but
//! does not vote until it has caught up. Its floor is the largest ceiling of its peers, which
//! covers every promise that it has forgotten.
//!
//! While the disk is [nearly full](crate::node::headroom), the acceptor neither stores nor votes
//! for a record that needs more space.
//!
//! The caller passes in the key's stored record, and executes the effects in order.

use super::promises::PromiseTable;
use crate::{
    effect::{Effect, Effects, Write},
    message::{
        Accept, AcceptIf, Accepted, Collect, Differs, Message, NoVote, Prepare, Promise, Query,
        Reason, Refused, Round, State, StoredRecord, callers,
    },
    node::headroom::Headroom,
    record::{Key, Record, ballot::Ballot, stamp_of},
    ring::NodeId,
    time::WallMillis,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum VoterState {
    /// The node stores nothing until its peers confirm whether it is new or has lost data.
    Unconfirmed,
    /// The node stores records, but does not vote.
    Learner,
    Voter,
}

/// The acceptor's persistent state, apart from the records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AcceptorState {
    /// An upper bound on the Paxos rounds that this node has promised or used.
    pub ceiling: u64,
    /// The largest ballot round among the tombstones that were garbage-collected here.
    pub absent_floor: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Acceptor {
    me: NodeId,
    voter_state: VoterState,
    promises: PromiseTable,
    absent_floor: u64,
    range_floor: u64,
    headroom: Headroom,
}

impl Acceptor {
    #[must_use]
    pub fn new(me: NodeId, state: AcceptorState, voter_state: VoterState) -> Acceptor {
        Acceptor {
            me,
            voter_state,
            promises: PromiseTable::new(state.ceiling),
            absent_floor: state.absent_floor,
            range_floor: 0,
            headroom: Headroom::default(),
        }
    }

    /// Sets the floor of the range to which the next requests belong.
    pub fn set_range_floor(&mut self, round: u64) {
        self.range_floor = round;
    }

    pub fn set_headroom(&mut self, headroom: Headroom) {
        self.headroom = headroom;
    }

    #[must_use]
    pub fn voter_state(&self) -> VoterState {
        self.voter_state
    }

    /// The upper bound on the rounds promised or used. It is durable once the effects returned so
    /// far have been executed.
    #[must_use]
    pub fn ceiling(&self) -> u64 {
        self.promises.ceiling()
    }

    #[must_use]
    pub fn absent_floor(&self) -> u64 {
        self.absent_floor
    }

    /// Stops voting after a data loss, and refuses every round up to `peers_ceiling`. That must
    /// bound the rounds of **all** peers, so that this node honors every promise it has forgotten.
    pub fn learn(&mut self, peers_ceiling: u64, out: &mut Effects) {
        self.voter_state = VoterState::Learner;
        self.promises.raise_floor(peers_ceiling, out);
    }

    /// Becomes a voter. The node must be new to all peers, or have caught up with the other
    /// replicas of each of its ranges.
    pub fn vote(&mut self) {
        self.voter_state = VoterState::Voter;
    }

    /// Allocates a ballot with a round above `above` for the local coordinator, and promises it.
    pub fn begin(&mut self, key: &Key, above: u64, stored: Option<&Record>, out: &mut Effects) {
        if self.voter_state != VoterState::Voter {
            return self.no_vote(self.me, key, Round::Begin, out);
        }
        let round = self.promises.next_round(above.max(self.promised(key, stored).round));
        self.promise(self.me, key, Ballot { round, node: self.me }, stored, out);
    }

    pub fn prepare(
        &mut self,
        from: NodeId,
        request: &Prepare,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        let Prepare { key, ballot } = request;
        if self.voter_state != VoterState::Voter {
            return self.no_vote(from, key, Round::Ballot(*ballot), out);
        }
        let promised = self.promised(key, stored);
        let repeated = promised == *ballot && self.promises.get(key) == Some(*ballot);
        if *ballot > promised || repeated {
            self.promise(from, key, *ballot, stored, out);
        } else {
            Self::refuse(from, key, *ballot, promised, out);
        }
    }

    pub fn accept(
        &mut self,
        from: NodeId,
        request: Accept,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        let Accept { key, record } = request;
        let stamp = record.stamp;
        if self.voter_state == VoterState::Unconfirmed {
            return self.no_vote(from, &key, Round::Ballot(stamp.ballot), out);
        }
        let promised = self.promised(&key, stored);
        if stamp.ballot < promised {
            return Self::refuse(from, &key, stamp.ballot, promised, out);
        }
        // If a later version of this ballot is stored, it includes this one: vote without a write.
        if stored.is_none_or(|stored| stored.stamp < stamp) {
            if !self.headroom.admits(&record, stored) {
                let (round, reason) = (Round::Ballot(stamp.ballot), Reason::Overloaded);
                let message = NoVote { key, round, reason }.into();
                return out.push(Effect::Send { to: from, message });
            }
            self.promises.release(&key, stamp.ballot);
            out.push(Effect::Persist(Write::Put(key.clone(), record)));
        }
        if self.voter_state == VoterState::Learner {
            return self.no_vote(from, &key, Round::Ballot(stamp.ballot), out);
        }
        out.push(Effect::Send { to: from, message: Accepted { key, stamp }.into() });
    }

    /// Promises and accepts in one step, if this replica holds the base record.
    /// `steady` is the steady clock, read after all earlier calls of [`Acceptor::collect`].
    pub fn accept_if(
        &mut self,
        (from, steady): (NodeId, WallMillis),
        request: AcceptIf,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        let AcceptIf { key, base, record, expires } = request;
        let ballot = record.stamp.ballot;
        if self.voter_state != VoterState::Voter {
            return self.no_vote(from, &key, Round::Ballot(ballot), out);
        }
        let promised = self.promised(&key, stored);
        let is_repeated = stored == Some(&record);
        if is_repeated || (ballot > promised && stamp_of(stored) == base && steady <= expires) {
            self.promises.raise_ceiling(ballot.round, out);
            self.accept(from, Accept { key, record }, stored, out);
        } else if ballot < promised {
            Self::refuse(from, &key, ballot, promised, out);
        } else {
            out.push(Effect::Send { to: from, message: Differs { key, ballot }.into() });
        }
    }

    pub fn query(&self, from: NodeId, request: &Query, stored: Option<&Record>, out: &mut Effects) {
        if self.voter_state != VoterState::Voter {
            return self.no_vote(from, &request.key, Round::Query(request.rpc), out);
        }
        let message = Self::answer_to(request, stored).into();
        out.push(Effect::Send { to: from, message });
    }

    /// Builds a voter's response to a query. The record is already durable, so no fsync is needed.
    #[must_use]
    pub fn answer_to(request: &Query, stored: Option<&Record>) -> State {
        let is_for_router = request.rpc.caller == callers::ROUTER;
        let is_stamp_only = is_for_router && request.cached == Some(Query::STAMP_ONLY);
        let stored = match stored {
            None => StoredRecord::Nothing,
            Some(record) if is_stamp_only || request.cached == Some(record.stamp) => {
                StoredRecord::Same(record.stamp)
            }
            // A router never builds on a record, so it needs no deduplication table.
            Some(record) if is_for_router => StoredRecord::Record(record.contents_only()),
            Some(record) => StoredRecord::Record(record.without_new_pages()),
        };
        State { key: request.key.clone(), rpc: request.rpc, stored }
    }

    /// Stores a record that [catch-up](super::catchup) has **proved to be chosen**, regardless of
    /// promises. Every later ballot builds on a chosen record, so this breaks no promise.
    pub fn install(
        &mut self,
        key: Key,
        record: Record,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        if stored.is_some() || !self.may_be_collected(&record) {
            self.transfer(key, record, stored, out);
        }
    }

    /// Like [`Acceptor::install`], for a range that moves. It stores every tombstone, because the
    /// absent floor may come from the node's other ranges.
    pub fn transfer(
        &mut self,
        key: Key,
        record: Record,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        if self.voter_state != VoterState::Unconfirmed
            && stored.is_none_or(|stored| stored.stamp < record.stamp)
        {
            self.promises.release(&key, record.stamp.ballot);
            out.push(Effect::Persist(Write::Put(key, record)));
        }
    }

    /// Removes a tombstone that all replicas hold. From then on, keys without a record refuse every
    /// round up to the tombstone's, so that a delayed accept cannot bring the value back.
    pub fn collect(&mut self, request: &Collect, stored: Option<&Record>, out: &mut Effects) {
        let Some(record) = stored.filter(|record| record.stamp == request.stamp) else { return };
        if record.datum.deleted_at().is_none() {
            return;
        }
        if record.stamp.ballot.round > self.absent_floor {
            self.absent_floor = record.stamp.ballot.round;
            out.push(Effect::Persist(Write::AbsentFloor(self.absent_floor)));
        }
        out.push(Effect::Persist(Write::Remove(request.key.clone())));
    }

    /// The key's effective promise: the ballot below which this replica refuses the key.
    #[must_use]
    pub fn promised(&self, key: &Key, stored: Option<&Record>) -> Ballot {
        let remembered = self.promises.get(key).unwrap_or(Ballot::ZERO);
        let implied = match stored {
            Some(record) => record.stamp.ballot,
            None => Ballot::last_of(self.absent_floor),
        };
        remembered.max(implied).max(self.promises.floor()).max(Ballot::last_of(self.range_floor))
    }

    /// Whether `record` is a tombstone that may already have been collected here. Storing it again
    /// would only cause another collection.
    fn may_be_collected(&self, record: &Record) -> bool {
        record.datum.deleted_at().is_some() && record.stamp.ballot.round <= self.absent_floor
    }

    fn promise(
        &mut self,
        to: NodeId,
        key: &Key,
        ballot: Ballot,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        if !self.promises.insert(key, ballot, out) {
            return Self::refuse(to, key, ballot, self.promises.floor(), out);
        }
        let message = Promise { key: key.clone(), ballot, record: stored.cloned() }.into();
        out.push(Effect::Send { to, message });
    }

    fn refuse(to: NodeId, key: &Key, ballot: Ballot, promised: Ballot, out: &mut Effects) {
        let message = Message::from(Refused { key: key.clone(), ballot, promised });
        out.push(Effect::Send { to, message });
    }

    fn no_vote(&self, to: NodeId, key: &Key, round: Round, out: &mut Effects) {
        let message = NoVote { key: key.clone(), round, reason: Reason::Learning }.into();
        out.push(Effect::Send { to, message });
    }
}
