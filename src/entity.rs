//! The items that go with the macro [`entity!`](macro@crate::entity).

pub use simpledynamo_actors::entity::{Takes, Unwritable, decode};
// Our tests outside this package build commands for entities with these.
#[doc(hidden)]
pub use simpledynamo_actors::entity::{ask, ask_once, look};
