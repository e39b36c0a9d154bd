//! One command on its way: who sent it, with which arguments, and what its family may ask of it.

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

/// One command as a family's function sees it.
pub(super) struct Call<'a> {
    pub(super) shared: &'a Rc<Shared>,
    pub(super) session: &'a mut Session,
    pub(super) spec: &'static Spec,
    /// The name first.
    pub(super) args: &'a [Bytes],
}

impl Call<'_> {
    /// The error for a wrong number of arguments.
    pub(super) fn wrong_arguments(&self) -> Failure {
        args::wrong_arguments(self.spec.name)
    }

    /// A key that is only read, so it may have been stored under other limits.
    pub(super) fn key(&self, bytes: &[u8]) -> Result<Key, Failure> {
        self.key_up_to(bytes, KEY_BYTES_MAX)
    }

    /// A key that may be written now.
    pub(super) fn new_key(&self, bytes: &[u8]) -> Result<Key, Failure> {
        self.key_up_to(bytes, self.shared.settings.limits.key_bytes)
    }

    fn key_up_to(&self, bytes: &[u8], most: usize) -> Result<Key, Failure> {
        let stored = self.database().stored(bytes);
        execute::check_length(bytes.len(), stored.len(), most)?;
        Ok(Key::from(&*stored))
    }

    /// The database that the connection has selected.
    pub(super) fn database(&self) -> Database {
        self.session.activity.database.get()
    }

    /// The connection's way to the node.
    pub(super) fn asking(&self) -> Asking {
        Asking { node: self.shared.node.clone(), mark: Rc::clone(&self.session.mark) }
    }

    /// What a command may know beside its arguments.
    pub(super) fn context(&self) -> Context {
        self.shared.settings.context()
    }

    /// The action for one command on the key `bytes`.
    pub(super) fn single(
        &self,
        bytes: &[u8],
        command: Command,
        shape: Shape,
    ) -> Result<Action, Failure> {
        // Two values, as SET … IFEQ has, may each be allowed and together fit no message.
        const ENVELOPE_BYTES: usize = 1_024;
        let frame = self.shared.settings.limits.frame_bytes;
        let together = bytes.len() + command.size() + ENVELOPE_BYTES;
        if together > frame {
            let text = format!(
                "ERR key and values of {together} bytes: together at most {frame} (limits.frame_bytes)"
            );
            return Err(text.into());
        }
        let key = if command.needs_space() { self.new_key(bytes)? } else { self.key(bytes)? };
        Ok(Action::Single { key, command, shape })
    }
}
