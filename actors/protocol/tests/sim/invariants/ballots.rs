//! Unique ballots: no ballot is issued twice, even across restarts, and only its own node proposes
//! under it (CASPaxos; Rystsov, 2018, §2.2).

use super::{Fact, Violation, violation};
use simpledynamo_protocol::record::ballot::Ballot;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Ballots {
    begun: BTreeSet<Ballot>,
    /// Ballots that another node has promised or accepted. A wiped node may reuse the rest, because
    /// no trace of them remains.
    shared: BTreeSet<Ballot>,
}

impl Ballots {
    pub fn check(&mut self, fact: &Fact) -> Result<(), Violation> {
        match fact {
            Fact::Began { ballot } => {
                if !self.begun.insert(*ballot) {
                    return violation("ballots", format!("{ballot} was issued before"));
                }
            }
            Fact::Proposed { by, key, record } => {
                let ballot = record.stamp.ballot;
                if ballot.node != *by || !self.begun.contains(&ballot) {
                    return violation(
                        "ballots",
                        format!("{by} proposes {key} {record} without its ballot"),
                    );
                }
            }
            Fact::Promised { by, ballot, .. } if ballot.node != *by => {
                self.shared.insert(*ballot);
            }
            Fact::Wiped { at } => {
                let shared = &self.shared;
                self.begun.retain(|ballot| ballot.node != *at || shared.contains(ballot));
            }
            Fact::Submitted { .. }
            | Fact::Welcomed { .. }
            | Fact::Stored { .. }
            | Fact::Committed { .. }
            | Fact::Configured { .. }
            | Fact::Accepted { .. }
            | Fact::Installed { .. }
            | Fact::Promised { .. }
            | Fact::PromiseInForce { .. } => {}
        }
        Ok(())
    }
}
