//! The commands of entities on a map of keys, with the time as an argument: retries, dead letters,
//! answers, timers, the end of an entity, and idempotency keys.

mod fullness;
mod idempotency;
mod repetitions;
mod runs;
mod subscriptions;
mod tables;
mod typed_jobs;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::{self, Answer, Cx, Entity, EntityTypes, Handle};
use simpledynamo_data::{
    commands::execution::{Execution, Stop},
    entity::{
        self as commands, DEAD_LETTERS, DeadLetter, Decline, DeliveryKind, EntitySnapshot, FINAL,
        FORCE, heads,
    },
    frame::Frame,
    operation::{Command, Context},
    rdb,
    types::{KeyData, StoredEntity, packed::Packer},
    value::{Datum, Key, database::Database},
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

const VALUE_BYTES: usize = 64 * 1024;
const HOUR: u64 = 3_600_000;

/// An entity that does what its messages say.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Probe {
    notes: Vec<String>,
    is_fixed: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Do {
    Note(String),
    /// Panics until the entity is fixed.
    Fragile(String),
    Fix,
    Refuse,
    Send(String, Box<Do>),
    Ask(String, Box<Do>),
    After(u64, Box<Do>),
    Timer(u64, Box<Do>),
    Repeat(u64, Box<Do>),
    Cancel,
    Publish,
    Pad(Padding),
    End,
    EndAfter(u64),
    Map(HashMap<u32, u32>),
    All(Vec<Do>),
    /// Sends a padding of so many bytes.
    Emit(String, usize),
}

/// Bytes that no note repeats.
#[derive(Clone, Serialize, Deserialize)]
struct Padding(Vec<u8>);

impl std::fmt::Debug for Padding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("padding")
    }
}

type Answered = Answer<Probe, Do>;

impl Handle<Do> for Probe {
    type Reply = usize;
    fn handle(&mut self, message: Do, cx: &mut Cx<Self>) -> usize {
        let ms = Duration::from_millis;
        match message {
            Do::Note(note) => self.notes.push(note),
            Do::Fragile(note) => {
                assert!(self.is_fixed, "not fixed");
                self.notes.push(note);
            }
            Do::Fix => self.is_fixed = true,
            Do::Refuse => cx.refuse("no"),
            Do::Send(to, message) => cx.send::<Probe, _>(&to, *message),
            Do::Ask(to, message) => cx.ask::<Probe, _>(&to, *message),
            Do::After(span, message) => cx.after(ms(span), *message),
            Do::Timer(span, message) => cx.set_timer("t", ms(span), *message),
            Do::Repeat(period, message) => cx.repeat_timer("t", ms(period), *message),
            Do::Cancel => cx.cancel_timer("t"),
            Do::End => cx.end(),
            Do::Pad(_) => {}
            Do::Emit(to, bytes) => {
                cx.send::<Probe, _>(&to, Do::Pad(Padding(vec![!(self.notes.len() as u8); bytes])));
            }
            Do::Publish => cx.publish(entity::Topic::new("t"), "a", 1),
            Do::EndAfter(span) => cx.end_after(ms(span)),
            Do::Map(map) => self.notes.push(map.len().to_string()),
            Do::All(messages) => {
                for message in messages {
                    self.handle(message, cx);
                }
            }
        }
        self.notes.len()
    }
}

impl Handle<Answered> for Probe {
    type Reply = ();
    fn handle(&mut self, Answer { from, message, reply }: Answered, _: &mut Cx<Self>) {
        self.notes.push(format!("{from} {message:?} {reply:?}"));
    }
}

simpledynamo_actors::entity!(Probe as "probe": Do, Answered);

fn note(text: &str) -> Do {
    Do::Note(text.to_owned())
}

fn fragile(text: &str) -> Do {
    Do::Fragile(text.to_owned())
}

fn send(to: &str, message: Do) -> Do {
    Do::Send(to.to_owned(), message.into())
}

fn args_of(command: Command) -> Vec<Bytes> {
    let Command::Call(call) = command else { panic!("{command:?}") };
    call.args().unwrap()
}

struct Keys {
    stored: BTreeMap<Key, (Datum, u64)>,
    context: Context,
    database: Database,
    seed: u64,
}

