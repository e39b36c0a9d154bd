//! Unit tests of handlers: a state and a message in; the state, the reply and the effects out.

mod effects;
mod tables;

pub use effects::{Effects, TimerEffect};
pub use tables::Tables;

use super::{
    Cx, Entity, Handle, Loaded, Look, Takes,
    encoding::{check_decoding, decode_exactly, decode_without, encode_with_defaults},
    invoke::{FOREIGN_ERROR, LOOK_WRITES},
    table::TableRun,
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{BodyForm, Handled, Handling, MessageType, Room, SpanId, Waiter};
use simpledynamo_data::types::tables::TableChanges;
use simpledynamo_protocol::time::WallMillis;

/// The size limit of a row and of a record in a cluster with the default limits.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// One entity without a cluster. Its effects are returned, and not carried out.
///
/// States and replies are encoded and decoded as in a cluster. A handler's panic is not caught.
/// A handler runs once, because each read loads its rows at once. The limits on the rows of a
/// message apply.
#[derive(Debug)]
#[non_exhaustive]
pub struct HandlerTest<E> {
    /// The state after the last message.
    pub state: E,
    /// The rows after the last message.
    pub tables: Tables,
    /// The handler's [`Cx::key`].
    pub key: String,
    /// The handler's [`Cx::now`], at first 0.
    pub now: WallMillis,
    /// Determines the [random numbers](Cx::random) of the next message, which increments it.
    pub seed: u64,
    /// The space that each handler sees in the record, at first that of a new entity.
    #[doc(hidden)]
    pub room: Room,
    /// Makes each call a fallback call with this reason.
    #[doc(hidden)]
    pub failure: Option<String>,
}

impl<E: Entity> HandlerTest<E> {
    /// Creates the entity with this name and state.
    #[must_use]
    pub fn new(key: &str, state: E) -> HandlerTest<E> {
        HandlerTest {
            state,
            tables: Tables::default(),
            key: key.to_owned(),
            now: 0,
            seed: 1,
            room: Room::of_empty(VALUE_BYTES_MAX),
            failure: None,
        }
    }

    /// Handles a message, which may be an [`Answer`](super::Answer) or that of a timer.
    ///
    /// # Errors
    /// The reason why the message is refused. The state and the rows are then unchanged.
    pub fn handle<M>(&mut self, message: M) -> Result<(<E as Handle<M>>::Reply, Effects<E>), String>
    where
        E: Handle<M> + Takes<M>,
    {
        let mut state = round_trip("state", &self.state)?;
        let tables = TableRun::with_all(self.tables.0.clone());
        let mut cx = self.next_context(&tables);
        let (reply, changes) = finish(state.try_handle(message, &mut cx), &tables)?;
        let handled = cx.into_effects().map_err(|(why, _)| why)?;
        let state = round_trip("state", &state)?;
        let reply = round_trip("reply", &reply)?;
        self.tables.0.apply(&changes);
        self.state = state;
        if handled.ends {
            (self.state, self.tables) = Default::default();
        }
        Ok((reply, Effects::new(handled, self.now)))
    }

    /// Handles a read-only message.
    ///
    /// # Errors
    /// The state or the reply cannot be encoded, a row cannot be read, or the handler changes one.
    pub fn look<M>(&mut self, message: M) -> Result<<E as Look<M>>::Reply, String>
    where
        E: Look<M> + Takes<M>,
    {
        let state = round_trip("state", &self.state)?;
        let tables = TableRun::with_all(self.tables.0.clone());
        let (reply, changes) =
            finish(state.try_look(message, &self.next_context(&tables)), &tables)?;
        if changes.has_writes() {
            return Err(LOOK_WRITES.to_owned());
        }
        round_trip("reply", &reply)
    }

    fn next_context(&mut self, tables: &TableRun) -> Cx<E> {
        let span = SpanId(self.seed);
        self.seed = self.seed.wrapping_add(1);
        // A context reads neither the message nor its type.
        let message = MessageType::new("", |_| Ok(Handled::default()));
        Cx::new(
            &Handling {
                name: &self.key,
                now: self.now,
                state: None,
                body: &[],
                form: BodyForm::Binary,
                message: &message,
                waiter: Waiter::Unlimited,
                is_suspect: false,
                tries_left: None,
                span,
                rows: None,
                room: self.room,
                failure: self.failure.as_deref(),
                is_dry_run_incomplete: false,
            },
            tables,
        )
    }
}

fn finish<R>(reply: Loaded<R>, tables: &TableRun) -> Result<(R, TableChanges), String> {
    let Ok(changes) = tables.finish() else { unreachable!("all rows are loaded") };
    let changes = changes.map_err(|(why, _)| why)?;
    changes.check_row_sizes(VALUE_BYTES_MAX)?;
    Ok((reply.map_err(|_| FOREIGN_ERROR)?, changes))
}

fn round_trip<T: Serialize + DeserializeOwned>(what: &str, value: &T) -> Result<T, String> {
    encode_with_defaults(value, check_decoding::<T>, decode_without::<T>)
        .and_then(|bytes| decode_exactly::<T>(&bytes).map_err(|why| why.text))
        .map_err(|why| format!("its {what} cannot be encoded: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Default, Serialize, Deserialize)]
    struct Inbox;
    #[derive(Serialize, Deserialize)]
    struct Put;

    impl Handle<Put> for Inbox {
        type Reply = Option<String>;
        fn handle(&mut self, _: Put, cx: &mut Cx<Self>) -> Option<String> {
            if cx.room().entries == 0 {
                cx.postpone("no room".to_owned());
            }
            assert!(!cx.is_dry_run_incomplete());
            cx.failure().map(str::to_owned)
        }
    }

    crate::entity!(Inbox as "inbox": Put);

    #[test]
    fn a_handler_sees_the_room_and_the_failure_of_its_test() {
        let mut test = HandlerTest::new("a", Inbox);
        assert_eq!(test.handle(Put).unwrap().0, None);
        test.failure = Some("why".to_owned());
        assert_eq!(test.handle(Put).unwrap().0, test.failure);
        test.room.entries = 0;
        assert_eq!(test.handle(Put).err().unwrap(), "no room");
    }
}
