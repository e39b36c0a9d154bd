//! The stored bytes, and their meaning for release 0.7.0.

mod release_0_7;

use super::*;
use crate::{
    types::{
        entity::{
            AnswerTo, Claim, DueTimer, JobEnding, Lease, LeaseTerms, OpenJob, ScheduledEnd,
            StoredJob, Subscription, Timer, TryId,
        },
        tree::Paging,
    },
    value::database::Database,
};
use proptest::{collection::vec, option, prelude::*, sample::select};
use release_0_7 as old;

fn encoded(write: impl FnOnce(&mut Packer)) -> Value {
    let mut to = Packer::default();
    write(&mut to);
    to.into_value()
}

fn bytes(entity: &StoredEntity) -> Value {
    encoded(|to| entity.write_to(to))
}

fn read(stored: &[u8]) -> Option<StoredEntity> {
    StoredEntity::read_from(Unpacker::new(&stored.into()))
}

fn read_as_old(entity: &StoredEntity) -> old::StoredEntity {
    old::StoredEntity::read_from(Unpacker::new(&bytes(entity))).unwrap()
}

/// Few values, so that times are often equal, and strings are shared or have common suffixes.
fn time() -> impl Strategy<Value = WallMillis> {
    select(vec![0, 1, 2, (1 << 48) - 1, 1 << 48, NEVER - 3, NEVER - 2, NEVER - 1])
}

fn text() -> impl Strategy<Value = Bytes> {
    "[abc]{0,3}".prop_map(Bytes::from)
}

prop_compose! {
    fn delivery()(is_traced: bool, span: u64, parent in 0..3_u64, failures in 0..4_u64) -> DeliveryState {
        let traced = DeliveryState { span: SpanId(span), parent: SpanId(parent), failures };
        if is_traced { traced } else { DeliveryState::default() }
    }
}

prop_compose! {
    fn message()(
        (to, message, body, answer) in (text(), text(), text(), text()),
        kind in select(vec![DeliveryKind::Send, DeliveryKind::Ask, DeliveryKind::Answer]),
        not_before in 0..3_u64,
        delivery in delivery(),
    ) -> OutgoingMessage {
        let answer = if kind == DeliveryKind::Send { Bytes::new() } else { answer };
        OutgoingMessage { to, message, body, kind, answer, not_before, delivery }
    }
}

prop_compose! {
    fn record()(id in text(), reply in text(), at in time(), digest in 0..2_u64) -> IdempotencyRecord {
        IdempotencyRecord { id, at, reply, digest }
    }
}

prop_compose! {
    /// One entity as we hold it, and as release 0.7.0 does after the same calls of its handlers.
    fn twins()(
        outbox in vec(message(), 0..6),
        calls in vec((0..6, time(), (text(), text(), text()), 0..3_u64, delivery()), 0..12),
        idempotency in vec(record(), 0..2),
        (state, version) in (text(), 0..300_u64),
        spilled_until in 0..2_u64,
        (has_ended, is_compact, is_paused) in any::<(bool, bool, bool)>(),
    ) -> (StoredEntity, old::StoredEntity) {
        let mut ours = StoredEntity {
            version,
            state: state.clone(),
            outbox: outbox.clone().into(),
            idempotency: idempotency.clone().into(),
            spilled_until,
            has_ended,
            is_paused,
            ..StoredEntity::default()
        };
        let mut theirs = old::StoredEntity {
            version,
            state,
            outbox: outbox.into(),
            idempotency: idempotency.into(),
            spilled_until,
            has_ended,
            is_compact,
            ..old::StoredEntity::default()
        };
        for (kind, at, (name, message, body), number, delivery) in calls {
            let key = |prefix: &str| Bytes::from([prefix.as_bytes(), &name].concat());
            let timer = old::Timer { message: message.clone(), delivery, ..old::Timer::default() };
            let timer = match kind {
                0 => {
                    ours.schedule_end(Some(ScheduledEnd { at, delivery }));
                    theirs.timers.retain(|it| it.name != "@end");
                    old::Timer { at, name: "@end".into(), message: Bytes::new(), ..timer }
                }
                1 => {
                    let topic = key("@topic/t/");
                    let subscription = Subscription { topic, message, position: number, delivery };
                    ours.subscriptions.push(subscription);
                    let body = number.to_le_bytes().to_vec().into();
                    old::Timer { at: u64::MAX - 2, name: key("@topic/t/"), body, ..timer }
                }
                2 => {
                    ours.open_jobs.push(OpenJob { key: key("@job/@j/"), answer: message, delivery });
                    old::Timer { at: u64::MAX - 3, name: key("@job/@j/"), ..timer }
                }
                _ => {
                    let own = Timer { at, message, period: number, delivery, ..Timer::default() };
                    ours.set_timer(Timer { name: name.clone(), body: body.clone(), ..own });
                    old::Timer { at, name, body, period: number, ..timer }
                }
            };
            theirs.timers.push(timer);
        }
        if is_paused {
            old::pause(&mut theirs);
        }
        (ours, theirs)
    }
}

