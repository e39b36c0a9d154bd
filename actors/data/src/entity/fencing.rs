//! Fencing tokens: a write of a singleton takes effect only while a key holds the writer's token.

pub use crate::common::failure::OUTDATED;
use crate::{
    operation::{Command, TypedCommand},
    value::Key,
};
use bytes::Bytes;

/// `TOKEN_KEY TOKEN COMMAND KEY [ARGUMENT …]`. Only a transaction executes it.
pub(crate) const FENCED: &str = "entity|fenced";

pub const TOKEN_PREFIX: &str = "@singleton:";

/// The string in database 0 that has a singleton's valid token, as a decimal number.
#[must_use]
pub fn token_key(singleton: &str) -> Key {
    Key::from(format!("{TOKEN_PREFIX}{singleton}").as_str())
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FencingToken {
    pub key: Key,
    pub number: u64,
}

impl FencingToken {
    /// Makes a write to entities or a topic depend on this token. `None` for a string command.
    #[must_use]
    pub fn guard(&self, command: &Command) -> Option<TypedCommand> {
        let Command::Call(call) = command else { return None };
        let number = Bytes::from(self.number.to_string());
        let mut args = vec![Bytes::from(FENCED), Bytes::copy_from_slice(&self.key), number];
        args.extend(call.args()?);
        Some(TypedCommand::new(&args, call.seed))
    }
}
