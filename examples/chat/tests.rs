//! The messenger in simulated time, with crashes, pauses and partitions.

use crate::{
    room::{Create, Directory, History, LINES, LIVE, LOUNGE, List, ROOMS_MAX},
    room::{Room, Say, TRANSCRIPT},
    web::{Update, follow},
};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Failed, Handle, Ring, entity,
    harness::{Entities, Failure, HandlerTest, Rng, Simulation, Version, events::on, ms, sleep},
};
use std::{collections::BTreeSet, error::Error};

const USERS: u32 = 3;
const LINES_PER_USER: u32 = 4;

fn say(name: &str, text: impl ToString) -> Say {
    Say { name: name.to_owned(), text: text.to_string() }
}

/// Repeats each line until it is acknowledged, as the page does.
async fn user(ring: Ring, mut rng: Rng) -> Result<(), Failed> {
    let name = format!("user-{}", rng.below(1 << 30));
    for number in 0..LINES_PER_USER {
        let text = format!("{name} {number}");
        while ring.get::<Room>(LOUNGE).once(&text).ask(say(&name, &text)).await.is_err() {
            sleep(ms(300)).await;
        }
        sleep(ms(rng.below(500))).await;
    }
    Ok(())
}

fn texts(entities: &Entities) -> Vec<String> {
    entities.tables::<Room>(LOUNGE).rows(LINES).into_values().map(|line| line.text).collect()
}

fn messenger() -> Simulation {
    Simulation::new()
        .with::<Room>()
        .invariant("no line is stored twice", |entities| {
            let texts = texts(entities);
            BTreeSet::from_iter(&texts).len() == texts.len()
        })
        .invariant("the keys have no gap, and the topic is a prefix of the table", |entities| {
            let rows = Vec::from_iter(entities.tables::<Room>(LOUNGE).rows(LINES));
            rows.iter().zip(1..).all(|((key, _), expected)| *key == expected)
                && rows.starts_with(&entities.topic(LIVE, LOUNGE))
        })
        .at_end("every row is published", |entities| {
            entities.topic(LIVE, LOUNGE).len() == texts(entities).len()
        })
}

#[test]
fn the_table_and_the_topic_agree_despite_faults() -> Result<(), Failure> {
    messenger()
        .sessions(USERS, user)
        .at_end("no line is lost", |entities| {
            texts(entities).len() == (USERS * LINES_PER_USER) as usize
        })
        .seeds(1..=4)
        .run()
}

/// Crashes a node while it handles a line, and sends the line again at another node.
fn repeat_after_a_crash(second_key: &str) -> Result<Vec<String>, Box<dyn Error>> {
    let mut t = messenger().start(1)?.strict();
    t.crash_after(5554, on::<Say>());
    for (node, key) in [(5554, "key"), (5556, second_key)] {
        let room = t.ring(node).get::<Room>(LOUNGE).once(key);
        t.block_on(room.ask(say("ann", "hello")))??;
    }
    Ok(t.finish()?.topic(TRANSCRIPT, LOUNGE))
}

#[test]
fn a_line_that_is_repeated_after_a_crash_appears_once() {
    assert_eq!(repeat_after_a_crash("key").unwrap(), ["ann has joined", "ann: hello"]);
}

#[test]
fn the_invariant_finds_a_repetition_with_another_key() {
    let report = repeat_after_a_crash("another key").unwrap_err().to_string();
    assert!(report.contains("\"no line is stored twice\" is violated"), "{report}");
}

#[test]
fn a_stream_that_opens_among_new_lines_misses_none() -> Result<(), Box<dyn Error>> {
    const LAST: u64 = 12;
    let mut t = messenger().start(2)?;
    let room = t.ring(5554).get::<Room>(LOUNGE);
    let ring = t.ring(5556);
    t.block_on(room.ask(say("ann", 1)))??;
    let write = async {
        for number in 2..=LAST {
            room.ask(say("ann", number)).await.unwrap();
        }
    };
    let read = async {
        let mut updates = Box::pin(follow(ring, LOUNGE.to_owned()).await.unwrap());
        let Some(Update::Newest(newest)) = updates.next().await else { panic!("no history") };
        assert!(newest[0].0 < LAST, "the stream opened too late to test anything");
        let mut keys = BTreeSet::from_iter(newest.iter().map(|row| row.0));
        while !keys.contains(&LAST) {
            let Some(Update::Live(rows)) = updates.next().await else { panic!("no live line") };
            keys.extend(rows.iter().map(|row| row.0));
        }
        keys
    };
    let ((), keys) = t.block_on(futures::future::join(write, read))?;
    assert_eq!(keys, BTreeSet::from_iter(1..=LAST));
    Ok(())
}

/// The room of the version without tables.
#[derive(Default, Serialize, Deserialize)]
struct OldRoom {
    members: Vec<String>,
}

impl Handle<Say> for OldRoom {
    type Reply = ();
    fn handle(&mut self, Say { name, text }: Say, cx: &mut Cx<Self>) {
        cx.publish(TRANSCRIPT, LOUNGE, format!("{name}: {text}"));
        self.members.push(name);
    }
}

entity!(OldRoom as "room": Say);

#[test]
fn a_deploy_keeps_the_members_and_the_transcript() -> Result<(), Box<dyn Error>> {
    let old = Simulation::new().with::<OldRoom>();
    let mut t = old.upgrade_to(Simulation::new().with::<Room>()).start(3)?;
    let room = t.ring(5554).get::<OldRoom>(LOUNGE);
    t.block_on(room.ask(say("ann", "before")))??;
    t.roll(Version::New)?;
    let room = t.ring(5554).get::<Room>(LOUNGE);
    t.block_on(room.ask(say("ann", "after")))??;
    let entities = t.finish()?;
    assert_eq!(entities.topic(TRANSCRIPT, LOUNGE), ["ann: before", "ann: after"]);
    assert_eq!(texts(&entities), ["after"]);
    Ok(())
}

#[test]
fn the_history_comes_in_pages_newest_first() {
    let mut room = HandlerTest::new(LOUNGE, Room::default());
    for number in 1..=60 {
        room.handle(say("ann", number)).unwrap();
    }
    for (before, keys) in [(u64::MAX, 11..61), (11, 1..11), (1, 1..1)] {
        let rows = room.look(History { before }).unwrap();
        assert!(rows.iter().all(|(key, line)| line.text == key.to_string()));
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.0)), Vec::from_iter(keys.rev()));
    }
}

#[test]
fn blank_and_long_input_is_refused() {
    let mut room = HandlerTest::new(LOUNGE, Room::default());
    for bad in [say("ann", " "), say("ann", "é".repeat(2_001)), say(&"a".repeat(41), "hello")] {
        assert!(room.handle(bad).err().unwrap().contains("must have 1 to"));
    }
    room.handle(say("ann", "é".repeat(2_000))).unwrap();
    assert_eq!(Vec::from_iter(room.tables.rows(LINES).into_keys()), [1]);
}

#[test]
fn a_full_directory_accepts_only_its_own_rooms() {
    let mut directory = HandlerTest::new("all", Directory);
    for number in (0..=ROOMS_MAX).chain([0]) {
        assert_eq!(directory.handle(Create(number.to_string())).unwrap().0, number < ROOMS_MAX);
    }
    assert_eq!(directory.look(List).unwrap().len(), ROOMS_MAX);
}
