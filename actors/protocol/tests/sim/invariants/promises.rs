//! Promises are kept: the promise in force never falls below a ballot that the replica has promised
//! or accepted, even after a crash or the loss of its store (Paxos, P1a).

use super::{Fact, Violation, violation};
use simpledynamo_protocol::{
    record::{Key, ballot::Ballot},
    ring::NodeId,
};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Promises {
    promised: BTreeMap<(NodeId, Key), Ballot>,
    /// The promises sent to other nodes. Only these must survive the loss of the store.
    promised_to_peers: BTreeMap<(NodeId, Key), Ballot>,
}

impl Promises {
    pub fn check(&mut self, fact: &Fact) -> Result<(), Violation> {
        match fact {
            Fact::Promised { by, to, key, ballot } => {
                let raise = |promised: &mut BTreeMap<(NodeId, Key), Ballot>| {
                    let promised = promised.entry((*by, key.clone())).or_default();
                    *promised = (*promised).max(*ballot);
                };
                raise(&mut self.promised);
                if by != to {
                    raise(&mut self.promised_to_peers);
                }
            }
            Fact::PromiseInForce { at, key, promise } => {
                let promised = self.promised.get(&(*at, key.clone())).copied().unwrap_or_default();
                if *promise < promised {
                    return violation(
                        "promises",
                        format!("{at} {key}: promised {promised}, now {promise}"),
                    );
                }
            }
            Fact::Wiped { at } => {
                self.promised.retain(|(by, _), _| by != at);
                let others = self.promised_to_peers.iter().filter(|((by, _), _)| by == at);
                self.promised.extend(others.map(|(key, ballot)| (key.clone(), *ballot)));
            }
            Fact::Submitted { .. }
            | Fact::Welcomed { .. }
            | Fact::Stored { .. }
            | Fact::Committed { .. }
            | Fact::Configured { .. }
            | Fact::Began { .. }
            | Fact::Proposed { .. }
            | Fact::Accepted { .. }
            | Fact::Installed { .. } => {}
        }
        Ok(())
    }
}
