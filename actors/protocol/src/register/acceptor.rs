//! The acceptor of CASPaxos: decides for one node which ballots to promise and which states to
//! store, for all keys.
//!
//! Promises are not durable. Instead the node keeps a durable *ceiling*: it promises and uses no
//! round above it. The ceiling is raised in steps of [`CEILING_STEP`], so it is rarely written.
//! After a restart the ceiling becomes the *floor*, and the node refuses every round up to it. So
//! it keeps whatever it may have promised before the crash.
//!
//! The promise in force for a key is the largest of the remembered promise, the ballot of the
//! stored record, the floor and, if nothing is stored, the absent floor. The absent floor is the
//! largest round of a tombstone that was removed here: below it an old accept could bring a deleted
//! value back.
//!
//! A **learner** has lost something that it acknowledged. It stores accepts above its floor, but
//! gives no votes until it has caught up. Its floor is the largest ceiling of its peers, so no
//! promise that it has forgotten is above it.
//!
//! While the disk is nearly full ([`crate::node::headroom`]), the acceptor does not store a record that
//! needs room, and gives no vote for it.
//!
//! The caller hands in the stored record and executes the effects in order. It lets no message out
//! before the writes are durable.

use super::promises::PromiseTable;
use crate::{
    effect::{Effect, Effects, Write},
    message::{
        Accept, Accepted, Collect, Held, Message, NoVote, Prepare, Promise, Query, Reason, Refused,
        Round, State,
    },
    node::headroom::Headroom,
    record::{Key, Record, ballot::Ballot},
    ring::NodeId,
};

pub use super::promises::{CEILING_STEP, PROMISES_MAX}; // TEMPORARY

/// What the acceptor may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum VoterState {
    /// Peers have not yet said whether this store is new or has lost something. Nothing is stored.
    Outside,
    /// Stores, and does not vote.
    Learner,
    /// Votes.
    Voter,
}

/// What the acceptor kept durably in its last life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durable {
    /// No round above it was promised or used.
    pub ceiling: u64,
    /// The largest round of a collected tombstone.
    pub absent_floor: u64,
}

/// One node's acceptor, for all keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Acceptor {
    me: NodeId,
    standing: VoterState,
    promises: PromiseTable,
    absent_floor: u64,
    headroom: Headroom,
}

impl Acceptor {
    /// The acceptor of `me` after a start.
    #[must_use]
    pub fn new(me: NodeId, durable: Durable, standing: VoterState) -> Acceptor {
        Acceptor {
            me,
            standing,
            promises: PromiseTable::new(durable.ceiling),
            absent_floor: durable.absent_floor,
            headroom: Headroom::default(),
        }
    }

    /// How much headroom the disk has from now on.
    pub fn set_headroom(&mut self, headroom: Headroom) {
        self.headroom = headroom;
    }

    /// What it may do.
    #[must_use]
    pub fn standing(&self) -> VoterState {
        self.standing
    }

    /// The ceiling. It is durable once the effects so far have been executed.
    #[must_use]
    pub fn ceiling(&self) -> u64 {
        self.promises.ceiling()
    }

    /// The largest round of a collected tombstone.
    #[must_use]
    pub fn absent_floor(&self) -> u64 {
        self.absent_floor
    }

    /// Becomes a learner. `peers_ceiling` is the largest ceiling of **all** peers, so that no
    /// promise that this node has forgotten is above the floor.
    pub fn learn(&mut self, peers_ceiling: u64, out: &mut Effects) {
        self.standing = VoterState::Learner;
        self.promises.raise_floor(peers_ceiling, out);
    }

    /// Votes from now on. The node is new to all peers, or has caught up with both others of each
    /// range.
    pub fn vote(&mut self) {
        self.standing = VoterState::Voter;
    }

    /// Gives the coordinator of the same node a new ballot above `above`, with this replica's
    /// promise of it.
    pub fn begin(&mut self, key: &Key, above: u64, stored: Option<&Record>, out: &mut Effects) {
        if self.standing != VoterState::Voter {
            return self.no_vote(self.me, key, Round::Begin, out);
        }
        let round = self.promises.next_round(above.max(self.promised(key, stored).round));
        self.promise(self.me, key, Ballot { round, node: self.me }, stored, out);
    }

