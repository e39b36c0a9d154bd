//! Messages that use tables: their effects, limits and versions.

use super::{HOUR, Keys, VALUE_BYTES, args_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::{
    self, Cx, Entity, EntityTypes, Handle, Loaded, Look, Published, Rows, Table, Topic,
    testing::HandlerTest,
};
use simpledynamo_data::{
    dispatch::apply_with_pages,
    entity::{self as commands, FORCE, subscriptions, topics},
    frame::Frame,
    types::tree::{MemoryBudget, PageSource},
    value::{
        Datum, Key,
        page::{PageName, TreeNode},
    },
};
use std::{
    cell::Cell,
    rc::Rc,
    sync::{Arc, OnceLock},
    time::Duration,
};

const LINES: Table<u64, String> = Table::new("lines");
const NEWS: Topic<String> = Topic::new("news");

#[derive(Serialize, Deserialize)]
struct Line {
    text: String,
    likes: u8,
}

#[derive(Serialize, Deserialize)]
struct FewerFields {
    text: String,
}

fn from_text(version: u64, row: &[u8]) -> Option<Line> {
    Some(Line { text: entity::decode(row).ok().filter(|_| version == 1)?, likes: 1 })
}

const LIKED: Table<u64, Line> = Table::new("lines").version(2, from_text);
const EDITED: Table<u64, FewerFields> = Table::new("lines").version(2, |_, _| None);
const RETYPED: Table<u32, String> = Table::new("lines");

thread_local!(static RUNS: Cell<usize> = const { Cell::new(0) });

#[derive(Default, Serialize, Deserialize)]
struct Room {
    said: u64,
}

#[derive(Clone, Serialize, Deserialize)]
enum Do {
    Say(String),
    Fill(u64, usize),
    Range(usize),
    GetEach(u64),
    GetMany(u64),
    GetCopies(u64, usize),
    UseKeptRows,
    /// Acts on a missing row if the read fails.
    IgnoreError(Box<Do>),
    Like(u64),
    ReadEdited(u64),
    Retype,
    Refuse,
    Panic,
    Clear,
    End,
    Subscribe,
    Send(String, Box<Do>),
    After(u64, Box<Do>),
    All(Vec<Do>),
}

#[derive(Serialize, Deserialize)]
struct Read {
    writes: bool,
}

type News = Published<String>;

impl Handle<Do> for Room {
    type Reply = ();
    fn try_handle(&mut self, message: Do, cx: &mut Cx<Self>) -> Loaded<()> {
        RUNS.set(RUNS.get() + 1);
        match message {
            Do::Say(text) => {
                cx.table(LINES).put(self.said, text);
                self.said += 1;
            }
            Do::Fill(rows, bytes) => {
                let lines = cx.table(LINES);
                (self.said..self.said + rows).for_each(|key| lines.put(key, "x".repeat(bytes)));
                self.said += rows;
            }
            Do::Range(limit) => drop(cx.table(LINES).range(.., limit)?),
            Do::GetEach(rows) => {
                (0..rows).try_for_each(|key| cx.table(LINES).get(&key).map(drop))?
            }
            Do::GetMany(rows) => drop(cx.table(LINES).get_many(0..rows)?),
            Do::GetCopies(key, count) => drop(cx.table(LINES).get_many(vec![key; count])?),
            Do::UseKeptRows => {
                static KEPT: OnceLock<Rows<u64, String>> = OnceLock::new();
                KEPT.get_or_init(|| cx.table(LINES)).put(0, "kept".to_owned());
            }
            Do::IgnoreError(fallback) => {
                if cx.table(LINES).get(&0).unwrap_or_default().is_none() {
                    self.try_handle(*fallback, cx)?;
                }
            }
            Do::Like(key) => {
                let line = cx.table(LIKED).get(&key)?.unwrap();
                cx.table(LIKED).put(key, Line { likes: line.likes + 1, ..line });
            }
            Do::ReadEdited(key) => drop(cx.table(EDITED).get(&key)?),
            Do::Retype => cx.table(RETYPED).put(1, String::new()),
            Do::Refuse => cx.refuse("no"),
            Do::Panic => panic!("broken"),
            Do::Clear => cx.table(LINES).clear(),
            Do::End => cx.end(),
            Do::Subscribe => cx.subscribe(NEWS, "a"),
            Do::Send(to, message) => cx.send::<Room, _>(&to, *message),
            Do::After(span, message) => cx.after(Duration::from_millis(span), *message),
            Do::All(messages) => messages.into_iter().try_for_each(|it| self.try_handle(it, cx))?,
        }
        Ok(())
    }
}

impl Handle<News> for Room {
    type Reply = ();
    fn try_handle(&mut self, news: News, cx: &mut Cx<Self>) -> Loaded<()> {
        self.try_handle(Do::Say(news.message.unwrap()), cx)
    }
}

impl Look<Read> for Room {
    type Reply = Vec<(u64, String)>;
    fn try_look(&self, Read { writes }: Read, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        if writes {
            cx.table(LINES).remove(&0);
        }
        cx.table(LINES).range(.., 10)
    }
}

simpledynamo_actors::entity!(Room as "room": Do, News, Read);

fn say(text: &str) -> Do {
    Do::Say(text.to_owned())
}

fn rooms() -> Keys {
    let mut keys = Keys::new();
    keys.context.entities = EntityTypes::new([Room::entity_type()]).unwrap();
    keys
}

impl Keys {
    /// Returns the number of the handler's runs.
    fn room(&mut self, name: &str, message: Do) -> Result<usize, String> {
        RUNS.set(0);
        self.execute(&args_of(entity::ask::<Room, _>(name, &message).unwrap().1))
            .map(|_| RUNS.get())
    }

    #[track_caller]
    fn refuses(&mut self, message: Do, cause: &str) {
        let before = self.stored.clone();
        let why = self.room("a", message).unwrap_err();
        assert!(why.starts_with("REFUSED room/a: ") && why.contains(cause), "{why}");
        assert!(self.stored == before);
    }

    fn look(&mut self, name: &str, writes: bool) -> Result<String, String> {
        let command = entity::look::<Room, _>(name, &Read { writes }).unwrap().1;
        let Frame::Bulk(reply) = self.execute(&args_of(command))? else { panic!("no reply") };
        let lines: Vec<(u64, String)> = entity::reply(&reply)?;
        Ok(Vec::from_iter(lines.into_iter().map(|(_, line)| line)).join(" "))
    }

    fn lines(&mut self, name: &str) -> String {
        self.look(name, false).unwrap()
    }

    fn datum(&self, name: &str) -> &Datum {
        &self.stored[&entity::key::<Room>(name)].0
    }

    fn consume_news(&mut self, name: &str) -> Result<Frame, String> {
        let (topic, cursor) = subscriptions::of(self.datum(name)).pop().unwrap();
        let page = self.execute(&args_of(topics::messages(&topic, cursor.position)));
        let Ok(Frame::Bulk(page)) = page else { panic!("{page:?}") };
        let key = entity::key::<Room>(name);
        let delivery = subscriptions::consume(&key, &topic, cursor, Bytes::from_owner(page));
        self.execute(&[delivery, vec![FORCE]].concat())
    }

    fn publish_news(&mut self) {
        self.execute(&args_of(topics::publish(&NEWS.key("a"), 100, b"\"news\""))).unwrap();
    }
}

#[test]
fn a_refusal_or_a_panic_discards_the_changes() {
    let mut keys = rooms();
    assert_eq!(keys.room("a", say("one")), Ok(1));
    keys.refuses(Do::All(vec![say("two"), Do::Refuse]), "no");
    keys.refuses(Do::All(vec![Do::Clear, Do::Panic]), "broken");
    assert!(keys.look("a", true).unwrap_err().contains("a `Look` cannot change a table"));
    let bodies = [say("two"), Do::Refuse].map(|it| entity::body::<Room, Do>(&it).unwrap());
    let calls = [[&b"room/a"[..], b"Do", &bodies[0]], [b"room/b", b"Do", &bodies[1]]];
    keys.execute(&args_of(commands::atomic(calls.into_iter(), None))).unwrap_err();
    assert_eq!(keys.lines("a"), "one");
}

#[test]
fn a_handler_that_ignores_an_error_runs_again() {
    let mut keys = rooms();
    keys.room("a", say("one")).unwrap();
    for fallback in [Do::Clear, Do::Refuse, Do::Panic, Do::End] {
        keys.room("a", Do::IgnoreError(fallback.into())).unwrap();
    }
    assert_eq!(keys.lines("a"), "one");
    keys.room("a", Do::Like(0)).unwrap();
    keys.refuses(Do::IgnoreError(Do::Clear.into()), "has version 2, and this program 1");
}

#[test]
fn a_message_that_touches_too_much_is_refused_with_the_cause() {
    let mut keys = rooms();
    keys.refuses(Do::Fill(10_001, 0), "changes more than 10000 rows");
    keys.refuses(Do::Fill(300, 60_000), "changes more than 16 MiB");
    keys.refuses(Do::Fill(1, VALUE_BYTES), "a row of the table lines would have");
    keys.room("a", Do::Fill(10_000, 0)).unwrap();
    assert_eq!(keys.room("a", Do::Range(usize::MAX)), Ok(2));
    keys.room("a", Do::Fill(200, 60_000)).unwrap();
    keys.refuses(Do::Range(usize::MAX), "reads more than 10000 rows");
    keys.refuses(Do::GetCopies(10_000, 300), "reads more than 16 MiB");
    assert_eq!(keys.room("a", Do::GetMany(300)), Ok(2));
    keys.refuses(Do::GetEach(300), "`get_many`");
    keys.room("a", Do::All(vec![Do::Clear, Do::Fill(200, 60_000)])).unwrap();
    keys.room("a", Do::Fill(100, 60_000)).unwrap();
    keys.refuses(Do::Range(300), "reads more than 16 MiB");
}

#[test]
fn a_listing_ends_at_its_limit_in_bytes() {
    let mut keys = rooms();
    keys.room("a", Do::All(vec![Do::Fill(30, 60_000), Do::Fill(200, 1)])).unwrap();
    let counts = ["0", "17", "225", "230"].map(|position| {
        let command = commands::rows(b"room/a", [b"lines", position.as_bytes(), b"1000"]);
        let Ok(Frame::Array(rows)) = keys.execute(&args_of(command)) else { panic!("no rows") };
        rows.len()
    });
    assert_eq!(counts, [17, 100, 5, 0]);
}

#[test]
fn rows_migrate_when_they_are_read_and_keys_never_change() {
    let mut keys = rooms();
    keys.room("a", Do::All(vec![say("one"), say("two")])).unwrap();
    keys.refuses(Do::Retype, "has keys of the type u64, not u32");
    keys.refuses(Do::ReadEdited(0), "version 1 has no migration (key 0)");
    keys.room("a", Do::Like(1)).unwrap();
    keys.room("a", Do::Like(1)).unwrap();
    keys.refuses(Do::ReadEdited(1), "the type lacks the stored field `likes`");
    let rows = keys.execute(&args_of(commands::rows(b"room/a", [b"lines", b"0", b"9"]))).unwrap();
    let shown =
        rows.into_parts().unwrap().into_iter().map(|row| match &row.into_parts().unwrap()[..] {
            [_, Frame::Int(version), Frame::Bulk(row)] => {
                (*version, entity::to_json(row, 99).unwrap())
            }
            other => panic!("{other:?}"),
        });
    let expected = [(1, r#""one""#), (2, r#"{"text": "two", "likes": 3}"#)];
    assert_eq!(Vec::from_iter(shown), expected.map(|(version, json)| (version, json.to_owned())));
}

#[test]
fn an_entity_with_rows_keeps_its_outbox_timers_and_subscriptions() {
    let mut keys = rooms();
    let later = Do::After(50, say("timer").into());
    let sent = Do::Send("a".to_owned(), say("sent").into());
    keys.room("a", Do::All(vec![say("one"), Do::Subscribe, later, sent])).unwrap();
    assert!(
        matches!(keys.datum("a"), Datum::Paged { .. })
            && commands::next_delivery(keys.datum("a")).is_some()
    );
    keys.run_until(100);
    keys.publish_news();
    keys.consume_news("a").unwrap();
    assert_eq!(keys.lines("a"), "one sent timer news");
    assert!(keys.redis("set room/a x").unwrap_err().starts_with("WRONGTYPE"));
    assert_eq!(keys.redis("type room/a"), Ok(Frame::Status("entity".into())));
}

#[test]
fn rows_end_with_their_entity() {
    let mut keys = rooms();
    keys.room("a", Do::All(vec![say("one"), Do::Clear])).unwrap();
    assert!(matches!(keys.datum("a"), Datum::Packed { .. }));
    keys.room("a", say("two")).unwrap();
    // The outbox keeps the entity stored.
    keys.room("a", Do::All(vec![say("three"), Do::Send("b".into(), say("b").into()), Do::End]))
        .unwrap();
    assert!(matches!(keys.datum("a"), Datum::Packed { .. }) && keys.lines("a").is_empty());
}

#[test]
fn rows_and_idempotency_keys_share_a_tree_and_not_their_fate() {
    let mut keys = rooms();
    let say_all = |keys: &mut Keys, ids: std::ops::Range<usize>| {
        for id in ids.map(|id| id.to_string()) {
            let (_, command) = entity::ask_once::<Room, _>("a", &say(&id), &id).unwrap();
            keys.execute(&args_of(command)).unwrap();
        }
    };
    say_all(&mut keys, 0..100);
    let lines = keys.lines("a");
    let Ok(Frame::Bulk(dump)) = keys.redis("dump room/a") else { panic!("no dump") };
    keys.room("a", Do::End).unwrap();
    say_all(&mut keys, 0..101);
    assert_eq!(keys.lines("a"), "100");
    let restore = ["restore", "room/a", "0"].map(Bytes::from);
    keys.execute(&[&restore[..], &[Bytes::from_owner(dump), "replace".into()]].concat()).unwrap();
    say_all(&mut keys, 0..100);
    assert_eq!(keys.lines("a"), lines);
    keys.run_until(2 * HOUR);
    assert!(keys.lines("a") == lines && keys.datum("a").due_at().is_none());
}

#[test]
fn commands_that_copy_an_entity_copy_its_rows() {
    let mut keys = rooms();
    keys.room("a", say("one")).unwrap();
    keys.redis("copy room/a room/b").unwrap();
    keys.redis("rename room/b room/c").unwrap();
    let Ok(Frame::Bulk(dump)) = keys.redis("dump room/c") else { panic!("no dump") };
    let restore = ["restore".into(), "room/d".into(), "0".into(), Bytes::from_owner(dump)];
    keys.execute(&restore).unwrap();
    assert_eq!(["a", "b", "c", "d"].map(|name| keys.lines(name)), ["one", "", "one", "one"]);
}

#[test]
fn rows_that_outlive_their_handler_cannot_be_used() {
    let mut keys = rooms();
    keys.room("a", Do::UseKeptRows).unwrap();
    keys.refuses(Do::UseKeptRows, "after its handler has returned");
}

#[test]
fn a_handler_test_has_the_limits_of_a_node() {
    let mut test = HandlerTest::new("a", Room::default());
    test.handle(Do::Fill(1, 0)).unwrap();
    assert!(test.handle(Do::Fill(1, 1 << 20)).unwrap_err().contains("the limit is 1048576"));
    test.handle(Do::GetMany(300)).unwrap();
    assert!(test.handle(Do::GetEach(300)).unwrap_err().contains("`get_many`"));
}

/// Timers that are due together fire in one command, which would fail again and again.
#[test]
fn the_rows_that_a_message_reads_do_not_count_toward_the_next_one() {
    #[derive(Debug)]
    struct Limited(MemoryBudget);
    impl PageSource for Limited {
        fn page(&self, _: &Key, _: PageName) -> Option<Arc<TreeNode>> {
            None
        }
        fn memory(&self) -> Option<&MemoryBudget> {
            Some(&self.0)
        }
    }
    let mut keys = rooms();
    let timers = vec![Do::After(0, Do::Range(5).into()); 20];
    keys.room("a", Do::All([vec![Do::Fill(5, 10_000)], timers].concat())).unwrap();
    let key = entity::key::<Room>("a");
    let source: Rc<dyn PageSource> = Rc::new(Limited(MemoryBudget::new(200_000)));
    let fired =
        apply_with_pages(&commands::wake(&key), Some(keys.datum("a")), keys.context, &key, &source);
    assert_eq!(fired.unwrap().next.unwrap().due_at(), None);
}
