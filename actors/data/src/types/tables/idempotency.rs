//! Idempotency tables: the hidden tables in which an entity keeps its further idempotency keys.
//!
//! Each hour has a table, so that expired keys are dropped without a read of their pages. The tables
//! share the tree of the user's tables, and their names sort behind all valid names. A row's key is
//! the idempotency key. Its value has the time, the digest and the reply.

use super::{StoredTables, tree_key};
use crate::{
    types::{
        packed::{Packer, Unpacker},
        tree::{Paging, TreeError, TreeResult, try_map},
    },
    value::WallMillis,
};
use bytes::Bytes;

/// How long an idempotency key is remembered, in milliseconds.
pub(crate) const RETENTION: WallMillis = 3_600_000;
/// More than a row adds to its idempotency key and its reply.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 64;
const NAME_PREFIX: char = '~';
/// A name has the hour in six hexadecimal digits, which last until the year 3883.
const HOUR_MAX: u64 = 0xff_ffff;

/// The result of a message with an idempotency key, kept to answer repetitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdempotencyRecord {
    pub id: Bytes,
    /// When the message was handled.
    pub at: WallMillis,
    pub reply: Bytes,
    /// A hash of the message, or 0 if it is not known.
    pub digest: u64,
}

impl IdempotencyRecord {
    pub(crate) fn expires_at(&self) -> WallMillis {
        self.at.saturating_add(RETENTION)
    }

    fn row(&self) -> Bytes {
        let mut to = Packer::with_capacity(self.reply.len() + 2 * size_of::<u64>());
        to.number(self.at);
        to.fixed64(self.digest);
        to.raw(&self.reply);
        to.into_bytes()
    }

    fn of_row(id: &Bytes, row: Bytes) -> Option<IdempotencyRecord> {
        let mut from = Unpacker::from(row);
        let at = from.number()?;
        let digest = from.fixed64()?;
        Some(IdempotencyRecord { id: id.clone(), at, digest, reply: from.rest() })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HourTable {
    hour: u64,
    /// When its newest key expires.
    until: WallMillis,
    rows: usize,
}

impl HourTable {
    fn name(&self) -> String {
        format!("{NAME_PREFIX}{:06x}", self.hour)
    }
}

pub(super) fn is_hidden_name(name: &str) -> bool {
    name.starts_with(NAME_PREFIX)
}

/// The directory of an entity's idempotency tables, in ascending order of their hours.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdempotencyTables(Vec<HourTable>);

impl IdempotencyTables {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of keys, including expired ones.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.0.iter().map(|table| table.rows).sum()
    }

    /// The name and the number of rows of each table.
    pub(crate) fn row_counts(&self) -> impl Iterator<Item = (String, usize)> {
        self.0.iter().map(|table| (table.name(), table.rows))
    }

    /// The times at which the tables can be dropped.
    pub(crate) fn expiries(&self) -> impl Iterator<Item = WallMillis> {
        self.0.iter().map(|table| table.until)
    }

    pub(crate) fn find(
        &self,
        tables: Option<&StoredTables>,
        id: &Bytes,
        now: WallMillis,
    ) -> TreeResult<Option<IdempotencyRecord>> {
        let Some(StoredTables { tree, .. }) = tables else { return Ok(None) };
        let live = self.0.iter().filter(|table| table.until > now);
        let rows = try_map(live, |table| tree.get(&tree_key(&table.name(), id)))?;
        let decode = |row| IdempotencyRecord::of_row(id, row).ok_or(TreeError::Corrupt);
        let records = try_map(rows.into_iter().flatten(), decode)?;
        Ok(records.into_iter().find(|record| record.expires_at() > now))
    }

    pub(crate) fn insert(
        &mut self,
        tables: &mut Option<StoredTables>,
        record: &IdempotencyRecord,
        paging: Paging,
    ) -> TreeResult<()> {
        let hour = (record.at / RETENTION).min(HOUR_MAX);
        // A node's clock may be behind that of an earlier writer.
        let index = self.0.partition_point(|table| table.hour < hour);
        if self.0.get(index).is_none_or(|table| table.hour != hour) {
            self.0.insert(index, HourTable { hour, until: 0, rows: 0 });
        }
        let table = self.0.get_mut(index).ok_or(TreeError::Corrupt)?;
        let tree = &mut tables.get_or_insert_with(|| StoredTables::empty(paging)).tree;
        let replaced = tree.insert(tree_key(&table.name(), &record.id), record.row())?;
        table.rows += usize::from(replaced.is_none());
        table.until = table.until.max(record.expires_at());
        Ok(())
    }

    /// Drops the tables all of whose keys have expired.
    pub(crate) fn drop_expired(
        &mut self,
        tables: &mut Option<StoredTables>,
        now: WallMillis,
    ) -> TreeResult<()> {
        let Some(StoredTables { tree, .. }) = tables else { return Ok(()) };
        let mut end = tree.len();
        for table in self.0.iter().rev() {
            let start = end.checked_sub(table.rows).ok_or(TreeError::Corrupt)?;
            if table.until <= now {
                tree.remove_range(start..end)?;
            }
            end = start;
        }
        self.0.retain(|table| table.until > now);
        tables.take_if(|tables| tables.tree.is_empty());
        debug_assert_eq!(tables.as_ref().map_or(0, StoredTables::hidden_rows), self.rows());
        Ok(())
    }

    pub(in crate::types) fn write_to(&self, to: &mut Packer) {
        to.number(self.0.len() as u64);
        for HourTable { hour, until, rows } in &self.0 {
            [*hour, *until, *rows as u64].into_iter().for_each(|number| to.number(number));
        }
    }

    /// `None` if the input is malformed, or lists no table.
    pub(in crate::types) fn read_from(from: &mut Unpacker) -> Option<IdempotencyTables> {
        let mut tables: Vec<HourTable> = Vec::new();
        let mut total = 0_usize;
        for _ in 0..from.number().filter(|count| *count > 0)? {
            let follows = |hour: &u64| tables.last().is_none_or(|last| last.hour < *hour);
            let hour = from.number().filter(|hour| *hour <= HOUR_MAX && follows(hour))?;
            let until = from.number()?;
            let rows = usize::try_from(from.number()?).ok().filter(|rows| *rows > 0)?;
            total = total.checked_add(rows)?;
            tables.push(HourTable { hour, until, rows });
        }
        Some(IdempotencyTables(tables))
    }
}
