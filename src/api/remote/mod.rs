//! Remote actors: their declaration, addresses and supervision.

mod abort;
mod address;
mod backoff;
mod encoding;
mod error;
mod handler;
mod liveness;
mod origin;
mod registry;
mod singleton;
mod supervisor;

pub use address::{MulticastAddr, RemoteAddr, Replies};
pub use encoding::{ReadViaDeserialize, ReadViaNothing, ReplyType, read_back};
pub use error::RemoteError;
pub use handler::RemoteHandler;
pub use liveness::LivenessEvent;
pub(crate) use origin::SpanOrigin;
pub(crate) use registry::ActorRegistry;
pub use singleton::SingletonAddr;
pub(crate) use singleton::{SingletonRequest, Singletons};

use actix::{Actor, Context};
use simpledynamo_actors::entity::{Reencode, no_reencode};
use std::{any::Any, sync::Arc};

/// Shows a simulation an actor's name and state, or `None` at the end of an instance.
pub(crate) type ActorObserver = Arc<dyn Fn(&str, Option<&dyn Any>) + Send + Sync>;

/// An actix actor that other nodes can reach. Implement it with
/// [`remote_actor!`](crate::remote_actor).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a remote actor",
    note = "declare it with `remote_actor!({Self}: Message, …);`"
)]
pub trait RemoteActor: Actor<Context = Context<Self>> {
    #[doc(hidden)]
    fn handlers() -> Vec<RemoteHandler<Self>>;
}

/// Declares that a remote actor accepts the message `M`. Implement it with
/// [`remote_actor!`](crate::remote_actor).
#[diagnostic::on_unimplemented(
    message = "the remote actor `{Self}` does not accept the message `{M}`",
    note = "add the message to the list in `remote_actor!({Self}: …)`"
)]
pub trait Accepts<M>: RemoteActor {
    /// The message's name on the wire and in the log.
    const MESSAGE: &'static str;
    #[doc(hidden)]
    const READ_BACK: fn(&[u8]) -> Option<M> = |_| None;
    #[doc(hidden)]
    const REENCODE: Reencode<M> = no_reencode;

    #[doc(hidden)]
    #[must_use]
    fn reencode_reply() -> Reencode<M::Result>
    where
        M: actix::Message,
    {
        no_reencode
    }

    #[doc(hidden)]
    #[must_use]
    fn read_reply(_: &[u8]) -> Option<M::Result>
    where
        M: actix::Message,
    {
        None
    }
}
