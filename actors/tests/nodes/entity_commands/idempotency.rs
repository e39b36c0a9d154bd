//! Idempotency tables: their hours, the end of their entity, backups, and keys of older formats.

use super::{Do, HOUR, Keys, Probe, VALUE_BYTES, args_of, note};
use bytes::Bytes;
use simpledynamo_actors::entity;
use simpledynamo_data::{
    entity as commands,
    frame::Frame,
    types::{KeyData, StoredEntity},
    value::{Datum, Key},
};

impl Keys {
    /// Returns the number of notes when the message with this id was handled.
    fn keyed(&mut self, id: usize) -> usize {
        self.once(&format!("id-{id}"), note("")).unwrap()
    }

    fn probe(&self) -> &Datum {
        &self.stored[&Key::from("probe/a")].0
    }

    /// The numbers of inline keys, and of keys in tables.
    fn key_counts(&self) -> (usize, usize) {
        let entity = StoredEntity::without_tables(self.probe()).unwrap();
        (entity.idempotency.len(), entity.idempotency_tables.rows())
    }
}

#[test]
fn further_keys_stay_in_the_entity_and_belong_to_their_messages() {
    let mut keys = Keys::new();
    for _ in 0..2 {
        (1..=300).for_each(|id| assert_eq!(keys.keyed(id), id));
    }
    assert_eq!((keys.stored.len(), keys.key_counts()), (1, (0, 300)));
    assert!(keys.once("id-300", note("other")).unwrap_err().contains("another message"));
    let listing = keys.execute(&args_of(commands::tables(b"probe/a")));
    assert_eq!(listing, Ok(Frame::Array(Vec::new())));
}

#[test]
fn a_key_lasts_for_an_hour_and_its_table_for_an_hour_after_its_last_key() {
    let mut keys = Keys::new();
    (1..=70).for_each(|id| _ = keys.keyed(id));
    keys.run_until(HOUR - 1);
    keys.keyed(71);
    keys.run_until(HOUR + 1);
    assert_eq!([72, 71, 70, 70].map(|id| keys.keyed(id)), [72, 71, 73, 73]);
    assert_eq!(keys.key_counts(), (0, 73));
    keys.run_until(2 * HOUR);
    assert_eq!((keys.keyed(72), keys.key_counts()), (72, (0, 2)));
    keys.run_until(2 * HOUR + 1);
    assert!(matches!(keys.probe(), Datum::Packed { .. }) && keys.probe().due_at().is_none());
}

#[test]
fn a_node_with_a_slower_clock_finds_and_adds_keys() {
    let mut keys = Keys::new();
    keys.context.wall = 5 * HOUR;
    (1..=70).for_each(|id| _ = keys.keyed(id));
    keys.context.wall = 5 * HOUR - 1;
    assert_eq!([70, 71, 71].map(|id| keys.keyed(id)), [70, 71, 71]);
    keys.run_until(6 * HOUR - 1);
    assert_eq!((keys.keyed(70), keys.key_counts()), (70, (0, 70)));
}

#[test]
fn the_keys_outlast_the_end_of_their_entity() {
    let mut keys = Keys::new();
    (1..=70).for_each(|id| _ = keys.keyed(id));
    keys.ask("a", Do::End).unwrap();
    keys.run_until(HOUR);
    assert_eq!((keys.keyed(70), keys.notes("a").len()), (70, 0));
    keys.run_until(HOUR + 1);
    assert_eq!(keys.live_keys(), 0);
}

#[test]
fn a_record_that_is_too_large_for_a_row_is_spilled() {
    let mut keys = Keys::new();
    let id = "x".repeat(VALUE_BYTES - 20);
    assert_eq!([keys.once(&id, note("")), keys.once(&id, note(""))], [Ok(1), Ok(1)]);
    assert_eq!(keys.stored.len(), 2);
}

#[test]
fn a_dump_has_the_keys() {
    for has_ended in [false, true] {
        let mut keys = Keys::new();
        (1..=70).for_each(|id| _ = keys.keyed(id));
        if has_ended {
            keys.ask("a", Do::End).unwrap();
        }
        let Ok(Frame::Bulk(dump)) = keys.redis("dump probe/a") else { panic!("no dump") };
        let restore = ["restore".into(), "probe/a".into(), "0".into(), Bytes::from_owner(dump)];
        let mut other = Keys::new();
        other.execute(&restore).unwrap();
        assert_eq!((other.keyed(70), other.key_counts()), (70, (0, 70)));
    }
}

