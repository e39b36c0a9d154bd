//! Command execution: sends data commands to the node's router, and converts the results to
//! replies.

pub(super) mod acl;
mod atomic;
mod key_by_key;
mod multi_key;
mod native;
pub(super) mod notifications;
mod router_client;

pub(super) use key_by_key::{KEYS_IN_FLIGHT, each, partly_applied, write_each};
pub(super) use router_client::RouterClient;

use super::state::check_enabled;
use super::state::{Call, Shared};
use crate::resp::state::unblock::Unblocker;
use bytes::Bytes;
use simpledynamo_actors::messages::{Completed, Verdict, errors};
use simpledynamo_data::{
    commands::{
        execution::{Execution, Stop},
        spec::{CommandHandler, ReplyShape},
    },
    common::args::Failure,
    dispatch::table,
    frame::Frame,
    operation::{self, Command, Context, Reply, TxnReply},
    value::{Key, database::Database},
};
use simpledynamo_protocol::message::DataFormat;
use std::rc::Rc;

pub(crate) const UPGRADE_NEEDED: Failure = Failure::Borrowed(
    "ERR collections, scripts, transactions and databases 1 to 15 are disabled until every node has reported a version that supports them: upgrade all nodes",
);

pub(crate) const UNREADABLE: Failure =
    Failure::Borrowed("UNKNOWN - the outcome is not known: a node sent an unreadable reply");

/// The node that executes a command on one key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Location {
    /// The key's coordinator, if it can.
    Any,
    /// This node, in a transaction.
    Here,
}

/// Executes data commands on behalf of one connection.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) shared: Rc<Shared>,
    pub(crate) router: RouterClient,
    pub(crate) database: Database,
    /// Set for a blocking command, whose transactions end with its connection.
    pub(crate) unblocker: Option<Rc<Unblocker>>,
}

impl Executor {
    pub(crate) fn of(call: &Call<'_>) -> Executor {
        let database = call.database();
        let router = RouterClient::new(call.shared, Rc::clone(&call.session.tracker));
        Executor { shared: Rc::clone(call.shared), router, database, unblocker: None }
    }

    pub(crate) fn context(&self) -> Context {
        self.shared.context()
    }

    /// Executes a data command, with keyspace notifications if they are enabled.
    pub(crate) async fn execute(&self, args: &[Bytes]) -> Frame {
        self.execute_at(args, Location::Any).await
    }

    pub(crate) async fn execute_at(&self, args: &[Bytes], location: Location) -> Frame {
        let result = if self.shared.tracks_key_events() && notifications::is_write(args) {
            self.execute_with_events(args, location).await
        } else {
            self.try_execute(args, location).await
        };
        result.unwrap_or_else(Frame::Error)
    }

    pub(crate) async fn execute_without_events(&self, args: &[Bytes]) -> Frame {
        self.try_execute(args, Location::Any).await.unwrap_or_else(Frame::Error)
    }

    async fn try_execute(&self, args: &[Bytes], location: Location) -> Result<Frame, Failure> {
        let spec = args.first().and_then(|name| table::find(name));
        let spec = spec.ok_or("ERR unknown command")?;
        let may_forward = location == Location::Any && self.shared.fits_frame(args);
        if may_forward
            && let (CommandHandler::Native(parse, shape), Some(key)) = (spec.run, args.get(1))
        {
            let command = self.shared.native_command(spec.name, parse, args)?;
            return Ok(self.execute_on_key(self.database.key(key), command, shape).await);
        }
        if !self.shared.node.peers.all_support(DataFormat::Collections) {
            return Err(UPGRADE_NEEDED);
        }
        let keys: Vec<Key> = spec.stored_keys(args, self.database).into_iter().collect();
        match &keys[..] {
            [] => self.execute_keyless(args).await,
            // The key's coordinator looks up all key names in that key's database, so it can
            // execute the command only if that is the selected database.
            [key] if may_forward && Database::of(key).0 == self.database => {
                let typed = operation::TypedCommand::new(args, self.shared.random());
                Ok(self.execute_on_key(key.clone(), Command::Call(typed), ReplyShape::Plain).await)
            }
            _ => self.execute_atomically(args, keys).await,
        }
    }

    pub(crate) async fn execute_on_key(
        &self,
        key: Key,
        command: Command,
        shape: ReplyShape,
    ) -> Frame {
        if let Err(text) =
            errors::check_key(&key).and(check_enabled(&self.shared, Database::of(&key).1))
        {
            return Frame::Error(text);
        }
        let read = command.is_read();
        let completed = self.router.start(key.clone(), command.clone()).await.ok();
        self.router.record_last(completed.as_ref());
        let reply = match completed {
            Some(Completed { verdict: Verdict::Reply(Reply::Txn(txn_reply)), .. }) => {
                self.clone().resume(key.clone(), command.clone(), *txn_reply, shape).await
            }
            completed => reply_of(completed, shape, read),
        };
        // Wake waiters only now: a write that conflicted with a transaction takes effect in
        // `resume`.
        if !read {
            self.shared.wake_waiters(&key);
        }
        self.shared.stats.record_lookup(&command, &reply);

        reply
    }

    /// Finishes a single-key command that its coordinator could not execute alone, for example
    /// because a transaction has locked the key. `txn_reply` gives the reason.
    pub(crate) async fn resume(
        self,
        key: Key,
        command: Command,
        txn_reply: TxnReply,
        shape: ReplyShape,
    ) -> Frame {
        match self.continue_as_transaction(&key, command, txn_reply).await {
            Ok(reply) => shape.of(reply.into()),
            Err(text) => Frame::Error(text),
        }
    }

    /// Executes a command that declares no key. A script may still turn out to need keys.
    async fn execute_keyless(&self, args: &[Bytes]) -> Result<Frame, Failure> {
        let exec = Execution::new(self.context(), self.shared.random()).publishing();
        let mut exec = exec.in_database(self.database);
        // `changes` is called only for its error, which shows that a script inside the command has
        // aborted the execution.
        match exec.execute(args).and_then(|reply| exec.changes().map(|_| reply)) {
            Ok(reply) => {
                self.publish_all(&exec.published());
                Ok(reply)
            }
            Err(Stop::Error(text)) => Err(text),
            Err(Stop::Fetch(keys)) => self.execute_atomically(args, keys).await,
            Err(Stop::Unsupported) => Err("ERR this node does not support the command".into()),
            Err(Stop::Standalone | Stop::Pages(_)) => {
                self.execute_atomically(args, Vec::new()).await
            }
        }
    }
}

/// Converts a request's result to a reply. `None` means that a stopping node has dropped the
/// request.
pub(crate) fn reply_of(completed: Option<Completed>, shape: ReplyShape, read: bool) -> Frame {
    match errors::into_reply(completed, read) {
        Ok(reply) => shape.of(reply.into()),
        Err(text) => Frame::Error(text),
    }
}

pub(crate) fn too_long(max: usize, advice: &str) -> Frame {
    Frame::error(format!("ERR the reply would be larger than {max} bytes: {advice}"))
}
