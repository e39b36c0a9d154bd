//! Command recording: shows a simulation the commands of a [`Ring`](super::Ring) and their results.

use parking_lot::Mutex;
use simpledynamo_data::common::args::Failure;
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{collections::BTreeSet, sync::Arc};

/// The names of the remote actors to which a program has sent with `do_send`.
pub(crate) type OneWayReceivers = Arc<Mutex<BTreeSet<String>>>;

pub(crate) trait CommandRecorder: Send + Sync {
    /// Replaces the random first producer of a node, so that a run depends only on its seed.
    fn first_producer(&self) -> u64;

    /// Returns the number under which the command's result is recorded. `owner` is the key of the
    /// sending job or remote actor.
    fn called(&self, key: &Key, command: &Command, owner: Option<&Key>) -> usize;

    /// Is not called if the caller stops waiting.
    fn returned(&self, number: usize, result: &Result<Reply, Failure>);
}
