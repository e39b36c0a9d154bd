//! Command recording: shows a simulation the commands of a [`Ring`](super::Ring) and their results.

use simpledynamo_data::common::args::Failure;
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};

pub(crate) trait CommandRecorder: Send + Sync {
    /// Replaces the random first producer of a node, so that a run depends only on its seed.
    fn first_producer(&self) -> u64;

    /// Returns the number under which the command's result is recorded.
    fn called(&self, key: &Key, command: &Command) -> usize;

    /// Is not called if the caller stops waiting.
    fn returned(&self, number: usize, result: &Result<Reply, Failure>);
}