impl Keys {
    fn new() -> Keys {
        let entities = EntityTypes::new([Probe::entity_type()]).unwrap();
        let context = Context { entities, ..Context::new(1, VALUE_BYTES) };
        Keys { stored: BTreeMap::new(), context, database: Database::ZERO, seed: 0 }
    }

    /// Executes a command as the only node of a cluster does.
    fn execute(&mut self, args: &[Bytes]) -> Result<Frame, String> {
        let result = self.execute_once(args);
        let decline = result.clone().err().and_then(|it| Decline::of(&Frame::Error(it.into())));
        let is_stored =
            ["entity|wake", "entity|deliver", "entity|consume"].iter().any(|it| args[0] == it);
        match decline {
            Some(Decline::WouldFail(_)) if is_stored => {
                self.execute_once(&[args, &[FINAL]].concat())
            }
            Some(decline) => Err(decline.into_reason().unwrap().into_owned()),
            None => result,
        }
    }

    /// Executes a command as a transaction does.
    fn execute_once(&mut self, args: &[Bytes]) -> Result<Frame, String> {
        self.seed += 2;
        let mut wanted = BTreeSet::<Key>::new();
        loop {
            let mut exec = Execution::new(self.context, self.seed).in_database(self.database);
            for key in &wanted {
                let (datum, version) = self.stored.get(key).cloned().unzip();
                exec.load(key.clone(), datum, version.unwrap_or(0));
            }
            match exec.execute(args).and_then(|reply| Ok((reply, exec.changes()?))) {
                Ok((reply, changes)) => {
                    self.stored.extend(changes.into_iter().map(|(key, it)| (key, (it, self.seed))));
                    return Ok(reply);
                }
                Err(Stop::Fetch(keys)) => wanted.extend(keys),
                Err(Stop::Error(text)) => return Err(text.into_owned()),
                Err(stop) => return Err(format!("{stop:?}")),
            }
        }
    }

    fn redis(&mut self, command: &'static str) -> Result<Frame, String> {
        self.execute(&Vec::from_iter(command.split(' ').map(Bytes::from)))
    }

    fn ask(&mut self, name: &str, message: Do) -> Result<Frame, String> {
        self.execute(&args_of(entity::ask::<Probe, _>(name, &message).unwrap().1))
    }

    fn once(&mut self, id: &str, message: Do) -> Result<usize, String> {
        let (_, command) = entity::ask_once::<Probe, _>("a", &message, id).unwrap();
        let Frame::Bulk(reply) = self.execute(&args_of(command))? else { panic!("no reply") };
        entity::reply(&reply)
    }

    /// Does the outbox's work up to the time `end`.
    fn run_until(&mut self, end: u64) {
        for _ in 0..10_000 {
            let due = self.stored.iter().filter_map(|(key, (it, _))| Some((it.due_at()?, key)));
            let Some((at, key)) = due.min().filter(|(at, _)| *at <= end) else {
                self.context.wall = end;
                return;
            };
            let name = Key::from(Database::of(key).1);
            self.context.wall = self.context.wall.max(at);
            self.execute(&[&commands::deliver(&name)[..], &["64".into()]].concat()).unwrap();
            self.execute(&args_of(commands::wake(&name))).unwrap();
        }
        panic!("an entity stays due");
    }

    fn notes(&mut self, name: &str) -> Vec<String> {
        let state = self.execute(&args_of(commands::state(&entity::key::<Probe>(name), None)));
        let Ok(Frame::Bulk(state)) = state else { panic!("{state:?}") };
        entity::state::<Probe>(&EntitySnapshot::read(&state).unwrap()).unwrap().notes
    }

    fn dead_letters(&mut self) -> Vec<DeadLetter> {
        let database = std::mem::take(&mut self.database);
        let values = self.execute(&["hvals".into(), DEAD_LETTERS.into()]).unwrap();
        self.database = database;
        let read = |value| match value {
            Frame::Bulk(value) => DeadLetter::read(Bytes::from_owner(value)).unwrap(),
            other => panic!("{other:?}"),
        };
        values.into_parts().unwrap().into_iter().map(read).collect()
    }

    fn retry(&mut self, letter: &DeadLetter) -> Result<Frame, String> {
        let database = std::mem::take(&mut self.database);
        let reply = self.execute(&args_of(commands::retry(letter.id().as_bytes())));
        self.database = database;
        reply
    }

