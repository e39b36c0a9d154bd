//! The tables of a message: loads the rows that its handler reads, and applies its changes.

use super::{arity_error, handling::load};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    common::{args::SYNTAX, number::integer},
    entity::{
        HANDLER_TIME, Handled, HandlerRefusal, Handling, HandlingError, RefusalCause, Waiter,
    },
    frame::Frame,
    types::{
        entity::StoredEntity,
        tables::{LoadedRows, ReadBudget, StoredTables, TableChanges, split_row},
        tree::{Paging, TreeError, try_each},
    },
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

/// No further run begins once the earlier ones have taken this long, like one slow handler.
const RUNS_TIME_MAX: Duration = Duration::from_secs(1);
const SLOW_READS: &str =
    "its reads in turn take longer than 1 s: read the rows together, with `get_many` or `range`";
/// More changes take too long for a thread that also serves other requests.
const INLINE_CHANGES_MAX: usize = 1_000;
/// The most rows that `entity|rows` returns.
const LISTED_MAX: usize = 100;
/// The same for their bytes, unless the first row is larger.
const LISTED_BYTES_MAX: usize = 1 << 20;

/// Runs a handler until it has all the rows that it reads, and returns the last run's result.
pub(super) fn run_with_rows(
    type_name: &str,
    entity: &StoredEntity,
    handling: Handling<'_>,
) -> Result<Result<Handled, HandlingError>, Stop> {
    let handler = handling.message.handle;
    let tables = entity.tables.as_ref().filter(|tables| !tables.directory().is_empty());
    let Some(tables) = tables else { return Ok(handler(&handling)) };
    let failure = |why: String| {
        let refusal = HandlerRefusal::new(type_name, handling.name, why, RefusalCause::Failure);
        Ok(Err(HandlingError::Refused(refusal)))
    };
    let directory = Arc::clone(tables.directory());
    let mut loaded = Arc::new(LoadedRows { directory, ..LoadedRows::default() });
    let mut budget = ReadBudget::default();
    let before = HANDLER_TIME.get();
    loop {
        let queries = match handler(&Handling { rows: Some(&loaded), ..handling }) {
            Err(HandlingError::NeedsRows(queries)) => queries,
            result => return Ok(result),
        };
        if HANDLER_TIME.get() > before + RUNS_TIME_MAX {
            return failure(SLOW_READS.to_owned());
        }
        let answers = &mut Arc::make_mut(&mut loaded).answers;
        let mut excess = budget.spend_run().err();
        try_each(queries, |query| {
            if excess.is_none() {
                let rows = tables.answer(&query, &mut budget)?;
                excess = rows.map(|rows| answers.insert(query, rows)).err();
            }
            Ok(())
        })?;
        if let Some(why) = excess {
            return failure(why);
        }
    }
}

/// Applies a handler's changes to the entity that results from its message. Returns the reason if
/// they are refused.
pub(super) fn apply(
    exec: &Execution,
    entity: &mut StoredEntity,
    changes: &TableChanges,
) -> Result<Option<String>, Stop> {
    let context = exec.context();
    if !changes.has_writes() {
        return Ok(None);
    }
    if let Err(why) = changes.check_row_sizes(context.value_bytes_max) {
        return Ok(Some(why));
    }
    let is_inline = context.entities.waiter() != Waiter::Unlimited && !exec.is_offloaded();
    if is_inline && changes.rows().count() > INLINE_CHANGES_MAX {
        return Err(Stop::Standalone);
    }
    let paging = *context.paging.unwrap_or(&Paging::DEFAULT);
    entity.tables = StoredTables::changed(entity.tables.take(), changes, paging)?;
    Ok(None)
}

pub(super) fn rows(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, selection @ ..] = args else { return Err(arity_error(args).into()) };
    let entity = load(exec, key)?;
    let mut directory = entity.tables.iter().flat_map(|tables| tables.directory().iter());
    let [table, position, count] = selection else {
        let tables = directory.map(|(name, info)| {
            let key_type = Frame::text(info.key_type.to_string());
            Frame::Array(vec![Frame::text(name.clone()), key_type, Frame::length(info.rows)])
        });
        return Ok(Frame::Array(tables.collect()));
    };
    let number = |arg: &Bytes| integer(arg).and_then(|it| usize::try_from(it).ok()).ok_or(SYNTAX);
    let start = number(position)?;
    let end = start.saturating_add(number(count)?.min(LISTED_MAX));
    let found = directory.find(|(name, _)| name.as_bytes() == table);
    let Some((tables, (name, info))) = entity.tables.as_ref().zip(found) else {
        return Ok(Frame::Array(Vec::new()));
    };
    let rows =
        tables.rows_within(name, start..end, LISTED_BYTES_MAX)?.into_iter().map(|(key, row)| {
            let (version, value) = split_row(&row).ok_or(TreeError::Corrupt)?;
            let key = Frame::text(info.key_type.show(&key));
            Ok(Frame::Array(vec![key, Frame::count(version), Frame::bulk(value)]))
        });
    rows.collect::<Result<_, Stop>>().map(Frame::Array)
}
