//! The paths that types of the documented interface had in releases 0.1.0 and 0.2.0. New code uses
//! the current paths. `tests/released/paths.rs` lists them all.

#[doc(hidden)]
pub mod command {
    pub use crate::{
        dispatch::apply,
        operation::{
            Applied, Command, Condition, Context, ExpireIf, Expiry, Reply, TtlUnit, TypedCommand,
        },
    };
}

#[doc(hidden)]
pub mod datum {
    pub use crate::value::{CollectionType, Datum, Key, Value, WallMillis};
}

#[doc(hidden)]
pub mod held {
    pub use crate::{
        operation::{TxnReply as RunWord, TxnStep as RunStep},
        value::intent::{Intent as Intention, LockedKey as HeldKey, TxnId as RunName},
    };
}

#[doc(hidden)]
pub mod table {
    pub use crate::commands::spec::{CommandHandler as How, CommandSpec};
}