/// Only the order within each kind of entry has a meaning. The end counts as a timer.
fn normalized(mut entity: old::StoredEntity) -> old::StoredEntity {
    let prefixes = ["@topic/", "@job/", "@paused"];
    let kind = |name: &Bytes| prefixes.iter().position(|it| name.starts_with(it.as_bytes()));
    entity.timers.sort_by_key(|timer| kind(&timer.name));
    old::StoredEntity { is_compact: true, ..entity }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn we_read_what_release_0_7_writes((ours, theirs) in twins()) {
        let stored = encoded(|to| theirs.write_to(to));
        let rewritten = bytes(&ours);
        prop_assert!(rewritten.len() <= StoredEntity::header_bytes_max(&rewritten, stored.len()));
        prop_assert_eq!(read(&stored), Some(ours));
    }

    #[test]
    fn release_0_7_reads_what_we_write((ours, theirs) in twins()) {
        prop_assert_eq!(normalized(read_as_old(&ours)), normalized(theirs));
        let stored = bytes(&ours);
        prop_assert!(may_subscribe(&stored) || ours.subscriptions.is_empty());
        prop_assert_eq!(ours.size_above(stored.len()), None);
        prop_assert_eq!(ours.size_above(stored.len() - 1), Some(stored.len()));
        prop_assert_eq!(read(&stored), Some(ours));
    }

    #[test]
    fn both_releases_find_the_same_work_due((ours, theirs) in twins(), now in 0..3_u64) {
        let next = ours.next_timer(now).map(|next| match next {
            DueTimer::Message(_, it) => (it.at, it.name.clone(), it.body.clone(), it.delivery),
            DueTimer::End(it) => (it.at, "@end".into(), Bytes::new(), it.delivery),
        });
        let expected = theirs.next_timer(now);
        let expected = expected.map(|(_, it)| (it.at, it.name.clone(), it.body.clone(), it.delivery));
        prop_assert_eq!(next, expected);
        let due = theirs.outbox_heads().filter(|(_, it)| it.not_before <= now);
        prop_assert_eq!(Vec::from_iter(ours.due_heads(now)), Vec::from_iter(due));
    }

    #[test]
    fn either_release_ends_the_pause_of_the_other((ours, mut theirs) in twins()) {
        let mut resumed_by_them = read_as_old(&ours);
        prop_assert_eq!(old::resume(&mut resumed_by_them), ours.is_paused);
        let resumed_by_us = read_as_old(&StoredEntity { is_paused: false, ..ours });
        old::resume(&mut theirs);
        prop_assert_eq!(normalized(resumed_by_them), normalized(theirs.clone()));
        prop_assert_eq!(normalized(resumed_by_us), normalized(theirs));
    }

    #[test]
    fn both_releases_store_a_job_alike(
        (input, last_error) in (text(), text()),
        (tries, not_before) in (0..300_u64, time()),
        database in option::of(0..16_usize),
        delivery in delivery(),
        is_paused: bool,
    ) {
        let lease = old::Timer {
            at: not_before,
            message: database.map_or("", |_| "Done").into(),
            body: last_error.clone(),
            name: Bytes::new(),
            period: database.unwrap_or(0) as u64,
            delivery,
        };
        let timers = vec![lease];
        let mut theirs =
            old::StoredEntity { version: tries, state: input.clone(), timers, ..Default::default() };
        if is_paused {
            old::pause(&mut theirs);
        }
        let answer_to = database
            .map(|it| AnswerTo { database: Database::new(it).unwrap(), message: "Done".into() });
        let ours =
            StoredJob { input, tries, not_before, last_error, answer_to, delivery, is_paused, progress: Default::default() };
        let stored = read(&encoded(|to| theirs.write_to(to))).unwrap();
        prop_assert_eq!(StoredJob::of(&stored), Some(ours.clone()));
        let theirs = old::StoredEntity { is_compact: true, ..theirs };
        prop_assert_eq!(read_as_old(&ours.into_stored()), theirs);
    }

    #[test]
    fn claims_and_leases_are_stored_and_never_misread(
        (mut ours, _) in twins(),
        (key, input, answer) in (text(), text(), text()),
        (node, incarnation, number, renewals) in any::<(u32, u64, u64, u64)>(),
        (is_counted, is_revoked, was_released_early) in any::<(bool, bool, bool)>(),
        (delivery, ending) in (delivery(), 0..4_usize),
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let terms = LeaseTerms { id: TryId { node, incarnation, number }, tries_max: number, grace_millis: 7 };
        let endings = [JobEnding::Result(input.clone()), JobEnding::Cancelled, JobEnding::Exhausted(key.clone())];
        let progress = JobProgress {
            leases: vec![Lease { terms, attempt: 2, is_counted, renewals, is_revoked }],
            ending: endings.get(ending).cloned(),
            was_released_early,
        };
        let job = StoredJob { not_before: 5, progress, ..StoredJob::default() };
        prop_assert_eq!(entity_due(&bytes(&job.clone().into_stored())), job.due());
        let subscribes = may_subscribe(&bytes(&ours));
        ours.claims.push(Claim { key, input, answer, delivery, terms });
        prop_assert_eq!(may_subscribe(&bytes(&ours)), subscribes);
        for entity in [ours, job.into_stored()] {
            let stored = bytes(&entity);
            let again = read(&stored).unwrap();
            prop_assert_eq!((&again.claims, &again.job_progress), (&entity.claims, &entity.job_progress));
            prop_assert_eq!(&StoredLeases::of(&stored).unwrap().claims, &entity.claims);
            prop_assert!(entity.size_above(stored.len() - 1).is_some());
            prop_assert!(old::StoredEntity::read_from(Unpacker::new(&stored)).is_none());
            let mut damaged = stored.to_vec();
            *at.get_mut(&mut damaged) = byte;
            if let Some(entity) = read(&damaged) {
                prop_assert_eq!(read(&bytes(&entity)), Some(entity));
            }
        }
    }

    #[test]
    fn damaged_bytes_are_refused_or_are_another_entity(
        (_, theirs) in twins(),
        at: prop::sample::Index,
        byte: u8,
    ) {
        let mut damaged = encoded(|to| theirs.write_to(to)).to_vec();
        *at.get_mut(&mut damaged) = byte;
        if let Some(entity) = read(&damaged) {
            prop_assert_eq!(read(&bytes(&entity)), Some(entity));
        }
    }
}

