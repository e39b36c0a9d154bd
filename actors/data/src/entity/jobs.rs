//! Jobs: what an entity wants done outside the ring.
//!
//! A job is stored under a key of its own, as an entity without a type. It is made by the transaction that delivers the letter
//! with the job, so there is one for each letter. Its only timer says when its next turn is. Whoever does it puts that off
//! first, so that nobody else begins meanwhile, and deletes the key afterwards.

use crate::{
    commands::entities,
    operation::{Command, TypedCommand},
    value::{Key, WallMillis},
};

/// What the keys of jobs begin with. No type of entities has this name.
pub const TYPE: &str = "@job";

/// Where letters with jobs of this name go. The name of the job itself is added when the letter is stored.
#[must_use]
pub fn address(name: &str) -> String {
    format!("{TYPE}/{name}/")
}

/// Whether a key is that of a job.
#[must_use]
pub fn is_job(key: &[u8]) -> bool {
    key.strip_prefix(TYPE.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

/// The name that says who does the job, and the job's id.
#[must_use]
pub fn names(key: &[u8]) -> Option<(&str, &str)> {
    super::names(key).filter(|(name, _)| *name == TYPE)?.1.split_once('/')
}

/// Puts a job off until `next`, if its turn has come or is still the one that the asker set. The reply is the
/// [job](super::SeenState), whose `form` is the number of its tries; nil where it is somebody else's, or done.
#[must_use]
pub fn put_off(key: &Key, turn: WallMillis, next: WallMillis) -> Command {
    let (turn, next) = (turn.to_string(), next.to_string());
    let args = [entities::PUT_OFF.as_bytes(), key, turn.as_bytes(), next.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}
