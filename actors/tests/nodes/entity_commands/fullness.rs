//! Full entities: which messages wait for an outbox to drain, and which fail.

use super::{Do, HOUR, Keys, Padding, Probe, VALUE_BYTES, args_of, note, send};
use simpledynamo_actors::entity;
use simpledynamo_data::{
    entity::{
        self as commands, FailureKind, Refusal,
        postponement::{self, Receiver, Wait},
    },
    frame::Frame,
    types::StoredEntity,
    value::Key,
};

const DEADLOCKED: Wait = Wait { millis: HOUR, is_deadlocked: true };

fn kind<T>(result: Result<T, String>) -> Option<FailureKind> {
    result.err().map(|error| Refusal::parse(&error).kind)
}

/// The messages of different seeds share only a short suffix.
fn pad(seed: u8, bytes: usize) -> Do {
    Do::Pad(Padding(vec![seed; bytes]))
}

/// A small message whose handler adds a message of this size to the outbox.
fn forward(to: &str, bytes: usize) -> Do {
    Do::All(vec![note("forwarded"), Do::Emit(to.to_owned(), bytes)])
}

impl Keys {
    pub(super) fn entity(&self, key: &str) -> StoredEntity {
        StoredEntity::without_tables(&self.stored[&Key::from(key)].0).unwrap()
    }

    pub(super) fn deliver(&mut self, key: &str) {
        self.execute(&[&commands::deliver(key.as_bytes())[..], &["512".into()]].concat()).unwrap();
    }

    /// Tries the first message of an outbox as soon as it is due, after this wait.
    pub(super) fn deliver_after(&mut self, key: &str, wait: Wait) {
        let first = self.entity(key).outbox[0].clone();
        self.context.wall = self.context.wall.max(first.not_before);
        let waits = postponement::option([(first.delivery.span, wait)]);
        self.execute(&[&commands::deliver(key.as_bytes())[..], &[waits]].concat()).unwrap();
    }

    /// Repeats a message of at least 2,000 bytes until the entity is full.
    fn fill(&mut self, name: &str, message: impl Fn(Do) -> Do) -> usize {
        let mut results = (0..100).map(|seed| kind(self.ask(name, message(pad(seed, 2_000)))));
        let mut results = results.by_ref().enumerate();
        let (count, refusal) = results.find(|(_, refusal)| refusal.is_some()).unwrap();
        assert_eq!(refusal, Some(FailureKind::Busy));
        count
    }
}

#[test]
fn a_message_to_a_full_entity_waits_without_a_try_and_delays_no_other_receiver() {
    let mut keys = Keys::new();
    keys.fill("b", |it| send("c", it));
    let ask = Do::Ask("b".to_owned(), forward("c", 5_000).into());
    keys.ask("a", Do::All(vec![ask, send("b", note("later")), send("d", note("other"))])).unwrap();
    for _ in 0..10 {
        keys.deliver("probe/a");
        keys.context.wall += 10_000;
    }
    assert_eq!(keys.notes("d"), ["other"]);
    assert!(keys.notes("b").is_empty());
    assert_eq!(keys.entity("probe/a").outbox[0].delivery.failures, 0);
    keys.run_until(HOUR);
    assert_eq!(keys.notes("b"), ["forwarded", "later"]);
    assert!(keys.notes("a")[0].ends_with("Ok(1)") && keys.dead_letters().is_empty());
}

#[test]
fn the_pause_of_a_postponed_message_grows_with_its_wait() {
    let mut keys = Keys::new();
    keys.fill("b", |it| send("c", it));
    keys.ask("a", send("b", forward("c", 5_000))).unwrap();
    for (millis, pauses) in [(0, 25..75), (4_000, 500..1_500), (HOUR, 2_000..6_000)] {
        keys.deliver_after("probe/a", Wait { millis, is_deadlocked: false });
        assert!(
            pauses.contains(&(keys.entity("probe/a").outbox[0].not_before - keys.context.wall))
        );
    }
}

#[test]
fn an_outbox_can_fill_the_pending_entries() {
    let mut keys = Keys::new();
    keys.context.value_bytes_max = 1 << 20;
    let sends = |count| Do::All(vec![send("b", Do::Fix); count]);
    keys.ask("a", sends(6_000)).unwrap();
    assert_eq!(kind(keys.ask("a", sends(4_001))), Some(FailureKind::Busy));
    assert_eq!(kind(keys.ask("a", sends(10_001))), Some(FailureKind::HandlerFailed));
}

