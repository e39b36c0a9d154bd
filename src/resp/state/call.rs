//! The interface of command handlers: a handler receives a [`Call`] and returns an [`Action`].

use super::{Session, Shared, Spec};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::{
    execution::StartGuard, messages::errors::check_length, settings::KEY_BYTES_MAX,
};
use simpledynamo_data::{
    commands::spec::{CommandHandler, CommandSpec},
    common::args::{self, Failure},
    frame::Frame,
    operation::{Command, Context},
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    execution::{Body, DataCommand, ParseOptions},
    outcome::Outcome,
};
use std::{borrow::Cow, rc::Rc};

/// The part of a request to a coordinator that is neither key nor command.
const ENVELOPE_BYTES: usize = 1_024;

/// One invocation of a command.
pub(crate) struct Call<'a> {
    pub(crate) shared: &'a Rc<Shared>,
    pub(crate) session: &'a mut Session,
    pub(crate) spec: &'static Spec,
    /// The command name, followed by its arguments.
    pub(crate) args: &'a [Bytes],
    /// `None` for a command that never waits, or that is a part of another.
    pub(crate) guard: Option<Rc<dyn StartGuard>>,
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

    /// Returns the action for a command on the key `name`.
    pub(crate) fn single(&self, name: &[u8], command: Command) -> Result<Action, Failure> {
        self.submit(Body::OnKey(self.database().key(name), command).into())
    }

    /// Returns the action for a call of a data command.
    pub(crate) fn data(&self, spec: DataSpec, args: Cow<'_, [Bytes]>) -> Result<Action, Failure> {
        self.submit(self.shared.parse(spec, args, self.database(), |_| {})?)
    }

    /// Checks the limits on a single key and its request, and returns the action for a data command.
    #[inline(always)]
    pub(crate) fn submit(&self, mut command: DataCommand) -> Result<Action, Failure> {
        let limits = &self.shared.settings.limits;
        // A transaction may only read or delete its key.
        if let [key] = command.keys()
            && self.spec.name != "exec"
        {
            let name = Database::of(key).1;
            let bytes =
                if let Body::OnKey(_, command) = &command.body { command.size() } else { 0 };
            // `SET … IFEQ` has two values, and their sum can be too large for one message.
            let (total, frame) = (name.len() + bytes + ENVELOPE_BYTES, limits.frame_bytes);
            if total > frame {
                return Err(format!("ERR the key and values total {total} bytes: the limit is {frame} (limits.frame_bytes)").into());
            }
            // The executor checks every key. A long one is refused here, before it joins a batch.
            if key.len() > limits.key_bytes {
                let max = if command.needs_space() { limits.key_bytes } else { KEY_BYTES_MAX };
                check_length(name.len(), key.len(), max)?;
            }
        }
        command.keep = self.session.tracker.keep.get();
        Ok(Action::Data(command))
    }
}

type DataSpec = &'static CommandSpec<CommandHandler>;

impl Shared {
    #[inline]
    pub(crate) fn parse(
        &self,
        spec: DataSpec,
        args: Cow<'_, [Bytes]>,
        database: Database,
        adjust: impl FnOnce(&mut ParseOptions<'_>),
    ) -> Result<DataCommand, Failure> {
        let mut options = ParseOptions {
            database,
            context: self.context(),
            seed: &|| self.random(),
            fits_request: self.fits_frame(&args),
            has_events: self.tracks_key_events(),
            watches_tombstone: false,
        };
        adjust(&mut options);
        DataCommand::parse(spec, args, &options)
    }

    /// Whether a command certainly fits into one message to its key's coordinator, and has no
    /// argument that needs chunks.
    fn fits_frame(&self, args: &[Bytes]) -> bool {
        const LENGTH_BYTES_MAX: usize = 5;
        let bytes: usize = args.iter().map(|arg| arg.len() + LENGTH_BYTES_MAX).sum();
        let limits = &self.settings.limits;
        let is_inline = |arg: &Bytes| arg.len() <= self.large_arguments.threshold;
        bytes + limits.key_bytes + ENVELOPE_BYTES <= limits.frame_bytes
            && args.iter().all(is_inline)
    }
}

/// The result of a command handler, which the connection's pipeline carries out.
pub(crate) enum Action {
    /// An immediate reply.
    Reply(Frame),
    /// An immediate reply, after which the connection closes.
    Close(Frame),
    /// Closes the connection without a reply.
    Disconnect,
    /// A command on keys, whose route the planner chooses.
    Data(DataCommand),
    /// A message of `bytes` bytes. `start` sends it once all earlier commands, except other
    /// messages, have finished. Later commands do not wait for its reply.
    Publish { bytes: usize, start: Box<dyn FnOnce() -> LocalBoxFuture<'static, Frame>> },
    /// A task that starts after all earlier commands of the connection have finished.
    Task(LocalBoxFuture<'static, Outcome>),
    /// Like `Task`, but it may block until the connection closes.
    Wait(LocalBoxFuture<'static, Outcome>),
}

impl Action {
    /// A task whose outcome cannot be unknown.
    pub(crate) fn query(work: impl Future<Output = Frame> + 'static) -> Action {
        Action::Task(Box::pin(async { Ok(work.await) }))
    }
}