    /// Phase one: promises the ballot, or refuses it.
    pub fn prepare(
        &mut self,
        from: NodeId,
        ask: &Prepare,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        let Prepare { key, ballot } = ask;
        if self.standing != VoterState::Voter {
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

    /// Phase two: stores the record and votes for it, or refuses it.
    pub fn accept(
        &mut self,
        from: NodeId,
        ask: Accept,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        let Accept { key, record } = ask;
        let stamp = record.stamp;
        if self.standing == VoterState::Outside {
            return self.no_vote(from, &key, Round::Ballot(stamp.ballot), out);
        }
        let promised = self.promised(&key, stored);
        if stamp.ballot < promised {
            return Self::refuse(from, &key, stamp.ballot, promised, out);
        }
        // The stored record contains a smaller version of the same owner.
        if stored.is_none_or(|stored| stored.stamp < stamp) {
            if !self.headroom.takes(&record, stored) {
                let (round, reason) = (Round::Ballot(stamp.ballot), Reason::Overloaded);
                let message = NoVote { key, round, reason }.into();
                return out.push(Effect::Send { to: from, message });
            }
            self.promises.release(&key, stamp.ballot);
            out.push(Effect::Persist(Write::Put(key.clone(), record)));
        }
        if self.standing == VoterState::Learner {
            return self.no_vote(from, &key, Round::Ballot(stamp.ballot), out);
        }
        out.push(Effect::Send { to: from, message: Accepted { key, stamp }.into() });
    }

    /// Answers what this replica holds durably.
    pub fn query(&self, from: NodeId, ask: &Query, stored: Option<&Record>, out: &mut Effects) {
        if self.standing != VoterState::Voter {
            return self.no_vote(from, &ask.key, Round::Query(ask.ask), out);
        }
        let message = Self::answer_to(ask, stored).into();
        out.push(Effect::Send { to: from, message });
    }

    /// A voter's answer to a query. It depends on the durable record only, so it need not wait
    /// behind the writes that are under way.
    #[must_use]
    pub fn answer_to(ask: &Query, stored: Option<&Record>) -> State {
        let held = match stored {
            None => Held::Nothing,
            Some(record) if ask.have == Some(record.stamp) => Held::Same(record.stamp),
            Some(record) => Held::Record(record.clone()),
        };
        State { key: ask.key.clone(), ask: ask.ask, held }
    }

    /// Stores a record that catch-up has **shown to be chosen** ([`super::catchup`]), whatever is
    /// promised. Every later ballot has already seen this record, so storing it breaks no promise.
    pub fn install(
        &mut self,
        key: Key,
        record: Record,
        stored: Option<&Record>,
        out: &mut Effects,
    ) {
        if self.standing == VoterState::Outside || (stored.is_none() && self.collected(&record)) {
            return;
        }
        if stored.is_none_or(|stored| stored.stamp < record.stamp) {
            self.promises.release(&key, record.stamp.ballot);
            out.push(Effect::Persist(Write::Put(key, record)));
        }
    }

    /// Removes a tombstone that all replicas were seen to hold. From then on, where nothing is
    /// stored, rounds up to that of the tombstone are refused.
    pub fn collect(&mut self, ask: &Collect, stored: Option<&Record>, out: &mut Effects) {
        let Some(record) = stored.filter(|record| record.stamp == ask.stamp) else { return };
        if record.datum.deleted_at().is_none() {
            return;
        }
        if record.stamp.ballot.round > self.absent_floor {
            self.absent_floor = record.stamp.ballot.round;
            out.push(Effect::Persist(Write::AbsentFloor(self.absent_floor)));
        }
        out.push(Effect::Persist(Write::Remove(ask.key.clone())));
    }

    /// The promise in force for a key.
    #[must_use]
    pub fn promised(&self, key: &Key, stored: Option<&Record>) -> Ballot {
        let remembered = self.promises.get(key).unwrap_or(Ballot::ZERO);
        let held = match stored {
            Some(record) => record.stamp.ballot,
            None => Ballot::last_of(self.absent_floor),
        };
        remembered.max(held).max(self.promises.floor())
    }

    /// Whether this is a tombstone that was, or may have been, removed here. If nothing is stored,
    /// storing it again would only lead to another removal.
    fn collected(&self, record: &Record) -> bool {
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

    fn refuse(to: NodeId, key: &Key, asked: Ballot, promised: Ballot, out: &mut Effects) {
        let message = Message::from(Refused { key: key.clone(), asked, promised });
        out.push(Effect::Send { to, message });
    }

    fn no_vote(&self, to: NodeId, key: &Key, round: Round, out: &mut Effects) {
        let message = NoVote { key: key.clone(), round, reason: Reason::Learning }.into();
        out.push(Effect::Send { to, message });
    }
}
