//! Tables: typed, ordered rows beside an entity's state.

mod key;
mod rows;
mod run;

pub use key::TableKey;
pub use rows::Rows;
pub(super) use run::TableRun;

use super::encoding::{
    DecodeError, check_decoding, decode_with, decode_without, encode_fixed, encode_with_defaults,
    reencode,
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::{
    types::tables::{KeyType, is_valid_name, join_row, split_row},
    value::Value,
};
use std::{fmt, marker::PhantomData};

/// The declaration of a table: an ordered map from `K` to `V` that an entity has beside its state.
/// A message costs only the rows that it touches, so a table can have millions.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # use simpledynamo_actors::{entity, entity::{Cx, Handle, Loaded, Look, Table}};
/// const LINES: Table<u64, String> = Table::new("lines");
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Room { said: u64 }
/// #[derive(Serialize, Deserialize)]
/// struct Say(String);
/// #[derive(Serialize, Deserialize)]
/// struct Latest;
///
/// impl Handle<Say> for Room {
///     type Reply = ();
///     fn handle(&mut self, Say(line): Say, cx: &mut Cx<Self>) {
///         self.said += 1;
///         cx.table(LINES).put(self.said, line);
///     }
/// }
///
/// impl Look<Latest> for Room {
///     type Reply = Vec<(u64, String)>;
///     fn try_look(&self, _: Latest, cx: &Cx<Self>) -> Loaded<Self::Reply> {
///         cx.table(LINES).range_rev(.., 50)
///     }
/// }
///
/// entity!(Room as "room": Say, Latest);
/// ```
pub struct Table<K, V> {
    name: &'static str,
    version: u64,
    from_older: fn(u64, &[u8]) -> Option<V>,
    has_fixed_layout: bool,
    keys: PhantomData<fn(K) -> K>,
}

/// The result of a read of a table. Pass its error on with `?`.
pub type Loaded<T> = Result<T, Unloaded>;

/// The error of a read whose rows are not loaded. The handler's result is then discarded, whatever it
/// does. The node loads the rows and runs the handler again, or refuses the message if a row cannot
/// be decoded.
///
/// The error occurs in normal operation, so `unwrap` and `expect` do not compile:
///
/// ```compile_fail,E0277
/// # use simpledynamo_actors::entity::Rows;
/// fn first(lines: Rows<u64, String>) -> Option<String> {
///     lines.get(&1).unwrap()
/// }
/// ```
#[must_use = "return this error from `try_handle` or `try_look`"]
pub struct Unloaded(());

impl<K, V> Table<K, V> {
    /// Declares a table. Its name is stored, and so must never change.
    ///
    /// # Panics
    /// Unless the name consists of 1 to 64 ASCII letters, digits, `_`, `-` and `.`. In a constant,
    /// that is a compile error.
    #[must_use]
    pub const fn new(name: &'static str) -> Table<K, V> {
        assert!(is_valid_name(name), "a table's name has 1 to 64 ASCII letters, digits, _, - or .");
        Table {
            name,
            version: 1,
            from_older: |_, _| None,
            has_fixed_layout: false,
            keys: PhantomData,
        }
    }

    /// Declares a table of the runtime, whose rows are stored without their field names.
    pub(super) const fn with_fixed_layout(name: &'static str) -> Table<K, V> {
        Table { has_fixed_layout: true, ..Table::new(name) }
    }

    /// Sets the version of new rows, which is 1 by default. `from_older` migrates an older row each
    /// time that it is read. It gets the row's version, and bytes for [`decode`](super::decode).
    #[must_use]
    pub const fn version(
        self,
        version: u64,
        from_older: fn(u64, &[u8]) -> Option<V>,
    ) -> Table<K, V> {
        Table { version, from_older, ..self }
    }
}

impl<K: TableKey, V: Serialize + DeserializeOwned> Table<K, V> {
    pub(super) fn name(self) -> &'static str {
        self.name
    }

    pub(super) fn key_type(self) -> KeyType {
        key::key_type::<K>()
    }

    fn encode(self, row: &V) -> Result<Value, String> {
        let value = if self.has_fixed_layout {
            encode_fixed(row)
        } else {
            encode_with_defaults(row, check_decoding::<V>, decode_without::<V>)
        };
        let failure = |why| format!("a row of the table {} cannot be encoded: {why}", self.name);
        Ok(join_row(self.version, &value.map_err(failure)?))
    }

    pub(super) fn decode(self, key: &[u8], row: &[u8]) -> Result<(K, V), DecodeError> {
        let Table { name, version, from_older, .. } = self;
        let failure = |why: &dyn fmt::Display| {
            let key = self.key_type().show(key);
            format!("a row of the table {name} cannot be read: {why} (key {key:.200})")
        };
        let malformed = || DecodeError::new(failure(&"it does not fit the key type"));
        let key = key::decode(key).ok_or_else(malformed)?;
        let row = match split_row(row).ok_or_else(malformed)? {
            (stored, _) if stored > version => {
                let text = format!(
                    "a row of the table {name} has version {stored}, and this program {version}: start the newer program"
                );
                Err(DecodeError::needs_other_program("a newer version of a row", text))
            }
            (stored, value) if stored < version => from_older(stored, value).ok_or_else(|| {
                DecodeError::new(failure(&format_args!("version {stored} has no migration")))
            }),
            (_, value) => decode_with(value, reencode).map_err(|why| {
                let advice = "undo the edit of the type, or raise the table's version";
                DecodeError { text: format!("{}; {advice}", failure(&why)), ..why }
            }),
        };
        Ok((key, row?))
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Table<K, V> {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("name", &self.name).field("version", &self.version).finish()
    }
}
