//! Node queries: the commands of a script that only the client's node can answer.
//!
//! The execution notes the query and stops. The node then answers it, and executes the script again.
//! For `PUBLISH` the script continues on the guess that the channel has no subscriber, so that one
//! repetition serves any number of channels.

use super::{
    execution::{CommandResult, Execution, Stop},
    spec::{CommandHandler, CommandSpec, reader},
};
use crate::frame::Frame;
use bytes::Bytes;
use std::{collections::BTreeMap, sync::Arc};

/// The reply to each query, by its arguments.
pub type NodeAnswers = BTreeMap<Vec<Bytes>, Frame>;

/// Queries, each with the guess on which the script has continued. If a guess is missing or wrong,
/// the execution is void.
pub type OpenQueries = BTreeMap<Vec<Bytes>, Option<Frame>>;

const OPEN_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub struct NodeQueries {
    pub answers: Arc<NodeAnswers>,
    pub open: OpenQueries,
}

const fn query(
    name: &'static str,
    arity: i64,
    group: &'static str,
    flags: &'static [&'static str],
) -> CommandSpec<CommandHandler> {
    let spec = reader(name, arity, |exec, args| exec.ask_node(args, None));
    spec.keys(0, 0, 0).flags(flags).about(group, "", "")
}

/// These commands are for scripts only, and therefore not in the command table.
pub(crate) static COMMANDS: [CommandSpec<CommandHandler>; 8] = [
    query("cluster", -2, "cluster", &[]),
    query("command", -1, "server", &[]),
    query("info", -1, "server", &[]),
    query("lastsave", 1, "server", &["fast"]),
    query("pubsub", -2, "pubsub", &[]),
    query("slowlog", -2, "server", &["admin"]),
    query("wait", 3, "generic", &[]),
    query("waitaof", 4, "generic", &[]),
];

impl Execution {
    pub(crate) fn ask_node(&mut self, query: &[Bytes], guess: Option<Frame>) -> CommandResult {
        let queries = self.queries.as_mut().ok_or(Stop::Standalone)?;
        if let Some(answer) = queries.answers.get(query) {
            return Ok(answer.clone());
        }
        queries.open.insert(query.to_vec(), guess.clone());
        guess.filter(|_| queries.open.len() < OPEN_MAX).ok_or(Stop::Standalone)
    }
}
