//! The interface of command handlers: a handler receives a [`Call`] and returns an [`Action`].

use super::{Session, Shared, Spec};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::{
    messages::errors::check_length, settings::KEY_BYTES_MAX, transaction::AtomicCommand,
};
use simpledynamo_data::{
    commands::spec::ReplyShape,
    common::args::{self, Failure},
    dispatch::table,
    frame::Frame,
    operation::{Command, Context},
    value::{Key, database::Database},
};
use simpledynamo_protocol::message::DataFormat;
use std::rc::Rc;

/// The part of a request to a coordinator that is neither key nor command.
pub(super) const ENVELOPE_BYTES: usize = 1_024;

/// One invocation of a command.
pub(crate) struct Call<'a> {
    pub(crate) shared: &'a Rc<Shared>,
    pub(crate) session: &'a mut Session,
    pub(crate) spec: &'static Spec,
    /// The command name, followed by its arguments.
    pub(crate) args: &'a [Bytes],
}

impl Call<'_> {
    pub(crate) fn wrong_arguments(&self) -> Failure {
        args::wrong_arguments(self.spec.name)
    }

    /// Returns the stored form of a key that the command does not create. Only `KEY_BYTES_MAX`
    /// applies, because `limits.key_bytes` may have been larger when the key was created.
    pub(crate) fn key(&self, bytes: &[u8]) -> Result<Key, Failure> {
        self.key_up_to(bytes, KEY_BYTES_MAX)
    }

    /// Returns the stored form of a key that the command may create. `limits.key_bytes` applies.
    pub(crate) fn new_key(&self, bytes: &[u8]) -> Result<Key, Failure> {
        self.key_up_to(bytes, self.shared.settings.limits.key_bytes)
    }

    fn key_up_to(&self, bytes: &[u8], max: usize) -> Result<Key, Failure> {
        let stored = self.database().stored(bytes);
        check_length(bytes.len(), stored.len(), max)?;
        check_enabled(self.shared, bytes)?;
        Ok(Key::from(&*stored))
    }

    /// Returns arguments that can outlive the call. Small ones are copied, because they would pin the
    /// input buffer. Large ones keep their reservation of memory.
    pub(crate) fn kept_args(&self) -> Vec<Bytes> {
        let is_large = |arg: &Bytes| arg.len() > self.shared.large_arguments.threshold;
        let keep =
            |arg: &Bytes| if is_large(arg) { arg.clone() } else { Bytes::copy_from_slice(arg) };
        self.args.iter().map(keep).collect()
    }

    pub(crate) fn database(&self) -> Database {
        self.session.activity.database.get()
    }

    pub(crate) fn context(&self) -> Context {
        self.shared.context()
    }

    /// Returns the action that sends `command` to the coordinator of the key `bytes`.
    pub(crate) fn single(
        &self,
        bytes: &[u8],
        command: Command,
        shape: ReplyShape,
    ) -> Result<Action, Failure> {
        // The command must fit into one message between nodes. `SET … IFEQ` has two values, and
        // their sum can be too large although each is within its limit.
        let frame = self.shared.settings.limits.frame_bytes;
        let total = bytes.len() + command.size() + ENVELOPE_BYTES;
        if total > frame {
            let text = format!(
                "ERR the key and values total {total} bytes: the limit is {frame} (limits.frame_bytes)"
            );
            return Err(text.into());
        }
        let key = if command.needs_space() { self.new_key(bytes)? } else { self.key(bytes)? };
        Ok(Action::Single { key, command, shape })
    }

    /// Returns the action that executes `args` as a transaction, if the command has several keys.
    pub(crate) fn on_several_keys(&self, args: &[Bytes]) -> Option<Action> {
        let database = self.database();
        let keys = table::find(args.first()?)?.stored_keys(args, database);
        if keys.len() < 2 || !self.shared.node.peers.all_support(DataFormat::Collections) {
            return None;
        }
        let (args, keys) = (args.to_vec(), keys.into_iter().collect());
        let (context, keep) = (self.context(), self.session.tracker.keep.get());
        Some(Action::Transaction(Box::new(AtomicCommand { args, database, keys, context, keep })))
    }
}

/// Fails for the empty key while an older node runs.
pub(crate) fn check_enabled(shared: &Shared, name: &[u8]) -> Result<(), Failure> {
    if name.is_empty() && !shared.node.peers.all_support(DataFormat::Chunks) {
        return Err(simpledynamo_actors::messages::errors::EMPTY_KEY_DISABLED);
    }
    Ok(())
}

/// The result of a command handler, which the connection's pipeline carries out.
pub(crate) enum Action {
    /// An immediate reply.
    Reply(Frame),
    /// An immediate reply, after which the connection closes.
    Close(Frame),
    /// Closes the connection without a reply.
    Disconnect,
    /// A single-key command for the key's coordinator.
    Single { key: Key, command: Command, shape: ReplyShape },
    /// A transaction on several keys. Consecutive ones of a connection can share a batch.
    Transaction(Box<AtomicCommand>),
    /// A message of `bytes` bytes. `start` sends it once all earlier commands, except other
    /// messages, have finished. Later commands do not wait for its reply.
    Publish { bytes: usize, start: Box<dyn FnOnce() -> LocalBoxFuture<'static, Frame>> },
    /// A task that starts after all earlier commands of the connection have finished.
    Task(LocalBoxFuture<'static, Frame>),
    /// Like `Task`, but it may block until the connection closes.
    Wait(LocalBoxFuture<'static, Frame>),
}
