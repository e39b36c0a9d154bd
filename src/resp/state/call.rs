//! The interface of command handlers: a handler receives a [`Call`] and returns an [`Action`].

use super::{
    Shared,
    args::{self, Failure},
    dispatch::{Action, Spec},
    execute::{self, Asking},
    session::Session,
};
use bytes::Bytes;
use simpledynamo_actors::settings::KEY_BYTES_MAX;
use simpledynamo_data::{
    dispatch::table::Shape,
    operation::{Command, Context},
    value::{Key, database::Database},
};
use std::rc::Rc;

/// One invocation of a command.
pub(super) struct Call<'a> {
    pub(super) shared: &'a Rc<Shared>,
    pub(super) session: &'a mut Session,
    pub(super) spec: &'static Spec,
    /// The command name, followed by its arguments.
    pub(super) args: &'a [Bytes],
}

impl Call<'_> {
    pub(super) fn wrong_arguments(&self) -> Failure {
        args::wrong_arguments(self.spec.name)
    }

    /// Returns the stored form of a key that the command does not create. Only the hard length
    /// limit applies, because the key may date from a larger `limits.key_bytes`.
    pub(super) fn key(&self, bytes: &[u8]) -> Result<Key, Failure> {
        self.key_up_to(bytes, KEY_BYTES_MAX)
    }

    /// Returns the stored form of a key that the command may create. `limits.key_bytes` applies.
    pub(super) fn new_key(&self, bytes: &[u8]) -> Result<Key, Failure> {
        self.key_up_to(bytes, self.shared.settings.limits.key_bytes)
    }

    fn key_up_to(&self, bytes: &[u8], most: usize) -> Result<Key, Failure> {
        let stored = self.database().stored(bytes);
        execute::check_length(bytes.len(), stored.len(), most)?;
        Ok(Key::from(&*stored))
    }

    pub(super) fn database(&self) -> Database {
        self.session.activity.database.get()
    }

    pub(super) fn asking(&self) -> Asking {
        Asking { node: self.shared.node.clone(), mark: Rc::clone(&self.session.mark) }
    }

    pub(super) fn context(&self) -> Context {
        self.shared.settings.context()
    }

    /// Returns the action that sends `command` to the coordinator of the key `bytes`.
    pub(super) fn single(
        &self,
        bytes: &[u8],
        command: Command,
        shape: Shape,
    ) -> Result<Action, Failure> {
        // `SET … IFEQ` has two values. Each may be within its limit while both exceed a frame.
        const ENVELOPE_BYTES: usize = 1_024;
        let frame = self.shared.settings.limits.frame_bytes;
        let together = bytes.len() + command.size() + ENVELOPE_BYTES;
        if together > frame {
            let text = format!(
                "ERR the key and values total {together} bytes: the limit is {frame} (limits.frame_bytes)"
            );
            return Err(text.into());
        }
        let key = if command.needs_space() { self.new_key(bytes)? } else { self.key(bytes)? };
        Ok(Action::Single { key, command, shape })
    }
}
