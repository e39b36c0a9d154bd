//! The runtime's support for workflows: postponement by a handler, room, fallback calls and stored
//! looks. The handlers here use the registry's interface, because `Cx` hides these from programs.

use super::{HOUR, Keys, VALUE_BYTES, args_of};
use bytes::Bytes;
use simpledynamo_data::{
    entity::{
        self as commands, DeliveryKind, EntityType, EntityTypes, Handled, HandlerRefusal, Handling,
        HandlingError, InvocationKind, MessageType, OutgoingMessage, RefusalCause, Room, SpanId,
        Subscription, TAG_SEPARATOR, Timer,
        jobs::{self, JobEnd},
        leases::ClaimerSlot,
        look_name,
        postponement::Wait,
        subscriptions, topics,
    },
    frame::Frame,
    types::{StoredEntity, entity::OpenJob},
    value::Key,
};

const MESSAGES: [&str; 10] =
    ["Append", "Grow", "Room", "Read", "Length", "Fail", "Crash", "Exceed", "Refuse", "Postpone"];

/// The state is a text, to which a fallback call appends its reason.
fn handler(handling: &Handling<'_>) -> Result<Handled, HandlingError> {
    let state = handling.state.map_or(&[][..], |(_, state)| state);
    let append =
        |bytes: &[u8]| Ok(Handled { state: Some([state, bytes].concat()), ..Handled::default() });
    let reply = |reply: Vec<u8>| Ok(Handled { reply, ..Handled::default() });
    let refuse = |cause| Err(HandlingError::Refused(HandlerRefusal::new("t", "a", "why", cause)));
    if let Some(reason) = handling.failure {
        return append(reason.as_bytes());
    }
    match handling.message.name {
        "Append" => append(handling.body),
        "Grow" => append(&vec![0; String::from_utf8_lossy(handling.body).parse().unwrap()]),
        "Room" => reply(serde_json::to_vec(&handling.room).unwrap()),
        "Read" => reply(state.to_vec()),
        "Length" => append(handling.body.len().to_string().as_bytes()),
        "Fail" => refuse(RefusalCause::Failure),
        "Crash" => refuse(RefusalCause::Permanent),
        "Exceed" => append(&[0; VALUE_BYTES]),
        "Refuse" => refuse(RefusalCause::Deliberate),
        _ => refuse(RefusalCause::Full),
    }
}

/// The types `run` and `plain` differ in their fallbacks. The entities `a` of both exist.
fn keys() -> Keys {
    let types = [("run", true), ("plain", false)].map(|(name, has_fallback)| {
        let messages =
            MESSAGES.map(|it| MessageType { has_fallback, ..MessageType::new(it, handler) });
        EntityType { name, version: 1, messages: messages.into(), show: |_, _| None }
    });
    let mut keys = Keys::new();
    keys.context.entities = EntityTypes::new(types).unwrap();
    for key in ["run/a", "plain/a"] {
        keys.call(key, "Append", "").unwrap();
    }
    keys
}

fn message(to: &str, name: &'static str, body: &str) -> OutgoingMessage {
    let to = to.to_owned().into();
    OutgoingMessage { to, message: name.into(), body: body.to_owned().into(), ..Default::default() }
}

/// A look whose answer has the tag `tag`.
fn look(to: &str, name: &str, answer: &str) -> OutgoingMessage {
    let answer = [answer.as_bytes(), &[TAG_SEPARATOR], b"tag"].concat().into();
    OutgoingMessage {
        message: look_name(name),
        kind: DeliveryKind::Ask,
        answer,
        ..message(to, "", "")
    }
}

impl Keys {
    fn call(&mut self, key: &str, name: &str, body: &str) -> Result<String, String> {
        let command = commands::command(InvocationKind::Ask, &key.into(), name, body.as_bytes());
        let Frame::Bulk(reply) = self.execute(&args_of(command))? else { panic!("no reply") };
        Ok(String::from_utf8_lossy(&reply).into_owned())
    }

    fn text(&mut self, key: &str) -> String {
        self.call(key, "Read", "").unwrap()
    }

    fn free_room(&mut self, key: &str) -> Room {
        serde_json::from_str(&self.call(key, "Room", "").unwrap()).unwrap()
    }

    fn post(&mut self, key: &str, mut message: OutgoingMessage) {
        self.seed += 2;
        message.delivery.span = SpanId(self.seed).child(1);
        self.edit(key, |entity| entity.outbox.push_back(message));
    }

