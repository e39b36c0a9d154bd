//! Remote actors: ordinary actix actors that every node can reach by name.
//!
//! [`remote_actor!`](crate::remote_actor) lists an actor's messages, and
//! [`Joining::actor`](crate::Joining::actor) or
//! [`Simulation::actor`](crate::harness::Simulation::actor) registers it.
//! [`Ring::actor`](crate::Ring::actor) and [`Ring::multicast`](crate::Ring::multicast) return its
//! addresses, and [`Ring::liveness`](crate::Ring::liveness) reports failed nodes.
//!
//! Delivery is at most once, and in order per sending node. Unlike an entity, a remote actor loses
//! its state with its node. `docs/remote-actors.md` in the repository is the guide.
//!
//! A [singleton](crate::Joining::singleton) is a remote actor that runs at one elected node.

pub use crate::api::remote::{
    Accepts, LivenessEvent, MulticastAddr, RemoteActor, RemoteAddr, RemoteError, Replies,
    SingletonAddr,
};
#[doc(inline)]
pub use simpledynamo_protocol::message::{RemoteCall, RemoteErrorKind, RemoteReply};
#[doc(hidden)]
pub use {
    crate::api::remote::{ReadViaDeserialize, ReadViaNothing, RemoteHandler, ReplyType, read_back},
    actix::Message as ActixMessage,
    simpledynamo_actors::entity::{Reencode, reencode},
};

/// Declares the messages that an actix actor accepts as a [remote actor](crate::remote).
///
/// `remote_actor!(Cache: Get, Put);` names each message after its type, and `Get as "get"` sets
/// another name. The messages and their results must implement `Serialize` and `Deserialize`.
#[macro_export]
macro_rules! remote_actor {
    ($actor:ty : $($message:ident $(as $wire:literal)?),* $(,)?) => {
        impl $crate::remote::RemoteActor for $actor {
            fn handlers() -> ::std::vec::Vec<$crate::remote::RemoteHandler<Self>> {
                ::std::vec![$($crate::remote::RemoteHandler::of::<$message>()),*]
            }
        }

        $(impl $crate::remote::Accepts<$message> for $actor {
            const MESSAGE: &'static str = [$($wire,)? stringify!($message)][0];
            const READ_BACK: fn(&[u8]) -> ::std::option::Option<$message> =
                $crate::remote::read_back::<$message>;
            const REENCODE: $crate::remote::Reencode<$message> = $crate::entity!(@reencode $message);

            fn reencode_reply()
            -> $crate::remote::Reencode<<$message as $crate::remote::ActixMessage>::Result> {
                $crate::remote::reencode
            }

            fn read_reply(
                bytes: &[u8],
            ) -> ::std::option::Option<<$message as $crate::remote::ActixMessage>::Result> {
                #[allow(unused_imports, reason = "only one of the traits applies")]
                use $crate::remote::{ReadViaDeserialize as _, ReadViaNothing as _};
                let reply = $crate::remote::ReplyType::<
                    <$message as $crate::remote::ActixMessage>::Result,
                >(::std::marker::PhantomData);
                (&&reply).read_back(bytes)
            }
        })*
    };
}

/// Compiles and runs the examples of `docs/remote-actors.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/remote-actors.md")]
struct RemoteActorsGuide;

/// Compiles and runs the example of `docs/singletons.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/singletons.md")]
struct SingletonsGuide;
