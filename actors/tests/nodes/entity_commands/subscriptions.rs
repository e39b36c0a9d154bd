//! The commands of subscriptions: start positions, repeated deliveries, gaps and dead letters.

use super::{HOUR, Keys, VALUE_BYTES, args_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::{
    self, Cx, Entity, EntityTypes, Handle, Published, Topic, TopicGap,
};
use simpledynamo_data::{
    entity::{self as commands, EntitySnapshot, FORCE, subscriptions, topics},
    frame::Frame,
    value::Key,
};

const STEPS: Topic<Step> = Topic::new("steps");

#[derive(Default, Serialize, Deserialize)]
struct Reader {
    positions: Vec<u64>,
    gaps: Vec<TopicGap>,
    is_fixed: bool,
    text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Step {
    Nothing,
    Subscribe,
    MoveTo(u64),
    Unsubscribe,
    End,
    Fragile,
    Fix,
    Log(u64),
    Keep(String),
    Forward(u8),
}

type Received = Published<Step>;

impl Handle<Step> for Reader {
    type Reply = ();
    fn handle(&mut self, step: Step, cx: &mut Cx<Self>) {
        match step {
            Step::Nothing => {}
            Step::Subscribe => cx.subscribe(STEPS, "a"),
            Step::MoveTo(position) => {
                cx.unsubscribe(STEPS, "a");
                cx.subscribe_after(STEPS, "a", position);
            }
            Step::Unsubscribe => cx.unsubscribe(STEPS, "a"),
            Step::End => cx.end(),
            Step::Fragile => assert!(self.is_fixed, "not fixed"),
            Step::Fix => self.is_fixed = true,
            Step::Log(lines) => (0..lines).for_each(|_| cx.log("line")),
            Step::Keep(text) => self.text = text,
            Step::Forward(digit) => {
                let text = digit.to_string().repeat(VALUE_BYTES * 3 / 10);
                cx.send::<Reader, Step>("other", Step::Keep(text));
            }
        }
    }
}

impl Handle<Received> for Reader {
    type Reply = ();
    fn handle(&mut self, received: Received, cx: &mut Cx<Self>) {
        assert!(received.topic == "steps" && received.name == "a");
        match received.message {
            Ok(step) => {
                self.positions.push(received.position);
                <Reader as Handle<Step>>::handle(self, step, cx);
            }
            Err(gap) => self.gaps.push(gap),
        }
    }
}

simpledynamo_actors::entity!(Reader as "reader": Step, Received);

fn key() -> Key {
    entity::key::<Reader>("r")
}

/// A reader at position 0 of a topic with these messages.
fn subscribed(steps: &[Step]) -> Keys {
    let mut keys = Keys::new();
    keys.context.entities = EntityTypes::new([Reader::entity_type()]).unwrap();
    keys.step(Step::Subscribe).unwrap();
    steps.iter().for_each(|step| keys.publish(step));
    keys
}

impl Keys {
    fn step(&mut self, step: Step) -> Result<Frame, String> {
        self.execute(&args_of(entity::ask::<Reader, _>("r", &step).unwrap().1))
    }

    fn publish(&mut self, step: &Step) {
        let json = STEPS.encode(step).unwrap();
        self.execute(&args_of(topics::publish(&STEPS.key("a"), 100, json.as_bytes()))).unwrap();
    }

    /// The next delivery, as a node prepares it. `None` without a subscription.
    fn delivery(&mut self) -> Option<Vec<Bytes>> {
        let (topic, cursor) = subscriptions::of(&self.stored[&key()].0).pop()?;
        let page = self.execute(&args_of(topics::messages(&topic, cursor.position)));
        let Ok(Frame::Bulk(page)) = page else { panic!("{page:?}") };
        Some(subscriptions::consume(&key(), &topic, cursor, Bytes::from_owner(page)))
    }

    /// Executes the next delivery twice, as two nodes may.
    fn consume(&mut self) -> Reader {
        let delivery = self.delivery().unwrap();
        self.execute(&delivery).unwrap();
        assert_eq!(self.execute(&delivery), Ok(Frame::Array(Vec::new())));
        self.reader()
    }

    fn reader(&mut self) -> Reader {
        let state = self.execute(&args_of(commands::state(&key(), None)));
        let Ok(Frame::Bulk(state)) = state else { panic!("{state:?}") };
        entity::state(&EntitySnapshot::read(&state).unwrap()).unwrap()
    }
}

#[test]
fn a_subscription_starts_at_the_end_and_a_repetition_keeps_its_position() {
    let mut keys = subscribed(&[Step::Nothing]);
    keys.step(Step::Unsubscribe).unwrap();
    for _ in 0..2 {
        keys.step(Step::Subscribe).unwrap();
        keys.publish(&Step::Nothing);
    }
    assert_eq!(keys.consume().positions, [2, 3]);
    let before = keys.stored.clone();
    keys.consume();
    assert_eq!(keys.stored, before);
}

#[test]
fn a_paused_subscriber_gets_no_delivery_and_keeps_its_position() {
    let mut keys = subscribed(&[Step::Nothing]);
    let delayed = keys.delivery().unwrap();
    keys.edit(key(), |entity| entity.is_paused = true);
    keys.execute(&delayed).unwrap();
    assert!(keys.delivery().is_none() && keys.reader().positions.is_empty());
    keys.redis("entity|resume reader/r").unwrap();
    assert_eq!(keys.consume().positions, [1]);
}

#[test]
fn a_delivery_to_an_earlier_subscription_has_no_effect() {
    let mut keys = subscribed(&[Step::Nothing]);
    let delayed = keys.delivery().unwrap();
    keys.redis("del @topic/steps/a").unwrap();
    keys.step(Step::MoveTo(0)).unwrap();
    keys.execute(&delayed).unwrap();
    assert!(keys.reader().positions.is_empty());
}

#[test]
fn a_handler_ends_or_moves_its_subscription_within_a_batch() {
    for (step, handled) in [(Step::Unsubscribe, 1), (Step::End, 0)] {
        let mut keys = subscribed(&[step, Step::Nothing]);
        assert_eq!(keys.consume().positions.len(), handled);
        assert_eq!(keys.delivery(), None);
    }
    let mut keys = subscribed(&[Step::MoveTo(2), Step::Nothing, Step::Nothing]);
    assert_eq!(keys.consume().positions, [1]);
    assert_eq!(keys.consume().positions, [1, 3]);
}

#[test]
fn no_gap_is_silent() {
    let mut keys = subscribed(&[const { Step::Nothing }; 6]);
    keys.redis("xtrim @topic/steps/a maxlen 4").unwrap();
    keys.redis("xdel @topic/steps/a 0-4 0-6").unwrap();
    assert_eq!(keys.consume().positions, [3, 5]);
    let missed = [(1, 2), (4, 4), (6, 6)].map(|(first, last)| TopicGap::Missed { first, last });
    assert_eq!(keys.consume().gaps, missed);
    keys.redis("del @topic/steps/a").unwrap();
    keys.publish(&Step::Nothing);
    assert_eq!(keys.consume().gaps[3..], [TopicGap::Reset { position: 6, last: 1 }]);
    assert_eq!(keys.consume().positions, [3, 5, 1]);
}

#[test]
fn a_failing_message_delays_later_ones_until_it_is_a_dead_letter() {
    let mut keys = subscribed(&[Step::Nothing, Step::Fragile, Step::Nothing]);
    for _ in 0..4 {
        assert_eq!(keys.dead_letters(), []);
        assert_eq!(keys.consume().positions, [1]);
    }
    assert_eq!(keys.consume().positions, [1, 3]);
    let [letter] = &keys.dead_letters()[..] else { panic!("not one dead letter") };
    assert!(letter.reason.ends_with("(@topic/steps/a at position 2)"), "{}", letter.reason);
    keys.step(Step::Fix).unwrap();
    keys.retry(letter).unwrap();
    keys.run_until(HOUR);
    assert_eq!(keys.reader().positions, [1, 3, 2]);
}

#[test]
fn an_undecodable_message_becomes_a_dead_letter() {
    let mut keys = subscribed(&[]);
    keys.redis("xadd @topic/steps/a 0-* message 7").unwrap();
    for _ in 0..4 {
        keys.consume();
    }
    assert!(keys.dead_letters()[0].reason.contains("cannot be decoded"));

    keys.redis("xadd @topic/steps/a 0-* message \"Newer\"").unwrap();
    let mut delivery = keys.delivery().unwrap();
    assert_eq!(keys.execute(&delivery), Err("Unsupported".to_owned()));
    delivery.push(FORCE);
    keys.execute(&delivery).unwrap();
    assert_eq!(keys.dead_letters().len(), 2);
}

#[test]
fn a_program_without_the_handler_keeps_the_subscription() {
    let mut keys = subscribed(&[Step::Nothing]);
    let newer = keys.context.entities;
    let mut older = Reader::entity_type();
    older.messages.truncate(1);
    keys.context.entities = EntityTypes::new([older]).unwrap();
    keys.run_until(1_000_000 * HOUR);
    keys.step(Step::Fix).unwrap();
    keys.redis("entity|wake reader/r force").unwrap();
    let mut delivery = keys.delivery().unwrap();
    delivery.push(FORCE);
    assert_eq!(keys.execute(&delivery), Err("Unsupported".to_owned()));
    keys.context.entities = newer;
    assert_eq!(keys.consume().positions, [1]);
}

#[test]
fn a_long_outbox_delays_the_subscription() {
    let mut keys = subscribed(&[Step::Log(1_024), Step::Nothing]);
    assert_eq!(keys.consume().positions, [1]);
    keys.run_until(HOUR);
    assert_eq!(keys.consume().positions, [1, 2]);
}

#[test]
fn a_large_outbox_delays_the_subscription_but_a_large_state_does_not() {
    let mut keys = subscribed(&[1, 2, 3, 4].map(Step::Forward));
    assert_eq!(keys.consume().positions, [1, 2]);
    keys.run_until(HOUR);
    keys.step(Step::Keep("x".repeat(VALUE_BYTES / 2))).unwrap();
    assert_eq!(keys.consume().positions, [1, 2, 3]);
}

#[test]
fn a_test_can_encode_a_publication() {
    for message in [Ok(Step::MoveTo(3)), Err(TopicGap::Missed { first: 1, last: 2 })] {
        let sent = Published { message, topic: "t".to_owned(), name: "a".to_owned(), position: 2 };
        let body = entity::body::<Reader, Received>(&sent).unwrap();
        assert_eq!(entity::decode::<Received>(&body), Ok(sent));
    }
}