impl Keys {
    /// Returns the command that rewinds the entity to its present state.
    fn rewind_command(&mut self) -> [Bytes; 5] {
        let Ok(Frame::Bulk(dump)) = self.redis("dump probe/a") else { panic!("no dump") };
        self.context.wall += 1;
        let dump = Bytes::from_owner(dump);
        ["restore".into(), "probe/a".into(), "0".into(), dump, "replace".into()]
    }

    /// Handles a message whose record is spilled without a row, as release 0.6.0 stores it.
    fn spilled_without_row(&mut self, id: usize) {
        let before = StoredEntity::without_tables(self.probe()).unwrap();
        self.large(id);
        let state = StoredEntity::without_tables(self.probe()).unwrap().state;
        let entity = StoredEntity { state, spilled_until: self.context.wall + HOUR, ..before };
        let stored = KeyData::Entity(entity.into()).store(None);
        self.stored.get_mut(&Key::from("probe/a")).unwrap().0 = stored;
    }

    /// Like `keyed`, with a record that is too large for a row.
    fn large(&mut self, id: usize) -> usize {
        self.once(&format!("{id}{}", "x".repeat(VALUE_BYTES - 20)), note("")).unwrap()
    }
}

#[test]
fn a_rewound_entity_forgets_only_its_later_keys() {
    // The records are inline, or in tables.
    for earlier in [10, 70] {
        let mut keys = Keys::new();
        (1..=earlier).for_each(|id| _ = keys.keyed(id));
        let rewind = keys.rewind_command();
        (1..=3).for_each(|id| _ = keys.keyed(earlier + id));
        let (_, other) = entity::ask_once::<Probe, _>("b", &note(""), "other").unwrap();
        let other_reply = keys.execute(&args_of(other.clone()));
        keys.context.wall += 1;
        keys.execute(&rewind).unwrap();

        // A further spilled record must not revive the later ones.
        assert_eq!(keys.large(0), earlier + 1);
        for _ in 0..2 {
            assert_eq!(
                [1, 2, 3].map(|id| keys.keyed(earlier + id)),
                [2, 3, 4].map(|it| earlier + it)
            );
            (1..=earlier).for_each(|id| assert_eq!(keys.keyed(id), id));
        }
        assert_eq!((keys.execute(&args_of(other)), keys.notes("b").len()), (other_reply, 1));
    }
}

#[test]
fn a_rewound_entity_forgets_only_its_later_large_records() {
    let mut keys = Keys::new();
    keys.large(1);
    let rewind = keys.rewind_command();
    assert_eq!([2, 3].map(|id| keys.large(id)), [2, 3]);
    assert_eq!(keys.stored.len(), 4, "the records are spilled");
    keys.execute(&rewind).unwrap();
    assert_eq!([4, 3, 2, 1, 3].map(|id| keys.large(id)), [2, 3, 4, 1, 3]);
    keys.run_until(3 * HOUR);
    assert_eq!((keys.live_keys(), keys.key_counts()), (1, (0, 0)));
}

#[test]
fn a_record_without_a_row_counts_unless_its_entity_is_rewound_or_deleted() {
    let mut keys = Keys::new();
    keys.keyed(1);
    keys.spilled_without_row(2);
    let rewind = keys.rewind_command();
    keys.spilled_without_row(3);
    assert_eq!([2, 3].map(|id| keys.large(id)), [2, 3]);
    keys.execute(&rewind).unwrap();
    assert_eq!([4, 3, 2].map(|id| keys.large(id)), [3, 4, 2]);
    keys.redis("del probe/a").unwrap();
    assert_eq!([5, 4, 2].map(|id| keys.large(id)), [1, 2, 3]);
}

#[test]
fn a_record_whose_spilled_reply_is_lost_is_not_handled_again() {
    let mut keys = Keys::new();
    keys.large(1);
    keys.stored.retain(|key, _| *key == Key::from("probe/a"));
    let id = format!("1{}", "x".repeat(VALUE_BYTES - 20));
    assert_eq!(keys.once(&id, note("")), Err(commands::producer::REPLY_DROPPED.to_owned()));
}