    /// Changes a stored entity without tables.
    fn edit(&mut self, key: impl Into<Key>, change: impl FnOnce(&mut StoredEntity)) {
        let (datum, _) = self.stored.get_mut(&key.into()).unwrap();
        let mut entity = StoredEntity::without_tables(datum).unwrap();
        change(&mut entity);
        *datum = KeyData::Entity(entity.into()).store(None);
    }

    fn live_keys(&self) -> usize {
        let is_live = |datum: &Datum| datum.value().is_some() && !datum.expired(self.context.wall);
        self.stored.values().filter(|(datum, _)| is_live(datum)).count()
    }
}

#[test]
fn a_failing_message_delays_only_later_ones_to_its_receiver() {
    let mut keys = Keys::new();
    let sends = vec![send("b", fragile("1")), send("b", note("2")), send("c", note("3"))];
    keys.ask("a", Do::All(sends)).unwrap();
    keys.run_until(100);
    assert_eq!((keys.notes("b"), keys.notes("c")), (vec![], vec!["3".to_owned()]));
    keys.ask("b", Do::Fix).unwrap();
    keys.run_until(300);
    assert_eq!(keys.notes("b"), ["1", "2"]);
    assert_eq!(keys.dead_letters(), []);
}

#[test]
fn a_dead_letter_follows_four_tries_and_is_retried_once() {
    for (database, is_timer) in [(0, false), (0, true), (3, false), (3, true)] {
        let mut keys = Keys { database: Database::new(database).unwrap(), ..Keys::new() };
        let message =
            if is_timer { Do::After(0, fragile("1").into()) } else { send("b", fragile("1")) };
        keys.ask(if is_timer { "b" } else { "a" }, message).unwrap();
        keys.run_until(4_000);
        assert_eq!(keys.dead_letters(), []);
        keys.run_until(HOUR);
        let [letter] = &keys.dead_letters()[..] else { panic!("not one dead letter") };
        assert_eq!((letter.tries, letter.kind == DeliveryKind::Timer), (4, is_timer));
        assert!(letter.reason.contains("not fixed"), "{}", letter.reason);
        keys.ask("b", Do::Fix).unwrap();
        assert_eq!(
            (keys.retry(letter), keys.retry(letter)),
            (Ok(Frame::Int(1)), Ok(Frame::Int(0)))
        );
        keys.run_until(2 * HOUR);
        assert_eq!((keys.notes("b"), keys.dead_letters()), (vec!["1".to_owned()], vec![]));
    }
}

#[test]
fn a_retried_timer_revives_no_entity_and_no_replaced_timer() {
    for (later, why) in [(Do::End, "has ended"), (Do::Timer(HOUR, Do::Fix.into()), "its name")] {
        let mut keys = Keys::new();
        keys.ask("a", Do::Timer(0, fragile("1").into())).unwrap();
        keys.run_until(10_000);
        keys.ask("a", later).unwrap();
        let letter = keys.dead_letters().remove(0);
        assert!(keys.retry(&letter).unwrap_err().contains(why));
        assert_eq!(keys.dead_letters(), [letter]);
    }
}

#[test]
fn a_state_above_its_limit_makes_a_dead_letter() {
    let mut keys = Keys::new();
    let half = || note(&"x".repeat(VALUE_BYTES / 2));
    keys.ask("b", half()).unwrap();
    keys.ask("a", Do::All(vec![send("b", half()), send("b", note("later"))])).unwrap();
    keys.run_until(HOUR);
    assert!(keys.dead_letters()[0].reason.contains("limits.value_bytes"));
    assert_eq!(keys.notes("b")[1], "later");
}

#[test]
fn a_forced_try_spares_a_message_that_the_other_nodes_have_not_declined() {
    let mut keys = Keys::new();
    for work in [send("b", note("first")), send("b", note("second"))] {
        keys.ask("a", Do::After(0, note("timer").into())).unwrap();
        keys.ask("a", work).unwrap();
    }
    keys.context.entities = EntityTypes::NONE;
    let key = entity::key::<Probe>("a");
    let (stored, now) = (keys.stored[&key].0.clone(), keys.context.wall);
    let timer = Vec::from_iter(heads::of_timers(&key, &stored, now));
    let wake = [args_of(commands::wake(&key)), vec![heads::option(&timer), FORCE]].concat();
    let message = heads::option(&heads::of_outbox(&stored, now, 64));
    let deliver = [&commands::deliver(&key)[..], &[message, FORCE]].concat();
    // Two replicas end the same wait.
    for command in [&wake, &wake, &deliver, &deliver] {
        let _ = keys.execute(command);
    }
    let entity = StoredEntity::without_tables(&keys.stored[&key].0).unwrap();
    assert_eq!((keys.dead_letters().len(), entity.timers.len(), entity.outbox.len()), (2, 1, 1));
}

