//! The tables of one run of a handler, which its context and its [`Rows`](super::Rows) share.

use super::{Loaded, Unloaded};
use simpledynamo_data::{
    entity::RefusalCause,
    types::tables::{LoadedRows, MemoryTables, ReadBudget, RowQuery, TableAccess, TableChanges},
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

/// The state is `None` after the run.
#[derive(Clone, Debug)]
pub(in crate::entity) struct TableRun(Arc<Mutex<Option<RunState>>>);

#[derive(Debug, Default)]
struct RunState {
    access: TableAccess,
    /// The first reason to refuse the message.
    failure: Option<(String, RefusalCause)>,
    /// The source of all rows in a unit test, whose message cannot be repeated.
    source: Option<(MemoryTables, ReadBudget)>,
}

/// A run's changes, or the reason and the cause of its refusal.
type CompleteRun = Result<TableChanges, (String, RefusalCause)>;

impl TableRun {
    pub(in crate::entity) fn new(loaded: Option<&Arc<LoadedRows>>) -> TableRun {
        TableRun::of(RunState { access: TableAccess::new(loaded.cloned()), ..RunState::default() })
    }

    /// Creates a run in which each read loads its rows at once, within the usual limits.
    pub(in crate::entity) fn with_all(tables: MemoryTables) -> TableRun {
        let loaded =
            LoadedRows { directory: Arc::new(tables.directory()), ..LoadedRows::default() };
        let access = TableAccess::new(Some(Arc::new(loaded)));
        TableRun::of(RunState {
            access,
            failure: None,
            source: Some((tables, ReadBudget::default())),
        })
    }

    fn of(state: RunState) -> TableRun {
        TableRun(Arc::new(Mutex::new(Some(state))))
    }

    /// `work` must run no code of the program, which could use the tables again.
    fn with_state<T>(&self, work: impl FnOnce(&mut RunState) -> T) -> T {
        match &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(state) => work(state),
            None => panic!("`Rows` is used after its handler has returned: call `cx.table` again"),
        }
    }

    pub(super) fn access<T>(&self, work: impl FnOnce(&mut TableAccess) -> T) -> T {
        self.with_state(|state| work(&mut state.access))
    }

    pub(super) fn read<T>(&self, read: impl Fn(&mut TableAccess) -> Option<T>) -> Loaded<T> {
        self.with_state(|RunState { access, failure, source }| {
            loop {
                if let Some(result) = read(access) {
                    return Ok(result);
                }
                let (tables, budget) = source.as_mut().ok_or(Unloaded(()))?;
                if let Err(why) = access.load_from(tables, budget) {
                    failure.get_or_insert((why, RefusalCause::Failure));
                    return Err(Unloaded(()));
                }
            }
        })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.with_state(|state| state.failure.is_some())
    }

    /// Refuses the message, whatever the handler does with the error.
    pub(super) fn fail(&self, why: String, cause: RefusalCause) -> Unloaded {
        self.with_state(|state| {
            state.failure.get_or_insert((why, cause));
        });
        Unloaded(())
    }

    /// Ends the run. A handler that has ignored an [`Unloaded`] may have done anything, so the
    /// result of this function takes precedence over its refusal or panic.
    ///
    /// # Errors
    /// The run is incomplete, and needs the answers to these queries.
    pub(in crate::entity) fn finish(&self) -> Result<CompleteRun, BTreeSet<RowQuery>> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let RunState { access, failure, .. } = state.unwrap_or_default();
        access.finish().map(|changes| failure.map_or(Ok(changes), Err))
    }
}
