//! Invariant: each epoch of a range has exactly one chain configuration.

use simpledynamo_protocol::{
    message::Message,
    ring::{RangeId, chain_config::Config},
};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Epochs(BTreeMap<(RangeId, u64), Config>);

impl Epochs {
    pub(super) fn check(&mut self, message: &Message) -> Result<(), &'static str> {
        let (range, config) = match message {
            Message::Forward(it) => (it.range, &it.config),
            Message::Confirm(it) => (it.range, &it.config),
            Message::Survey(it) => (it.range, &it.config),
            Message::Announce(it) => (it.range, &it.config),
            Message::Attach(it) => (it.range, &it.config),
            _ => return Ok(()),
        };
        let first = self.0.entry((range, config.epoch)).or_insert_with(|| config.clone());
        if first == config { Ok(()) } else { Err("an epoch has only one chain") }
    }
}
