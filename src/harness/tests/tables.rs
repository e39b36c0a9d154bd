//! Tables in a user's tests: `HandlerTest`, invariants, and the checker's model of the rows.

use super::assert_fails;
use crate::{
    Cx, Failed, Handle, Loaded, Look, Table, entity,
    harness::{Config, Entities, HandlerTest, Scenario, Simulation, ms},
    types::{Command, NodeId, Outcome, Reply, TypedCommand},
};
use serde::{Deserialize, Serialize};
use simpledynamo_data::entity::invocations;
use simpledynamo_protocol::checker;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

const STOCK: Table<String, u64> = Table::new("stock");

#[derive(Default, Serialize, Deserialize)]
struct Store;
#[derive(Serialize, Deserialize)]
struct Change(String, i64);
#[derive(Serialize, Deserialize)]
struct Fill(u64, usize);
#[derive(Serialize, Deserialize)]
struct Stamp;
#[derive(Serialize, Deserialize)]
struct Close;
#[derive(Serialize, Deserialize)]
struct Total;

impl Handle<Change> for Store {
    type Reply = ();
    fn try_handle(&mut self, Change(item, by): Change, cx: &mut Cx<Self>) -> Loaded<()> {
        let stock = cx.table(STOCK);
        let count = stock.get(item.as_str())?.unwrap_or(0);
        stock.remove(&item);
        match count.checked_add_signed(by) {
            Some(count) => stock.put(item, count),
            None => cx.refuse("sold out"),
        }
        Ok(())
    }
}

impl Handle<Fill> for Store {
    type Reply = ();
    fn handle(&mut self, Fill(items, width): Fill, cx: &mut Cx<Self>) {
        (0..items).for_each(|item| cx.table(STOCK).put(format!("{item:width$}"), 1));
    }
}

impl Handle<Stamp> for Store {
    type Reply = ();
    fn handle(&mut self, _: Stamp, cx: &mut Cx<Self>) {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        cx.table(STOCK).put("x".repeat(CALLS.fetch_add(1, Relaxed) as usize), 0);
    }
}

impl Handle<Close> for Store {
    type Reply = ();
    fn handle(&mut self, _: Close, cx: &mut Cx<Self>) {
        cx.end();
    }
}

impl Look<Total> for Store {
    type Reply = u64;
    fn try_look(&self, _: Total, cx: &Cx<Self>) -> Loaded<u64> {
        Ok(cx.table(STOCK).range(.., usize::MAX)?.into_iter().map(|(_, count)| count).sum())
    }
}

entity!(Store as "store": Change, Close, Fill, Stamp, Total);

fn cups(by: i64) -> Change {
    Change("cup".to_owned(), by)
}

#[test]
fn a_handler_test_has_rows() {
    let mut test = HandlerTest::new("a", Store);
    test.tables.put(STOCK, "cup".to_owned(), 2);
    test.handle(cups(-1)).unwrap();
    assert_eq!(test.handle(cups(-2)).unwrap_err(), "sold out");
    assert_eq!(test.tables.rows(STOCK), [("cup".to_owned(), 1)].into());
    assert_eq!(test.look(Total), Ok(1));
}

fn total(entities: &Entities, name: &str) -> u64 {
    entities.tables::<Store>(name).rows(STOCK).values().sum()
}

fn transfers() -> Simulation {
    let simulation = Simulation::new().with::<Store>().seeds(2..=3);
    let simulation =
        simulation.setup(|ring| async move { ring.get::<Store>("a").ask(cups(5)).await });
    simulation.sessions(3, |ring, _| async move {
        let [from, to] = ["a", "b"].map(|name| ring.get::<Store>(name));
        ring.atomically((to.call(cups(2)), from.call(cups(-2)))).await.map(drop)
    })
}

