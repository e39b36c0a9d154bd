//! Versions: the table files of the tree at one moment. A version is immutable, and keeps its files.

use super::descriptors::{lacks_descriptor, opening};
use lsm_tree::{
    InternalValue, KeyRange, SeqNo, Table, UserKey, merge::Merger,
    table::filter::standard_bloom::Builder,
};
use std::{ops::Bound, sync::Arc};

/// A row or a tombstone.
pub(super) type Entry = lsm_tree::Result<InternalValue>;
type Entries = Box<dyn Iterator<Item = Entry>>;

/// Sorted tables with disjoint keys.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) level: u8,
    pub(super) tables: Arc<[Table]>,
}

#[derive(Clone, Default)]
pub(crate) struct Version {
    /// The newest run is first. None is empty.
    pub(super) runs: Arc<[Run]>,
}

pub(super) fn keys(table: &Table) -> &KeyRange {
    &table.metadata.key_range
}

impl Run {
    /// The position of the first table that does not end before `key`.
    fn seek(&self, key: &[u8]) -> usize {
        self.tables.partition_point(|table| **keys(table).max() < *key)
    }
}

impl FromIterator<Run> for Version {
    fn from_iter<I: IntoIterator<Item = Run>>(runs: I) -> Version {
        Version { runs: runs.into_iter().filter(|run| !run.tables.is_empty()).collect() }
    }
}

impl Version {
    pub(super) fn tables(&self) -> impl DoubleEndedIterator<Item = &Table> {
        self.runs.iter().flat_map(|run| run.tables.iter())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.tables().map(|table| table.metadata.file_size).sum()
    }

    pub(super) fn level_0_runs(&self) -> usize {
        self.runs.partition_point(|run| run.level == 0)
    }

    /// The newest entry of a key.
    pub(super) fn get(&self, key: &[u8]) -> lsm_tree::Result<Option<InternalValue>> {
        let hash = Builder::get_hash(key);
        let tables = self.runs.iter().filter_map(|run| run.tables.get(run.seek(key)));
        let mut tables = tables.filter(|table| **keys(table).min() <= *key);
        tables
            .find_map(|table| opening(|| table.get(key, SeqNo::MAX, hash)).transpose())
            .transpose()
    }

    /// The newest entry of each key in `first..end`.
    pub(super) fn range(&self, first: &[u8], end: &[u8]) -> impl Iterator<Item = Entry> + use<> {
        let bounds = (Bound::Included(UserKey::from(first)), Bound::Excluded(UserKey::from(end)));
        newest(self.runs.iter().map(|run| {
            let (tables, bounds) = (Arc::clone(&run.tables), bounds.clone());
            let within = run.seek(first)..tables.partition_point(|it| **keys(it).min() < *end);
            let open = move |at: usize| Some(range_of(tables.get(at)?.clone(), bounds.clone()));
            Box::new(within.filter_map(open).flatten()) as Entries
        }))
    }

    /// The newest entry of each key. Unlike [`Version::range`], this bypasses the block cache.
    pub(super) fn scan(&self) -> impl Iterator<Item = Entry> + use<> {
        let open = |table: Table| -> Entries {
            match opening(|| table.scan()) {
                Ok(entries) => Box::new(entries),
                Err(error) => Box::new(std::iter::once(Err(error))),
            }
        };
        let runs = self.runs.iter().map(|run| run.tables.to_vec());
        newest(runs.map(|tables| Box::new(tables.into_iter().flat_map(open)) as Entries))
    }

    /// Replaces each table by any number of tables. Each run must stay sorted and disjoint.
    pub(super) fn replace<T: IntoIterator<Item = Table>>(
        &self,
        by: impl Fn(&Table) -> T,
    ) -> Version {
        let run = |run: &Run| Run { tables: run.tables.iter().flat_map(&by).collect(), ..*run };
        self.runs.iter().map(run).collect()
    }

    pub(super) fn filter(&self, keeps: impl Fn(&Table) -> bool) -> Version {
        self.replace(|table| keeps(table).then(|| table.clone()))
    }

    /// Adds tables with disjoint keys as the newest of a level. Below level 0 they join its first run, if
    /// they can.
    pub(super) fn with(&self, level: u8, mut tables: Vec<Table>) -> Version {
        let mut runs = self.runs.to_vec();
        let at = runs.partition_point(|run| run.level < level);
        let is_apart =
            |old: &Table| !tables.iter().any(|new| keys(new).overlaps_with_key_range(keys(old)));
        if level > 0
            && runs.get(at).is_some_and(|run| run.level == level && run.tables.iter().all(is_apart))
        {
            tables.extend_from_slice(&runs.remove(at).tables);
        }
        tables.sort_by(|a, b| keys(a).min().cmp(keys(b).min()));
        runs.insert(at, Run { level, tables: tables.into() });
        Version::from_iter(runs)
    }
}

/// The entries of a table within the bounds. Each block may need a descriptor, and lsm-tree's
/// iterator cannot continue after an error, so a new one resumes behind the last key.
fn range_of(
    table: Table,
    (mut start, end): (Bound<UserKey>, Bound<UserKey>),
) -> impl Iterator<Item = Entry> {
    let mut entries = table.range((start.clone(), end.clone()));
    std::iter::from_fn(move || {
        let mut entry = entries.next()?;
        if entry.as_ref().is_err_and(lacks_descriptor) {
            let resume = || {
                entries = table.range((start.clone(), end.clone()));
                entries.next().transpose()
            };
            entry = opening(resume).transpose()?;
        }
        Some(entry.inspect(|entry| start = Bound::Excluded(entry.key.user_key.clone())))
    })
}

fn newest<I: Iterator<Item = Entries>>(runs: I) -> Entries {
    let mut last: Option<UserKey> = None;
    Box::new(Merger::new(runs.collect()).filter(move |entry| {
        let Ok(InternalValue { key, .. }) = entry else { return true };
        last.replace(key.user_key.clone()).as_ref() != Some(&key.user_key)
    }))
}
