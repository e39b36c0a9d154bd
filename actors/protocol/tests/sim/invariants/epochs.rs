//! Unique epochs: each epoch of a range has one chain, and no node returns to an earlier epoch.
//! Only a compare-and-set on the configuration register changes a chain.

use super::{Fact, Violation, violation};
use simpledynamo_protocol::ring::{NodeId, RangeId, chain_config::Config};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Epochs {
    first_seen: BTreeMap<(RangeId, u64), Config>,
    latest: BTreeMap<(NodeId, RangeId), u64>,
}

impl Epochs {
    pub fn check(&mut self, fact: &Fact) -> Result<(), Violation> {
        match fact {
            Fact::Configured { at, range, config } if config.epoch > 0 => {
                let first = self.first_seen.entry((*range, config.epoch));
                let first = first.or_insert_with(|| config.clone());
                if first != config {
                    return violation("epochs", format!("range {}: {first} and {config}", range.0));
                }
                let latest = self.latest.entry((*at, *range)).or_default();
                if config.epoch < *latest {
                    let text = format!("{at} range {}: e{latest}, then {config}", range.0);
                    return violation("epochs", text);
                }
                *latest = config.epoch;
            }
            Fact::Wiped { at } => self.latest.retain(|(node, _), _| node != at),
            _ => {}
        }
        Ok(())
    }
}