#[test]
fn invariants_see_the_rows_of_whole_atomic_calls() {
    transfers()
        .invariant("no cup is lost", |it| total(it, "a") + total(it, "b") == 5)
        .run()
        .unwrap();
    let result = transfers().invariant("no cup moves", |it| total(it, "b") == 0).run();
    assert_fails(result, &["no cup moves", r#"rows: {"stock": 1}"#]);
}

fn start() -> Scenario {
    Simulation::new().with::<Store>().start(1).unwrap()
}

#[test]
fn the_checker_finds_rows_that_no_handler_has_written() {
    let mut t = start();
    let store = t.ring(5554).get::<Store>("a");
    for by in [1, 2, 3] {
        t.block_on(store.ask(cups(by))).unwrap().unwrap();
    }
    t.advance(ms(500)).unwrap();
    assert!(checker::check(&t.history()).is_linearizable());
    for (message, symptom) in [(1, "had other rows"), (2, "that state, but other rows")] {
        let mut history = t.history();
        let hidden = invocations(&history.operations.remove(message).command)[0].span;
        Arc::make_mut(history.trace.as_mut().unwrap()).runs.retain(|run| run.span != hidden);
        let report = checker::check(&history).to_string();
        assert!(report.contains(symptom), "{report}");
    }
}

#[test]
fn rows_must_be_deterministic() {
    let stamp = |ring: crate::Ring, _| async move { ring.get::<Store>("a").ask(Stamp).await };
    let result = Simulation::new().with::<Store>().sessions(1, stamp).seeds(1..=1).run();
    assert_fails(result, &["not deterministic"]);
}

#[test]
fn a_renamed_entity_has_its_own_pages_and_a_deleted_one_has_none() {
    let mut t = Config { tiny_pages: Some(ms(50)), ..Config::new(1) }.with::<Store>().start();
    // The nodes report their formats.
    t.advance(ms(2_000)).unwrap();
    let mut run = |(key, command)| {
        let outcome = t.ask_key(NodeId(5554), key, command).unwrap();
        // A transaction replies while its intents still hold the pages of both keys.
        t.advance(ms(500)).unwrap();
        t.until_pages_settle().unwrap();
        let pages = |key| t.ids().into_iter().map(|id| t.page_count(id, key)).sum::<usize>();
        (outcome, pages("store/a"), pages("store/b"))
    };
    let (outcome, pages, _) = run(entity::ask::<Store, _>("a", &Fill(60, 1)).unwrap());
    assert!(pages > 30, "{outcome}");
    let rename = Command::Call(TypedCommand::new(&["RENAME", "store/a", "store/b"], 0));
    assert_eq!(run(("store/a".into(), rename)), (Outcome::Reply(Reply::Ok), 0, pages));
    let total = run(entity::look::<Store, _>("b", &Total).unwrap()).0;
    assert!(
        matches!(total, Outcome::Reply(Reply::Bulk(it)) if simpledynamo_actors::entity::reply(&it) == Ok(60_u64))
    );
    let delete = simpledynamo_data::entity::delete(&"store/b".into());
    assert_eq!(run(("store/b".into(), delete)), (Outcome::Reply(Reply::Int(1)), 0, 0));
}

/// A real node moves such a message to another thread, whose runs the checker would not see.
#[test]
fn a_message_with_megabytes_of_rows_is_checked() -> Result<(), Failed> {
    let mut t = start();
    let store = t.ring(5554).get::<Store>("a");
    t.block_on(store.ask(Fill(700, 8_000))).unwrap()?;
    assert_eq!(t.block_on(store.look(Total)).unwrap()?, 700);
    t.finish().unwrap();
    Ok(())
}

#[test]
fn an_atomic_call_that_ends_and_recreates_an_entity_removes_its_rows() {
    let mut t = start();
    let ring = t.ring(5554);
    let store = ring.get::<Store>("a");
    t.block_on(store.ask(cups(1))).unwrap().unwrap();
    t.block_on(ring.atomically((store.call(Close), store.call(Fill(0, 0))))).unwrap().unwrap();
    assert_eq!(total(&t.finish().unwrap(), "a"), 0);
}

#[derive(Default, Serialize, Deserialize)]
struct RetypedStore;

impl Handle<Change> for RetypedStore {
    type Reply = ();
    fn try_handle(&mut self, Change(item, _): Change, cx: &mut Cx<Self>) -> Loaded<()> {
        cx.table(Table::<String, String>::new("stock")).get(&item).map(drop)
    }
}

entity!(RetypedStore as "store": Change);

#[test]
fn a_deploy_fails_if_the_new_version_cannot_read_a_row() {
    let simulation = Simulation::new().with::<Store>();
    let mut t = simulation.upgrade_to(Simulation::new().with::<RetypedStore>()).start(1).unwrap();
    let store = t.ring(5554).get::<Store>("a");
    t.block_on(store.ask(cups(1))).unwrap().unwrap();
    t.roll(crate::harness::Version::New).unwrap();
    t.block_on(store.ask(cups(1))).unwrap().unwrap_err();
    assert_fails(t.finish(), &["the deployed version cannot read a row", "stock"]);
}