#[test]
fn a_message_that_cannot_fit_an_empty_outbox_fails() {
    let mut keys = Keys::new();
    keys.fill("b", |it| send("c", it));
    assert_eq!(kind(keys.ask("b", forward("c", VALUE_BYTES))), Some(FailureKind::HandlerFailed));
    keys.ask("a", send("b", forward("c", VALUE_BYTES))).unwrap();
    (0..4).for_each(|_| keys.deliver_after("probe/a", Wait::default()));
    assert_eq!(keys.dead_letters().len(), 1);
}

#[test]
fn an_atomic_call_does_not_wait_for_its_own_messages() {
    let mut keys = Keys::new();
    let bodies = [1, 2].map(|seed| send("b", pad(seed, VALUE_BYTES * 2 / 3)));
    let bodies = bodies.map(|it| entity::body::<Probe, _>(&it).unwrap());
    let call = commands::atomic(bodies.iter().map(|it| [&b"probe/a"[..], b"Do", it]), None);
    assert_eq!(kind(keys.execute(&args_of(call))), Some(FailureKind::HandlerFailed));
}

#[test]
fn an_idempotency_key_waits_for_space() {
    let mut keys = Keys::new();
    keys.fill("a", |it| send("b", it));
    let id = "i".repeat(3_000);
    assert_eq!(kind(keys.once(&id, note("once"))), Some(FailureKind::Busy));
    keys.run_until(1_000);
    assert_eq!(keys.once(&id, note("once")), Ok(1));
}

#[test]
fn a_timer_of_a_full_entity_stays_before_later_timers_and_the_end() {
    let mut keys = Keys::new();
    let first = Do::All(vec![Do::Emit("c".to_owned(), 5_000), send("d", note("1"))]);
    let timers = [Do::After(1, first.into()), Do::After(2, send("d", note("2")).into())];
    keys.ask("a", Do::All([&timers[..], &[Do::EndAfter(3)]].concat())).unwrap();
    keys.fill("a", |it| send("b", it));
    for _ in 0..10 {
        keys.context.wall += 10_000;
        assert_eq!(keys.redis("entity|wake probe/a"), Ok(Frame::Array(Vec::new())));
    }
    keys.run_until(HOUR);
    assert_eq!(keys.notes("d"), ["1", "2"]);
    assert_eq!(keys.redis("entity|exists probe/a"), Ok(Frame::Int(0)));
}

#[test]
fn a_burst_leaves_space_for_the_handlers_of_the_messages_to_itself() {
    let mut keys = Keys::new();
    let count = keys.fill("a", |it| send("a", Do::All(vec![forward("b", 8_000), it])));
    keys.run_until(HOUR);
    assert_eq!((keys.notes("a").len(), keys.dead_letters().len()), (count, 0));
}

#[test]
fn a_message_to_itself_does_not_wait_for_those_behind_it() {
    let mut keys = Keys::new();
    let later = Do::All(vec![note("later"), pad(1, VALUE_BYTES * 2 / 3)]);
    keys.ask("a", Do::All(vec![send("a", forward("b", VALUE_BYTES / 2)), send("a", later)]))
        .unwrap();
    keys.run_until(10_000);
    assert_eq!((keys.notes("a").concat().as_str(), keys.dead_letters().len()), ("later", 1));
}

#[test]
fn a_deadlocked_message_becomes_a_dead_letter_and_its_ask_is_answered() {
    let mut keys = Keys::new();
    keys.ask("a", Do::Ask("b".to_owned(), forward("c", 5_000).into())).unwrap();
    keys.fill("b", |it| send("c", it));
    let receivers = |keys: &mut Keys| {
        let reply = keys.execute(&args_of(postponement::read_receivers(&"probe/a".into())));
        Receiver::read_all(reply.unwrap()).unwrap()
    };
    assert_eq!(receivers(&mut keys), [Receiver { key: "probe/b".into(), is_awaited: false }]);
    keys.deliver_after("probe/a", Wait { is_deadlocked: false, ..DEADLOCKED });
    assert_eq!(receivers(&mut keys), [Receiver { key: "probe/b".into(), is_awaited: true }]);
    keys.deliver_after("probe/a", DEADLOCKED);
    keys.run_until(HOUR);
    assert!(keys.dead_letters()[0].reason.contains("cycle of full entities"));
    assert!(keys.notes("a")[0].contains("Err(\"BUSY"));
}
