//! Invariant: a ballot is used only by its own node and for one key, also across restarts
//! (CASPaxos, §2.2).
//!
//! A ballot also belongs to one set of quorums. Its messages have one stamp, and it proposes only
//! after a quorum of that map has promised. It exceeds every ballot that has proposed under a list of
//! replicas whose quorums need not intersect its own.
//!
//! A conditional accept counts as a prepare, and its first stored copy as a promise and a proposal.
//!
//! Exception: a node that lost its disk knows only its peers' ceilings (their durable upper bounds
//! on promised rounds), so it may reuse a ballot whose prepare reached no peer. Nothing was
//! proposed with such a ballot, because a quorum of promises includes a peer, and that peer first
//! made its ceiling durable.

use super::maps::AdoptedMaps;
use simpledynamo_protocol::{
    message::Message,
    record::{Key, ballot::Ballot},
    ring::NodeId,
};
use std::collections::{BTreeMap, BTreeSet};

const ONE_KEY: &str = "a ballot is used for one key only";

#[derive(Default)]
pub(super) struct Ballots {
    uses: BTreeMap<Ballot, BallotUse>,
    /// For each key and stamp, the highest ballot that has proposed.
    highest: BTreeMap<Key, BTreeMap<u64, Ballot>>,
}

struct BallotUse {
    key: Key,
    proposed: bool,
    epoch: u64,
    /// The owner, whose own promise is not visible, and the peers that have sent theirs.
    promised: BTreeSet<NodeId>,
}

impl Ballots {
    pub(super) fn check(
        &mut self,
        from: NodeId,
        (message, epoch): (&Message, u64),
        maps: &AdoptedMaps,
    ) -> Result<(), &'static str> {
        let (key, ballot) = match message {
            Message::Prepare(request) => (&request.key, request.ballot),
            Message::Accept(request) => (&request.key, request.record.stamp.ballot),
            Message::AcceptIf(request) => (&request.key, request.record.stamp.ballot),
            Message::Promise(promise) => return self.promised(from, &promise.key, promise.ballot),
            Message::Accepted(vote) => {
                return self.stored(from, &vote.key, vote.stamp.ballot, maps);
            }
            _ => return Ok(()),
        };
        if ballot.node != from {
            return Err("a ballot is used by its own node only");
        }
        let used = self.uses.entry(ballot).or_insert_with(|| BallotUse {
            key: key.clone(),
            proposed: false,
            epoch,
            promised: BTreeSet::from([from]),
        });
        if used.key != *key {
            return Err(ONE_KEY);
        }
        if used.epoch != epoch {
            return Err("a ballot is used under one set of quorums only");
        }
        if let Message::Accept(_) = message { self.propose(ballot, maps) } else { Ok(()) }
    }

    /// Checks a record of `ballot` that `at` has stored.
    pub(super) fn stored(
        &mut self,
        at: NodeId,
        key: &Key,
        ballot: Ballot,
        maps: &AdoptedMaps,
    ) -> Result<(), &'static str> {
        self.promised(at, key, ballot)?;
        self.propose(ballot, maps)
    }

    fn promised(&mut self, by: NodeId, key: &Key, ballot: Ballot) -> Result<(), &'static str> {
        let Some(used) = self.uses.get_mut(&ballot) else { return Ok(()) };
        used.promised.insert(by);
        if used.key == *key { Ok(()) } else { Err(ONE_KEY) }
    }

    /// Checks a ballot's first proposal.
    fn propose(&mut self, ballot: Ballot, maps: &AdoptedMaps) -> Result<(), &'static str> {
        let Some(used) = self.uses.get_mut(&ballot).filter(|used| !used.proposed) else {
            return Ok(());
        };
        used.proposed = true;
        let (key, epoch) = (&used.key, used.epoch);
        let range = maps.range(key, epoch);
        if !range.majority().is_met_by(used.promised.iter().copied()) {
            return Err("a ballot proposes only after a quorum has promised");
        }
        let highest = self.highest.entry(key.clone()).or_default();
        let is_same = |list: &[NodeId]| {
            list.len() == range.replicas.len() && list.iter().all(|it| range.replicas.contains(it))
        };
        let is_overtaken = highest.range(..epoch).any(|(earlier, other)| {
            let earlier = maps.range(key, *earlier);
            *other > ballot && !is_same(&earlier.replicas) && !is_same(earlier.joint())
        });
        let entry = highest.entry(epoch).or_default();
        *entry = ballot.max(*entry);
        if is_overtaken {
            Err("a ballot exceeds those of a range's former replicas")
        } else {
            Ok(())
        }
    }

    /// The stamp of a ballot, unless no peer was sent one of its messages.
    pub(super) fn epoch(&self, ballot: Ballot) -> Option<u64> {
        self.uses.get(&ballot).map(|used| used.epoch)
    }

    /// Removes and returns the ballots that the node may use again.
    pub(super) fn wiped(&mut self, node: NodeId) -> BTreeSet<Ballot> {
        let unused =
            self.uses.iter().filter(|(ballot, used)| ballot.node == node && !used.proposed);
        let unused = BTreeSet::from_iter(unused.map(|(ballot, _)| *ballot));
        self.uses.retain(|ballot, _| !unused.contains(ballot));
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::{
        message::{Accept, Prepare, Promise},
        record::{Datum, Record, ballot::Stamp},
        ring::Ring,
    };

    const NODE: NodeId = NodeId(5558);
    const BALLOT: Ballot = Ballot { round: 7, node: NODE };

    fn prepare(key: &str) -> Message {
        Prepare { key: Key::from(key), ballot: BALLOT }.into()
    }

    fn accept(key: &str) -> Message {
        let stamp = Stamp { ballot: BALLOT, version: 1 };
        let record = Record {
            stamp,
            datum: Datum::Tombstone { at: 1 },
            dedup: Default::default(),
            pages: None,
        };
        Accept { key: Key::from(key), record }.into()
    }

    fn check(ballots: &mut Ballots, message: &Message) -> Result<(), &'static str> {
        let (peer, key) = (NodeId(5554), message.key().unwrap().clone());
        let maps = AdoptedMaps::new(Ring::new([NODE, peer], 3));
        let promise = Promise { key, ballot: BALLOT, record: None }.into();
        ballots.check(NODE, (message, 0), &maps)?;
        ballots.check(peer, (&promise, 0), &maps)
    }

    #[test]
    fn a_ballot_with_a_proposal_stays_used_after_a_disk_loss() {
        let mut ballots = Ballots::default();
        assert!(check(&mut ballots, &prepare("a")).is_ok());
        assert!(check(&mut ballots, &prepare("b")).is_err());
        ballots.wiped(NodeId(5554));
        assert!(check(&mut ballots, &prepare("b")).is_err(), "another node lost its disk");
        ballots.wiped(NODE);
        assert!(check(&mut ballots, &prepare("b")).is_ok(), "the first prepare reached no peer");
        assert!(check(&mut ballots, &accept("b")).is_ok());
        ballots.wiped(NODE);
        assert!(check(&mut ballots, &prepare("a")).is_err());
    }
}
