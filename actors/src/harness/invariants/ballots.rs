//! Invariant: a ballot is used only by its own node and for one key, also across restarts
//! (CASPaxos, §2.2).
//!
//! Exception: a node that lost its disk knows only its peers' ceilings (their durable upper bounds
//! on promised rounds), so it may reuse a ballot whose prepare reached no peer. Nothing was
//! proposed with such a ballot, because a quorum of promises includes a peer, and that peer first
//! made its ceiling durable.

use simpledynamo_protocol::{
    message::Message,
    record::{Key, ballot::Ballot},
    ring::NodeId,
};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Ballots(BTreeMap<Ballot, BallotUse>);

struct BallotUse {
    key: Key,
    proposed: bool,
}

impl Ballots {
    pub(super) fn check(&mut self, from: NodeId, message: &Message) -> Result<(), &'static str> {
        let (key, ballot, proposed) = match message {
            Message::Prepare(request) => (&request.key, request.ballot, false),
            Message::Accept(request) => (&request.key, request.record.stamp.ballot, true),
            _ => return Ok(()),
        };
        if ballot.node != from {
            return Err("a ballot is used by its own node only");
        }
        let used = self.0.entry(ballot).or_insert_with(|| BallotUse { key: key.clone(), proposed });
        used.proposed |= proposed;
        if used.key == *key { Ok(()) } else { Err("a ballot is used for one key only") }
    }

    pub(super) fn wiped(&mut self, node: NodeId) {
        self.0.retain(|ballot, used| ballot.node != node || used.proposed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::{
        message::{Accept, Prepare},
        record::{Datum, Record, ballot::Stamp},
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

    #[test]
    fn a_ballot_with_a_proposal_stays_used_after_a_disk_loss() {
        let mut ballots = Ballots::default();
        assert!(ballots.check(NODE, &prepare("a")).is_ok());
        assert!(ballots.check(NODE, &prepare("b")).is_err());
        ballots.wiped(NodeId(5554));
        assert!(ballots.check(NODE, &prepare("b")).is_err(), "another node lost its disk");
        ballots.wiped(NODE);
        assert!(ballots.check(NODE, &prepare("b")).is_ok(), "the first prepare reached no peer");
        assert!(ballots.check(NODE, &accept("b")).is_ok());
        ballots.wiped(NODE);
        assert!(ballots.check(NODE, &prepare("a")).is_err());
    }
}
