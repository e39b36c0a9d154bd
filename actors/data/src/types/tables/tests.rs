//! Tests of tables: a handler's view against a map, and the stored forms.

use super::*;
use crate::{
    rdb,
    types::{KeyData, LiveKey, StoredEntity, tree::tests::TestRng},
    value::{Datum, database::Database},
};
use std::{ops::Bound, rc::Rc};

/// One name is a prefix of another.
const TABLES: [&str; 3] = ["a", "a.b", "b"];

fn key_type() -> KeyType {
    KeyType::from_codes(&[1]).unwrap()
}

fn key(number: usize) -> Value {
    vec![number as u8].into()
}

#[derive(Clone, Debug)]
enum Step {
    Write(&'static str, Value, Option<Value>),
    Clear(&'static str),
    Read(RowQuery),
    Count(&'static str),
}

fn draw_step(rng: &mut TestRng) -> Step {
    let table = rng.pick(&TABLES);
    let mut bound = || match rng.below(3) {
        0 => Bound::Unbounded,
        1 => Bound::Included(key(rng.below(40))),
        _ => Bound::Excluded(key(rng.below(40))),
    };
    let range = RowQuery::range(table, bound(), bound(), 0);
    match rng.below(100) {
        0..45 => Step::Write(table, key(rng.below(40)), Some(join_row(1, &key(rng.below(256))))),
        45..65 => Step::Write(table, key(rng.below(40)), None),
        65..75 => Step::Read(RowQuery::one_key(table, &key(rng.below(40)))),
        75..93 => {
            let limit = rng.pick(&[0, 1, 3, usize::MAX]);
            Step::Read(RowQuery { is_descending: rng.below(2) == 0, limit, ..range })
        }
        93..99 => Step::Count(table),
        _ => Step::Clear(table),
    }
}

/// Runs the steps like a handler, until a run is complete. Returns the results of its reads.
fn handle(stored: &mut Option<StoredTables>, steps: &[Step]) -> (Vec<String>, usize) {
    let directory = stored.as_ref().map(|it| Arc::clone(it.directory())).unwrap_or_default();
    let mut loaded = LoadedRows { directory, ..LoadedRows::default() };
    for runs in 1.. {
        let mut access = TableAccess::new(Some(Arc::new(loaded.clone())));
        TABLES.iter().for_each(|table| access.open(table, &key_type()).unwrap());
        let results = steps.iter().map_while(|step| match step.clone() {
            Step::Write(table, key, row) => Some(format!("{:?}", access.write(table, key, row))),
            Step::Clear(table) => {
                access.clear(table);
                Some(String::new())
            }
            Step::Read(query) => Some(format!("{:?}", access.read(query)?)),
            Step::Count(table) => Some(access.count(table)?.to_string()),
        });
        let results = results.collect();
        match access.finish() {
            Ok(changes) => {
                *stored = StoredTables::changed(stored.take(), &changes, Paging::TINY).unwrap();
                return (results, runs);
            }
            Err(queries) => loaded.answers.extend(queries.into_iter().map(|query| {
                let rows = stored.as_ref().unwrap().answer(&query, &mut ReadBudget::default());
                (query, rows.unwrap().unwrap())
            })),
        }
    }
    unreachable!()
}

#[test]
fn a_handler_sees_a_map() {
    for seed in 0..crate::seeds::by_scale(4, 40) {
        let rng = &mut TestRng(seed);
        let mut stored = None;
        let mut model: BTreeMap<&str, BTreeMap<Value, Value>> =
            TABLES.map(|table| (table, BTreeMap::new())).into();
        for _ in 0..100 {
            let steps = Vec::from_iter((0..rng.below(20)).map(|_| draw_step(rng)));
            let expected = steps.iter().map(|step| match step.clone() {
                Step::Write(table, key, row) => {
                    let rows = model.get_mut(table).unwrap();
                    rows.remove(&key);
                    rows.extend(row.map(|row| (key, row)));
                    "Ok(())".to_owned()
                }
                Step::Clear(table) => {
                    model.insert(table, BTreeMap::new());
                    String::new()
                }
                Step::Read(RowQuery { table, start, end, is_descending, limit }) => {
                    let mut rows = Vec::from_iter(model[&*table].clone());
                    rows.retain(|(key, _)| {
                        *key >= start && end.as_ref().is_none_or(|end| key < end)
                    });
                    if is_descending {
                        rows.reverse();
                    }
                    rows.truncate(limit);
                    format!("{rows:?}")
                }
                Step::Count(table) => model[table].len().to_string(),
            });
            let expected: Vec<_> = expected.collect();
            assert_eq!(handle(&mut stored, &steps).0, expected, "seed {seed}: {steps:?}");
            for (table, rows) in &model {
                let read = stored.as_ref().map(|it| it.rows_at(table, 0..usize::MAX).unwrap());
                assert_eq!(read.unwrap_or_default(), Vec::from_iter(rows.clone()), "seed {seed}");
            }
        }
    }
}

fn filled(rows: usize, bytes: usize) -> Option<StoredTables> {
    let row = |number| Step::Write(TABLES[number % 2], key(number), Some(vec![1; bytes].into()));
    let mut stored = None;
    assert_eq!(handle(&mut stored, &Vec::from_iter((0..rows).map(row))).1, 1);
    stored
}

#[test]
fn a_handler_that_drains_a_table_runs_only_a_few_times() {
    let first = Step::Read(RowQuery::range("a", Bound::Unbounded, Bound::Unbounded, 1));
    let steps = (0..100).flat_map(|at| [first.clone(), Step::Write("a", key(2 * at), None)]);
    assert_eq!(handle(&mut filled(200, 1), &Vec::from_iter(steps)).1, 9);
}

#[test]
fn removals_load_only_the_rows_that_they_hide() {
    let removals = (0..50).map(|at| Step::Write("a", key(2 * at), None));
    let all = RowQuery::range("a", Bound::Unbounded, Bound::Unbounded, 1);
    let last = Step::Read(RowQuery { is_descending: true, ..all });
    // The budget ends at 16 of these rows.
    let mut stored = None;
    for at in 0..60 {
        handle(&mut stored, &[Step::Write("a", key(2 * at), Some(vec![1; 1 << 20].into()))]);
    }
    assert_eq!(handle(&mut stored, &Vec::from_iter(removals.chain([last]))).1, 2);
}

#[test]
fn the_number_of_tables_is_limited() {
    let mut access = TableAccess::new(None);
    let opened =
        (0..=TABLES_MAX).take_while(|it| access.open(&it.to_string(), &key_type()).is_ok());
    assert_eq!(opened.count(), TABLES_MAX);
    for count in [TABLES_MAX, TABLES_MAX + 1] {
        let mut to = Packer::default();
        to.number(count as u64);
        for table in 0..count {
            to.bytes(format!("{table:03}").as_bytes());
            to.raw(&[1, 1, 1]);
        }
        assert_eq!(read_directory(to.into_bytes().into()).is_some(), count == TABLES_MAX);
    }
}

fn entity(tables: Option<StoredTables>) -> KeyData {
    let entity = StoredEntity { version: 1, state: "s".into(), tables, ..StoredEntity::default() };
    KeyData::Entity(Rc::new(entity))
}

/// Existing data directories and backups contain these bytes.
#[test]
fn the_stored_forms_never_change() {
    let datum = entity(filled(2, 1)).store(None);
    let header = b"\xff\xff\xff\xff\xff\xff\xff\xff\x81\0\x01\x01s\0\0\0\0\0\
        \x02\x01a\x01\x01\x01\x03a.b\x01\x01\x01";
    assert_eq!(&**datum.entity_header().unwrap(), header);
    assert!(
        matches!(datum, Datum::Paged { .. })
            && datum.kind_name() == "entity"
            && datum.listed() == (None, None)
    );
    let rows = b"\xfa\x0bdynamo-rows\x0e\x03a\0\0\x01\x01\x05a.b\0\x01\x01\x01";
    let dump = rdb::dump(&mut LiveKey::of(&datum).unwrap().content).unwrap();
    assert_eq!(dump[..dump.len() - 10], [&[200, header.len() as u8], &header[..], rows].concat());
    // Without its tree, the header is malformed.
    let packed = Datum::Packed {
        kind: crate::value::CollectionType::Entity,
        value: header[..].into(),
        expires_at: None,
    };
    assert!(LiveKey::of(&packed).unwrap().content.collection::<StoredEntity>().is_none());
}

fn all_rows(mut content: KeyData) -> MemoryTables {
    let entity = content.collection::<StoredEntity>().unwrap();
    MemoryTables::of(entity.tables.as_ref().unwrap()).unwrap()
}

#[test]
fn a_backup_has_all_rows_and_writes_them_in_chunks() {
    let content = entity(filled(200, 5_000));
    let mut live = LiveKey { content: content.clone(), expires_at: Some(9) };
    let mut chunks = Vec::new();
    rdb::write_key_in_chunks(Database::ZERO, b"t/n", &mut live, |it| chunks.push(it)).unwrap();
    assert!(chunks.len() > 2 && chunks.iter().all(|chunk| chunk.len() < 400_000));
    let mut file = rdb::File::part(chunks.concat().repeat(2).into());
    for _ in 0..2 {
        let entry = file.next_entry().unwrap().unwrap();
        assert_eq!((&entry.key[..], entry.expires_at), (&b"t/n"[..], Some(9)));
        assert!(all_rows(entry.content) == all_rows(content.clone()));
    }
    assert!(rdb::File::part(chunks[0].clone().into()).next_entry().is_err());
}

#[test]
fn a_damaged_dump_is_refused_or_consistent() {
    let dump = rdb::dump(&mut entity(filled(4, 1))).unwrap();
    let body = &dump[..dump.len() - 10];
    for (at, byte) in (0..body.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
        let mut damaged = body.to_vec();
        damaged[at] = byte;
        rdb::fuzz(&damaged);
        // A checksum of 0 is not checked.
        damaged.extend([0; 10]);
        if let Ok(content @ KeyData::Entity(_)) = rdb::restore(&damaged.into()) {
            assert_eq!(total_rows(&all_rows(content).directory()), Some(4));
        }
    }
}
