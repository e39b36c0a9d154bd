//! Salvage: reads the intact rows of a damaged store, and skips the damage.
//!
//! The engine writes to any directory that it opens, so it gets a scratch copy and the damaged
//! store stays unchanged. The copy shares the immutable table files through hard links.
//!
//! A key whose newest row is damaged is missing or has an older value. A damaged block hides some
//! intact rows next to it. A store without an intact manifest cannot be read.

use super::{
    StoreError, chain_row, commit_log,
    engine::Engine,
    memtable::Memtable,
    page_row::{self, INDEX_TABLE, KeyAddress, PAGE_TABLE},
    row::{self, ABSENT_FLOOR, CEILING, DATA_TABLE},
    set_aside::log_of_damaged,
};
use simpledynamo_protocol::{
    chain::StoredChains,
    effect::{PageWrite, Write},
    record::Key,
};
use std::{collections::BTreeMap, fs, io, ops::Range, path::Path};

/// The name of the scratch copy, beside the damaged store.
const SCRATCH: &str = "store.salvage";

/// Receives each intact row, as the write that stores it.
type Visit<'a> = &'a mut dyn FnMut(Write) -> Result<(), StoreError>;

/// Visits the intact rows of the damaged store at `path`, except those with the node's state as a
/// chain member. Returns the number of damaged parts that were skipped.
pub(super) fn read(path: &Path, visit: Visit<'_>) -> Result<u64, StoreError> {
    let scratch = path.with_file_name(SCRATCH);
    let remove = || match fs::remove_dir_all(&scratch) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(StoreError::io(&scratch, "remove", e)),
        _ => Ok(()),
    };
    remove()?;
    let skipped = copy(path, &scratch)
        .map_err(|e| StoreError::io(path, "copy", e))
        .and_then(|()| Engine::open_damaged(&scratch))
        .and_then(|(engine, gaps)| Ok(gaps + read_rows(&engine, &log_of_damaged(path), visit)?));
    let removed = remove();
    skipped.and_then(|skipped| removed.map(|()| skipped))
}

/// Copies a directory of the store. The immutable table files are shared, if that is possible.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&source, &target)?;
        } else if !from.ends_with("tables") || fs::hard_link(&source, &target).is_err() {
            fs::copy(&source, &target)?;
        }
    }
    Ok(())
}

fn read_rows(engine: &Engine, log: &Path, visit: Visit<'_>) -> Result<u64, StoreError> {
    let mut logged = Memtable::default();
    let gaps =
        commit_log::salvage(log, engine.checkpoint(), &mut |key, value| logged.set(key, value))?;
    let (mut bad_rows, mut paged_keys) = (0, BTreeMap::new());
    let mut take = |row_key: &[u8], value: &[u8]| match decode(row_key, value, &mut paged_keys) {
        Ok(write) => write.map_or(Ok(()), &mut *visit),
        Err(_) => {
            bad_rows += 1;
            Ok(())
        }
    };
    // A page's row does not name its key, so all other tables go first.
    let mut bad_blocks = 0;
    for tables in [0..INDEX_TABLE, INDEX_TABLE..PAGE_TABLE, PAGE_TABLE..PAGE_TABLE + 1] {
        bad_blocks += scan(engine, &tables, &mut |row_key, value| match logged.get(row_key) {
            Some(_newer) => Ok(()),
            None => take(row_key, value),
        })?;
        for row in logged.sorted() {
            let is_selected = row.key().first().is_some_and(|table| tables.contains(table));
            row.value().filter(|_| is_selected).map_or(Ok(()), |value| take(row.key(), value))?;
        }
    }
    Ok(gaps + bad_blocks + bad_rows)
}

type VisitBytes<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), StoreError>;

/// Visits the rows of some tables in order. After an error the scan resumes at a later ring position
/// of the last table, and doubles the distance until a read succeeds.
/// Returns the number of damaged parts.
fn scan(engine: &Engine, tables: &Range<u8>, visit: VisitBytes<'_>) -> Result<u64, StoreError> {
    let snapshot = engine.version();
    let (mut from, end) = (vec![tables.start], vec![tables.end]);
    let (mut position, mut step, mut damaged) = (0_u64, 0_u64, 0);
    'resume: loop {
        for row in engine.range(&snapshot, (from, end.clone())) {
            let Ok((row_key, value)) = row else {
                damaged += u64::from(step == 0);
                step = step.saturating_mul(2).max(1);
                let Some(next) = position.checked_add(step) else { return Ok(damaged) };
                from = [&[tables.end - 1][..], &next.to_be_bytes()].concat();
                position = next;
                continue 'resume;
            };
            if let Some(([DATA_TABLE..=PAGE_TABLE, prefix @ ..], _)) =
                row_key.split_first_chunk::<9>()
            {
                position = u64::from_be_bytes(*prefix);
            }
            step = 0;
            visit(&row_key, &value)?;
        }
        return Ok(damaged);
    }
}

/// Returns the write that stores a row, or `None` if the row is not restored. `paged_keys` collects
/// the keys that may have pages.
fn decode(
    row_key: &[u8],
    value: &[u8],
    paged_keys: &mut BTreeMap<KeyAddress, Key>,
) -> Result<Option<Write>, row::Damage> {
    Ok(match row_key {
        [DATA_TABLE, ..] => {
            let (key, record) = row::decode(row_key, value)?;
            if record.pages.is_some() {
                paged_keys.insert(KeyAddress::of(&key), key.clone());
            }
            Some(Write::Put(key, record))
        }
        [INDEX_TABLE, ..] => {
            let key = page_row::decode_index(row_key, value)?;
            paged_keys.insert(KeyAddress::of(&key), key);
            None
        }
        [PAGE_TABLE, ..] => {
            let (address, name) = page_row::decode_name(row_key)?;
            let page = PageWrite::Add(vec![(name, page_row::decode_page(row_key, value)?)]);
            paged_keys.get(&address).map(|key| Write::Pages(key.clone(), page))
        }
        CEILING => Some(Write::Ceiling(row::decode_number(row_key, value)?)),
        ABSENT_FLOOR => Some(Write::AbsentFloor(row::decode_number(row_key, value)?)),
        _ if row_key.starts_with(chain_row::CONFIG) => {
            let mut chains = StoredChains::default();
            chain_row::add(&mut chains, row_key, value)?;
            chains.configs.pop_first().map(|(range, record)| Write::Config(range, record))
        }
        _ => None,
    })
}