    /// Grows the state of a run until its record has no room.
    fn exhaust(&mut self, key: &str) {
        // The length of the state then has all its bytes.
        self.call(key, "Grow", "20000").unwrap();
        let bytes = self.free_room(key).bytes;
        self.call(key, "Grow", &bytes.to_string()).unwrap();
    }

    /// Opens a job of `run/a`, and answers it with a result of this size.
    fn answer_job(&mut self, name: &'static str, bytes: usize) -> Result<Frame, String> {
        let job = Key::from("@job/@work/run/a-1-1-1");
        let open = OpenJob { key: job.to_vec().into(), answer: name.into(), ..OpenJob::default() };
        self.edit("run/a", |entity| entity.open_jobs = vec![open]);
        let body = jobs::answer_body(&job, JobEnd::Succeeded, &vec![1; bytes], 1);
        self.execute(&args_of(jobs::answer(b"run/a", &job, &body)))
    }
}

#[test]
fn the_room_is_exact() {
    let mut keys = keys();
    assert_eq!(keys.free_room("run/new"), Room::of_empty(VALUE_BYTES));
    assert_eq!(keys.free_room("plain/a"), Room::default());
    let before = keys.free_room("run/a");
    keys.post("run/a", message("plain/a", "Append", "body"));
    let after = keys.free_room("run/a");
    assert_eq!((after.entries, after.outbox), (before.entries - 1, 1));
    assert!(before.bytes - after.bytes <= "plain/aAppendbody".len() + Room::ENTRY_BYTES);
    keys.exhaust("run/a");
    assert_eq!(keys.free_room("run/a").bytes, 0);
    assert!(keys.call("run/a", "Grow", "1").unwrap_err().starts_with("BUSY"));
}

/// Returns a run without room, whose messages all have been postponed.
fn full_sender(keys: &mut Keys) -> StoredEntity {
    keys.context.wall = 1 << 40;
    (0..200).for_each(|to| keys.post("run/a", message(&format!("plain/{to}"), "Postpone", "")));
    keys.exhaust("run/a");
    (0..10).for_each(|_| keys.deliver("run/a"));
    keys.entity("run/a")
}

#[test]
fn a_postponement_needs_no_room_in_the_sender() {
    let mut keys = keys();
    let outbox = full_sender(&mut keys).outbox;
    assert!(outbox.len() == 200 && outbox.iter().all(|it| it.not_before > keys.context.wall));
    keys.call("run/a", "Grow", "0").unwrap();
}

#[test]
fn postponements_keep_a_record_within_the_limit_of_an_older_release() {
    let mut keys = keys();
    let closed_gate: &ClaimerSlot = Box::leak(Box::default());
    keys.context.entities = keys.context.entities.with_claimer(Some(closed_gate));
    assert_eq!(full_sender(&mut keys).outbox.len(), 200);
    assert!(keys.stored[&Key::from("run/a")].0.entity_header().unwrap().len() <= VALUE_BYTES);
}

#[test]
fn a_message_with_a_fallback_outlasts_a_deadlock() {
    for (receiver, dead_letters) in [("run/b", 0), ("plain/b", 1)] {
        let mut keys = keys();
        keys.post("plain/a", message(receiver, "Postpone", ""));
        keys.deliver_after("plain/a", Wait { millis: HOUR, is_deadlocked: true });
        assert_eq!(keys.dead_letters().len(), dead_letters);
        assert_eq!(keys.text(receiver), "");
    }
}

#[test]
fn a_deadlocked_ask_of_a_run_ends_only_with_its_answer() {
    let mut keys = keys();
    let ask = OutgoingMessage { message: "Postpone".into(), ..look("plain/b", "", "Append") };
    keys.post("run/a", ask);
    keys.post("run/a", message("plain/c", "Length", &"x".repeat(2_000)));
    keys.exhaust("run/a");
    keys.deliver_after("run/a", Wait { millis: HOUR, is_deadlocked: true });
    assert_eq!((keys.entity("run/a").outbox.len(), keys.dead_letters().len()), (2, 0));
}

#[test]
fn a_full_subscriber_keeps_its_cursor() {
    let mut keys = keys();
    let topic = Bytes::from("@topic/t/a");
    let subscription =
        Subscription { topic: topic.clone(), message: "Postpone".into(), ..Default::default() };
    keys.edit("plain/a", |entity| entity.subscriptions.push(subscription));
    keys.execute(&args_of(topics::publish(&topic, 10, b"1"))).unwrap();
    let before = keys.entity("plain/a");
    let (topic, cursor) = subscriptions::of(&keys.stored[&Key::from("plain/a")].0).pop().unwrap();
    let Ok(Frame::Bulk(page)) = keys.execute(&args_of(topics::messages(&topic, 0))) else {
        panic!("no page")
    };
    let consume = subscriptions::consume(b"plain/a", &topic, cursor, Bytes::from_owner(page));
    assert_eq!(keys.execute(&consume), Ok(Frame::Array(Vec::new())));
    assert_eq!(keys.entity("plain/a"), before);
}