#[test]
fn an_unknown_message_waits_until_it_is_forced() {
    let mut keys = Keys::new();
    keys.ask("a", send("b", note("1"))).unwrap();
    keys.context.entities = EntityTypes::NONE;
    let deliver = commands::deliver(b"probe/a");
    assert_eq!(keys.execute(&deliver), Err("Unsupported".to_owned()));
    keys.execute(&[&deliver[..], &[FORCE]].concat()).unwrap();
    assert!(keys.dead_letters()[0].reason.contains("check the spelling"));
}

#[test]
fn an_ask_gets_exactly_one_answer() {
    let mut keys = Keys::new();
    let ask = |to: &str, message: Do| Do::Ask(to.to_owned(), message.into());
    keys.ask("a", Do::All(vec![ask("b", note("1")), ask("c", Do::Refuse), ask("d", fragile("2"))]))
        .unwrap();
    keys.run_until(HOUR);
    let mut answers = keys.notes("a");
    answers.sort();
    assert_eq!(
        answers[..2],
        [r#"b Note("1") Ok(1)"#, r#"c Refuse Err("REFUSED probe/c: its handler refuses: no")"#]
    );
    assert!(matches!(&answers[2..], [failed] if failed.contains("panicked")), "{answers:?}");
    // A deliberate refusal is no dead letter, and a retry would contradict the answer.
    let [letter] = &keys.dead_letters()[..] else { panic!("not one dead letter") };
    assert!(keys.retry(letter).unwrap_err().contains("cannot be retried"));
}

#[test]
fn named_timers_are_replaced_repeated_and_cancelled() {
    let mut keys = Keys::new();
    keys.ask("a", Do::Timer(100, note("replaced").into())).unwrap();
    keys.ask("a", Do::Repeat(200, note("tick").into())).unwrap();
    keys.run_until(650);
    assert_eq!(keys.notes("a"), ["tick"; 3]);
    keys.context.wall = HOUR + 1;
    keys.run_until(HOUR + 100);
    assert_eq!(keys.notes("a").len(), 4, "missed repetitions fire as one");
    keys.ask("a", Do::Cancel).unwrap();
    keys.ask("b", Do::Repeat(200, Do::All(vec![note("last"), Do::Cancel]).into())).unwrap();
    keys.run_until(2 * HOUR);
    assert_eq!((keys.notes("a").len(), keys.notes("b").len()), (4, 1));
    assert!(keys.ask("a", Do::Repeat(0, Do::Fix.into())).unwrap_err().contains("at least 1 ms"));
}

#[test]
fn an_entity_that_ends_keeps_its_promises_and_then_leaves_no_key() {
    let mut keys = Keys::new();
    let last = || {
        Do::All(vec![
            note("1"),
            Do::After(5, note("never").into()),
            send("b", note("bye")),
            Do::End,
        ])
    };
    assert_eq!(keys.once("id", last()), Ok(1));
    assert_eq!(keys.execute(&args_of(commands::exists(&Key::from("probe/a")))), Ok(Frame::Int(0)));
    keys.run_until(1_000);
    assert_eq!(keys.once("id", last()), Ok(1));
    keys.run_until(2_000);
    assert_eq!((keys.notes("a"), keys.notes("b")), (vec![], vec!["bye".to_owned()]));
    keys.ask("b", Do::EndAfter(100)).unwrap();
    keys.ask("b", Do::EndAfter(500)).unwrap();
    keys.run_until(2_400);
    assert_eq!(keys.notes("b").len(), 1, "the second call replaces the first");
    keys.run_until(2 * HOUR);
    assert_eq!(keys.live_keys(), 0);
}

#[test]
fn an_entity_that_starts_again_does_not_expire_with_its_old_records() {
    let mut keys = Keys::new();
    keys.once("id", Do::End).unwrap();
    keys.ask("a", note("new")).unwrap();
    keys.run_until(2 * HOUR);
    assert_eq!(keys.notes("a"), ["new"]);
}

#[test]
#[ignore = "long tier"]
fn an_id_belongs_to_one_message_however_many_ids_there_are() {
    let mut keys = Keys::new();
    let ids = || (0..4_200).map(|id: usize| id.to_string());
    for id in ids() {
        keys.once(&id, note("")).unwrap();
    }
    for (earlier, id) in ids().enumerate().step_by(97) {
        assert_eq!(keys.once(&id, note("")), Ok(earlier + 1));
        assert!(keys.once(&id, note("other")).unwrap_err().contains("its own id"));
    }
    keys.once("seat", note("A12")).unwrap();
    assert!(keys.once("seat", note("A21")).unwrap_err().contains("its own id"));
    // Each map has its own order of iteration.
    let map = || Do::Map((0..50).map(|n| (n, n)).collect());
    assert_eq!((keys.once("map", map()), keys.once("map", map())), (Ok(4_202), Ok(4_202)));
    keys.run_until(2 * HOUR);
    assert_eq!(keys.live_keys(), 1);
}

#[test]
fn an_atomic_call_with_a_refusal_has_no_effect() {
    let mut keys = Keys::new();
    let mut call = |second: Do| {
        let [first, second] = [note("1"), second].map(|it| entity::body::<Probe, _>(&it).unwrap());
        let messages: [[&[u8]; 3]; 2] = [[b"probe/a", b"Do", &first], [b"probe/b", b"Do", &second]];
        keys.execute(&args_of(commands::atomic(messages.into_iter(), None)))
    };
    assert_eq!(call(Do::Refuse), Err("REFUSED probe/b: its handler refuses: no".to_owned()));
    call(note("2")).unwrap();
    assert_eq!([keys.notes("a"), keys.notes("b")], [["1"], ["2"]]);
}

#[test]
fn no_command_replaces_an_entity_with_another_type() {
    let mut keys = Keys::new();
    keys.ask("a", note("1")).unwrap();
    keys.redis("sadd s m").unwrap();
    for command in [
        "set probe/a x",
        "mset k v probe/a x",
        "rename s probe/a",
        "copy s probe/a replace",
        "sunionstore probe/a s",
    ] {
        assert!(keys.redis(command).unwrap_err().contains("holds an entity"), "{command}");
    }
    assert_eq!((keys.notes("a").len(), keys.live_keys()), (1, 2));
    assert_eq!(keys.redis("del probe/a"), Ok(Frame::Int(1)));
}

#[test]
fn a_failure_in_a_batch_delays_only_its_receiver() {
    let mut keys = Keys::new();
    let messages = [
        ("b", note("1")),
        ("b", fragile("2")),
        ("c", note("3")),
        ("b", note("4")),
        ("c", note("5")),
    ];
    keys.ask("a", Do::All(messages.map(|(to, message)| send(to, message)).into())).unwrap();
    keys.redis("entity|deliver probe/a 9").unwrap();
    assert_eq!([keys.notes("b").concat(), keys.notes("c").concat()], ["1", "35"]);
    keys.ask("b", Do::Fix).unwrap();
    keys.run_until(HOUR);
    assert_eq!([keys.notes("b").concat(), keys.notes("c").concat()], ["124", "35"]);
}

#[test]
fn a_publication_to_another_data_type_is_a_dead_letter() {
    let mut keys = Keys::new();
    keys.redis("set @topic/t/a text").unwrap();
    keys.ask("a", Do::Publish).unwrap();
    keys.run_until(HOUR);
    let [letter] = keys.dead_letters().try_into().unwrap();
    keys.redis("del @topic/t/a").unwrap();
    keys.retry(&letter).unwrap();
    keys.run_until(2 * HOUR);
    assert_eq!(keys.redis("xlen @topic/t/a"), Ok(Frame::Int(1)));
}

#[test]
fn every_refused_ask_of_a_multicast_is_answered() {
    let mut keys = Keys::new();
    let question = Do::All(vec![Do::Refuse, Do::Pad(Padding(vec![1; 4_000]))]);
    let asks = (0..40).map(|to| Do::Ask(to.to_string(), question.clone().into()));
    keys.ask("a", Do::All(asks.collect())).unwrap();
    keys.run_until(HOUR);
    assert_eq!((keys.notes("a").len(), keys.dead_letters().len()), (40, 0));
}

#[test]
fn an_entity_keeps_one_record_for_each_producer() {
    use commands::producer;
    let mut keys = Keys::new();
    let (key, fix) = entity::ask::<Probe, _>("a", &Do::Fix).unwrap();
    for sequence in 0..300 {
        let id = producer::id(7, sequence);
        let reply = keys.execute(&args_of(producer::with_id(fix.clone(), &id))).unwrap();
        assert_eq!(keys.execute(&args_of(producer::cancel(&key, &id))), Ok(reply));
    }
    assert_eq!(keys.stored.len(), 1, "records were spilled");
}

#[test]
fn a_large_reply_to_a_producer_is_not_kept() {
    use commands::producer;
    let mut keys = Keys::new();
    keys.context.value_bytes_max = 1_024;
    let ask = args_of(entity::ask::<Probe, _>("a", &Do::Fix).unwrap().1);
    let messages = std::iter::repeat_n([&ask[1][..], &ask[2][..], &ask[3][..]], 200);
    let args = args_of(producer::with_id(commands::atomic(messages, None), &producer::id(7, 1)));
    keys.execute(&args).unwrap();
    assert_eq!(keys.execute(&args), Err(producer::REPLY_DROPPED.to_owned()));
}

#[test]
fn a_timer_and_the_end_at_one_time_keep_their_order() {
    let timer = || Do::After(5, send("b", note("fired")).into());
    for (calls, fired) in [([timer(), Do::EndAfter(5)], 1), ([Do::EndAfter(5), timer()], 0)] {
        for messages in [vec![Do::All(calls.to_vec())], calls.to_vec()] {
            let mut keys = Keys::new();
            messages.into_iter().for_each(|message| _ = keys.ask("a", message).unwrap());
            keys.run_until(HOUR);
            assert_eq!((keys.notes("b").len(), keys.live_keys()), (fired, fired));
        }
    }
}

#[test]
fn the_work_of_a_paused_entity_waits_until_it_is_resumed() {
    let mut keys = Keys::new();
    let work = |text| Do::All(vec![send("b", note(text)), Do::After(0, note(text).into())]);
    keys.ask("a", work("restored")).unwrap();
    keys.edit("probe/a", |entity| entity.is_paused = true);
    keys.ask("a", work("new")).unwrap();
    for command in ["entity|deliver probe/a 9", "entity|wake probe/a"] {
        assert_eq!(keys.redis(command), Ok(Frame::Array(Vec::new())));
    }
    for was_paused in [1, 0] {
        assert_eq!(keys.redis("entity|resume probe/a"), Ok(Frame::Int(was_paused)));
    }
    keys.run_until(HOUR);
    assert_eq!([keys.notes("a"), keys.notes("b")], [["restored", "new"]; 2]);
}

#[test]
fn a_full_entity_in_the_first_stored_form_is_restored_and_delivers_its_message() {
    let body = entity::body::<Probe, _>(&note("sent")).unwrap();
    let outbox = [b"\x01\x07probe/b\x02Do", &[body.len() as u8][..], &body, b"\0\0"].concat();
    let mut plain = Packer::default();
    plain.fixed64(0);
    plain.number(1);
    plain.bytes(&vec![0; VALUE_BYTES - 12 - outbox.len()]);
    plain.raw(&outbox);
    let plain = plain.into_value();
    assert_eq!(plain.len(), VALUE_BYTES);
    let entity = StoredEntity::from_header(&plain).unwrap();
    let dump = rdb::dump(&mut KeyData::Entity(entity.into())).unwrap();
    let mut keys = Keys::new();
    keys.execute(&["restore".into(), "probe/a".into(), "0".into(), dump.into()]).unwrap();
    keys.run_until(HOUR);
    assert_eq!(keys.notes("b"), ["sent"]);
}

#[test]
fn an_idempotency_key_does_not_take_an_entity_beyond_its_limit() {
    let mut keys = Keys::new();
    keys.ask("a", Do::All(vec![Do::After(HOUR, Do::Fix.into()); 60])).unwrap();
    for bytes in [4_096, 256, 16, 1] {
        while keys.ask("a", note(&"x".repeat(bytes))).is_ok() {}
    }
    assert!(keys.once(&"i".repeat(300), Do::Cancel).unwrap_err().contains("value_bytes"));
    keys.ask("a", Do::Cancel).unwrap();
}