/// The archives of data format 13 have no result, last error or revoked lease.
#[test]
fn the_stored_form_of_a_jobs_progress_never_changes() {
    let id = TryId { node: 1, incarnation: 2, number: 3 };
    let terms = LeaseTerms { id, tries_max: 4, grace_millis: 5 };
    let lease = Lease { terms, attempt: 6, renewals: 7, is_counted: false, is_revoked: true };
    for (kind, ending) in
        [(1, JobEnding::Result("x".into())), (3, JobEnding::Exhausted("x".into()))]
    {
        let progress =
            JobProgress { leases: vec![lease], ending: Some(ending), was_released_early: true };
        let stored = bytes(&StoredJob { progress, ..StoredJob::default() }.into_stored());
        assert_eq!(stored[8..26], [0x85, 0, 15, 0, 1, 1, 2, 3, 4, 5, 6, 7, 0, 1, kind, 1, b'x', 1]);
    }
}

/// Existing data directories contain these bytes.
#[test]
fn the_stored_forms_never_change() {
    let plain = b"\x02\x01\0\0\0\0\0\0\x02\x01s\0\x01\x02\x01\0\0\0\0\0\0\x01T\x01b\0";
    let timers = vec![Timer { at: 258, message: "T".into(), body: "b".into(), ..Timer::default() }];
    let entity = StoredEntity { version: 2, state: "s".into(), timers, ..StoredEntity::default() };
    assert_eq!(read(plain), Some(entity));

    let mut entity = StoredEntity::absent();
    let record = IdempotencyRecord { id: "i".into(), at: 2, reply: "r".into(), digest: 5 };
    entity.idempotency_tables.insert(&mut entity.tables, &record, Paging::DEFAULT).unwrap();
    let row = entity.tables.as_ref().unwrap().tree().get(b"~000000\0i").unwrap();
    assert_eq!(row.unwrap(), b"\x02\x05\0\0\0\0\0\0\0r"[..]);
    let mut stored = *b"\x82\xee\x36\0\0\0\0\0\x83\0\0\0\0\0\0\x01\0\x01\0\x82\xdd\xdb\x01\x01\0";
    assert_eq!(bytes(&entity)[..], stored);
    assert_eq!(read(&stored), None, "it has no tree");
    let expected = Some(StoredEntity { tables: None, ..entity });
    for marker in [0x82, 0x83] {
        stored[8] = marker;
        assert_eq!(StoredEntity::from_header(&stored[..].into()), expected);
    }
}

#[test]
fn a_state_does_not_look_like_a_subscription() {
    let state = entries::SUBSCRIPTION_AT.to_le_bytes().repeat(100).into();
    let timers = vec![Timer::default()];
    let entity = StoredEntity { version: 300, state, timers, ..StoredEntity::default() };
    assert!(!may_subscribe(&bytes(&entity)));
}

#[test]
fn a_pause_outlasts_the_loss_of_its_entry() {
    let outbox = [OutgoingMessage::default()].into();
    let ours = StoredEntity { outbox, is_paused: true, ..StoredEntity::absent() };
    let ended = old::StoredEntity { timers: Vec::new(), ..read_as_old(&ours) };
    assert_eq!(read(&encoded(|to| ended.write_to(to))), Some(ours));
}
