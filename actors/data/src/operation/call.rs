//! Generic commands: a command with the client's original arguments, as sent to the coordinator of
//! its key.

use crate::{types::packed, value::Value};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Any command of the command table, with its arguments.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TypedCommand {
    /// The RNG seed for commands such as `SPOP`, so that a retry makes the same choice.
    pub(crate) seed: u64,
    /// The packed arguments, starting with the name.
    pub(crate) args: Value,
}

impl TypedCommand {
    /// Packs `args`, which start with the command name.
    #[must_use]
    pub fn new<T: AsRef<[u8]>>(args: &[T], seed: u64) -> TypedCommand {
        TypedCommand { seed, args: packed::pack(args) }
    }

    /// The RNG seed. For a message to an entity, it is the span id.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The size of the arguments in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.args.len()
    }

    /// The arguments, starting with the name. `None` if they are malformed.
    #[must_use]
    pub fn args(&self) -> Option<Vec<Bytes>> {
        packed::unpack(&self.args)
    }
}