#[test]
fn the_result_of_a_job_waits_for_a_full_entity() {
    let mut keys = keys();
    keys.post("run/a", message("plain/a", "Append", &"x".repeat(VALUE_BYTES * 2 / 3)));
    assert!(keys.answer_job("Append", VALUE_BYTES / 2).unwrap_err().starts_with("BUSY"));
    keys.deliver("run/a");
    keys.answer_job("Append", VALUE_BYTES / 2).unwrap();
    assert!(keys.text("run/a").len() > VALUE_BYTES / 2);
}

#[test]
fn a_client_gets_a_fallback_call_in_place_of_a_failure() {
    for (name, reason) in [("Fail", "why"), ("Crash", "why"), ("Exceed", "limits.value_bytes")] {
        let mut keys = keys();
        assert!(keys.call("plain/a", name, "").unwrap_err().contains(reason));
        keys.call("run/a", name, "").unwrap();
        assert!(keys.text("run/a").contains(reason));
    }
    let mut keys = keys();
    assert!(keys.call("run/a", "Refuse", "").unwrap_err().starts_with("REFUSED"));
    assert!(keys.call("run/a", "Postpone", "").unwrap_err().starts_with("BUSY"));
}

#[test]
fn a_stored_message_gets_a_fallback_call_in_place_of_a_dead_letter() {
    let as_message: fn(&mut Keys, &'static str) =
        |keys, name| keys.post("plain/a", message("run/a", name, ""));
    let as_timer: fn(&mut Keys, &'static str) = |keys, name| {
        let timer = Timer { at: 1, message: name.into(), ..Timer::default() };
        keys.edit("run/a", |entity| entity.timers.push(timer));
    };
    let as_job_answer: fn(&mut Keys, &'static str) =
        |keys, name| drop(keys.answer_job(name, 1).unwrap());
    for store in [as_message, as_timer, as_job_answer] {
        for (name, early) in [("Fail", ""), ("Crash", "why")] {
            let mut keys = keys();
            store(&mut keys, name);
            keys.run_until(2_000);
            assert_eq!(keys.text("run/a"), early);
            keys.run_until(HOUR);
            assert_eq!((keys.text("run/a").as_str(), keys.dead_letters().len()), ("why", 0));
        }
    }
}

#[test]
fn a_result_that_cannot_wait_in_its_entity_gets_a_fallback_call_at_once() {
    let mut keys = keys();
    keys.answer_job("Fail", VALUE_BYTES).unwrap();
    assert_eq!(keys.text("run/a"), "why");
}

#[test]
fn a_stored_look_follows_earlier_messages_and_writes_nothing_at_its_receiver() {
    let mut keys = keys();
    keys.post("run/a", message("plain/b", "Append", "1"));
    keys.post("run/a", look("plain/b", "Read", "Append"));
    keys.post("run/a", message("plain/b", "Append", "2"));
    keys.post("run/a", look("plain/c", "Read", "Append"));
    keys.run_until(HOUR);
    assert_eq!(keys.text("run/a"), "\x01b\x03tag\0\x011\x01c\x03tag\0\0");
    assert!(!keys.stored.contains_key(&Key::from("plain/c")));
}

#[test]
fn a_stored_look_at_a_writing_handler_is_answered_with_an_error() {
    let mut keys = keys();
    keys.post("run/a", look("plain/b", "Append", "Append"));
    keys.run_until(HOUR);
    assert!(keys.text("run/a").contains("Append is not read-only"));
    assert!(!keys.stored.contains_key(&Key::from("plain/b")));
}

#[test]
fn the_reply_to_a_look_needs_no_room_beside_the_messages_to_its_receiver() {
    for later_receiver in ["plain/a", "plain/b"] {
        let mut keys = keys();
        keys.call("plain/a", "Grow", "30000").unwrap();
        keys.post("run/a", look("plain/a", "Read", "Length"));
        keys.post("run/a", message(later_receiver, "Length", &"x".repeat(40_000)));
        keys.run_until(HOUR);
        assert_eq!((keys.text("run/a").as_str(), keys.dead_letters().len()), ("30010", 0));
    }
}
