//! Atomic calls: messages to several entities in one transaction.

use super::{Failed, Ring, replies::of_write, tells::Tell};
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity;
use simpledynamo_protocol::{command::Reply, record::Key};
use std::{marker::PhantomData, time::Duration};

/// A message with a reply of type `R`, returned by [`EntityRef::call`](super::EntityRef::call).
#[must_use = "pass it to `Ring::atomically` to send it"]
pub struct EntityCall<R>(UntypedCall, PhantomData<fn() -> R>);

#[doc(hidden)]
pub struct UntypedCall(Result<EncodedCall, Failed>);

pub(super) struct EncodedCall {
    pub(super) key: Key,
    pub(super) tell: Tell,
    pub(super) within: Option<Duration>,
}

impl<R> EntityCall<R> {
    pub(super) fn new(call: Result<EncodedCall, Failed>) -> EntityCall<R> {
        EntityCall(UntypedCall(call), PhantomData)
    }
}

/// The argument of [`Ring::atomically`]: a tuple of two to six [`EntityCall`]s, or a vector of them.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a group of calls",
    note = "write `(a.call(M), b.call(N))` with two to six calls, or a `Vec` of calls"
)]
pub trait EntityCalls {
    /// The replies, in the shape of the calls.
    type Replies;

    #[doc(hidden)]
    fn into_calls(self) -> Vec<UntypedCall>;

    #[doc(hidden)]
    fn decode(replies: &[Bytes]) -> Option<Self::Replies>;
}

impl<R: Serialize + DeserializeOwned> EntityCalls for Vec<EntityCall<R>> {
    type Replies = Vec<R>;

    fn into_calls(self) -> Vec<UntypedCall> {
        self.into_iter().map(|call| call.0).collect()
    }

    fn decode(replies: &[Bytes]) -> Option<Vec<R>> {
        replies.iter().map(|reply| of_write(reply).ok()).collect()
    }
}

macro_rules! tuple_of_calls {
    ($($reply:ident $index:tt),+) => {
        impl<$($reply: Serialize + DeserializeOwned),+> EntityCalls for ($(EntityCall<$reply>,)+) {
            type Replies = ($($reply,)+);

            fn into_calls(self) -> Vec<UntypedCall> {
                vec![$((self.$index).0),+]
            }

            fn decode(replies: &[Bytes]) -> Option<Self::Replies> {
                Some(($(of_write::<$reply>(replies.get($index)?).ok()?,)+))
            }
        }
    };
}

tuple_of_calls!(A 0, B 1);
tuple_of_calls!(A 0, B 1, C 2);
tuple_of_calls!(A 0, B 1, C 2, D 3);
tuple_of_calls!(A 0, B 1, C 2, D 3, E 4);
tuple_of_calls!(A 0, B 1, C 2, D 3, E 4, F 5);

pub(super) async fn execute<C: EntityCalls>(ring: &Ring, calls: C) -> Result<C::Replies, Failed> {
    let calls: Vec<_> = calls.into_calls().into_iter().map(|it| it.0).collect::<Result<_, _>>()?;
    let Some((first, others)) = calls.split_first() else {
        return C::decode(&[]).ok_or(Failed::Unknown);
    };
    if others.iter().any(|call| call.tell.once.is_some() && call.tell.once != first.tell.once) {
        let text = "an atomic call has one id: use `once` on its first reference";
        return Err(Failed::NotHandled(text.to_owned()));
    }
    let messages = calls.iter().map(|it| [&it.key[..], it.tell.message.as_bytes(), &it.tell.body]);
    let command = entity::atomic(messages, first.tell.once.as_ref().map(|id| id.as_bytes()));
    let others: Vec<Key> = others.iter().map(|call| call.key.clone()).collect();
    let replies = match ring.execute((first.key.clone(), &others), command, first.within).await? {
        Reply::Bulk(packed) => entity::atomic_replies(&packed),
        _ => None,
    };
    replies.and_then(|replies| C::decode(&replies)).ok_or(Failed::Unknown)
}
