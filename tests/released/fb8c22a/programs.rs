//! The Rust interface that release 0.6.0 has added, as its `docs/tables.md`, `docs/services.md` and
//! `docs/actors.md` show.

use crate::{
    market::{Bank, Buy, Event, JOURNAL, Sell, Shop, ship},
    support::{LocalNodes, WAIT_TIMEOUT},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Failed, Handle, JobCx, Loaded, Look, Ring, Rows, Stopping, Table, TableKey, Unloaded,
    entity,
    harness::{HandlerTest, Simulation, Tables, ms, sleep},
};
use std::{
    error::Error,
    io,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
};

const LINES: Table<u64, Line> = Table::new("lines").version(2, older);
const FIRST_LINES: Table<u64, String> = Table::new("lines");
const BY_AUTHOR: Table<(String, u64), ()> = Table::new("by-author");

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    text: String,
    likes: u32,
}

fn line(text: &str, likes: u32) -> Line {
    Line { text: text.to_owned(), likes }
}

fn older(version: u64, row: &[u8]) -> Option<Line> {
    let text: String = entity::decode(row).ok().filter(|_| version == 1)?;
    Some(Line { text, likes: 0 })
}

#[derive(Default, Serialize, Deserialize)]
struct Room {
    said: u64,
}
#[derive(Serialize, Deserialize)]
struct Say {
    author: String,
    text: String,
}
#[derive(Serialize, Deserialize)]
struct Like(u64);
/// Replies with the number of remaining lines.
#[derive(Serialize, Deserialize)]
struct Retract(u64);
/// Replies whether the room was empty.
#[derive(Serialize, Deserialize)]
struct Clear;
#[derive(Serialize, Deserialize)]
struct History {
    before: u64,
}
#[derive(Serialize, Deserialize)]
struct LinesOf(String);

impl Handle<Say> for Room {
    type Reply = u64;
    fn handle(&mut self, Say { author, text }: Say, cx: &mut Cx<Self>) -> u64 {
        self.said += 1;
        cx.table(LINES).put(self.said, Line { text, likes: 0 });
        cx.table(BY_AUTHOR).put((author, self.said), ());
        self.said
    }
}

impl Handle<Like> for Room {
    type Reply = bool;
    fn try_handle(&mut self, Like(number): Like, cx: &mut Cx<Self>) -> Loaded<bool> {
        let lines = cx.table(LINES);
        let Some(line) = lines.get(&number)? else { return Ok(false) };
        lines.put(number, Line { likes: line.likes + 1, ..line });
        Ok(true)
    }
}

impl Handle<Retract> for Room {
    type Reply = u64;
    fn try_handle(&mut self, Retract(number): Retract, cx: &mut Cx<Self>) -> Result<u64, Unloaded> {
        let lines: Rows<u64, Line> = cx.table(LINES);
        lines.remove(&number);
        lines.len()
    }
}

impl Handle<Clear> for Room {
    type Reply = bool;
    fn try_handle(&mut self, _: Clear, cx: &mut Cx<Self>) -> Loaded<bool> {
        let was_empty = cx.table(LINES).is_empty()?;
        cx.table(LINES).clear();
        Ok(was_empty)
    }
}

impl Look<History> for Room {
    type Reply = Vec<(u64, Line)>;
    fn try_look(&self, History { before }: History, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(LINES).range_rev(..before, 2)
    }
}

impl Look<LinesOf> for Room {
    type Reply = Vec<Option<Line>>;
    fn try_look(&self, LinesOf(author): LinesOf, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        let keys = cx.table(BY_AUTHOR).range((author.clone(), 0)..=(author, u64::MAX), 50)?;
        cx.table(LINES).get_many(keys.into_iter().map(|((_, number), ())| number))
    }
}

entity!(Room as "room": Say, Like, Retract, Clear, History, LinesOf);

#[expect(dead_code, reason = "it only has to compile")]
fn key_types() {
    fn is_key<K: TableKey>() {}
    is_key::<(u8, u16, u32, u64)>();
    is_key::<(i8, i16, i32, i64)>();
    is_key::<(String, Vec<u8>, u64)>();
}

#[test]
fn a_table_has_ordered_rows() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().with::<Room>().start(1)?.strict();
    let room = t.ring(5554).get::<Room>("lounge");
    for (author, text) in [("ann", "a"), ("bob", "b"), ("ann", "c"), ("ann", "d")] {
        t.block_on(room.ask(Say { author: author.to_owned(), text: text.to_owned() }))??;
    }
    assert!(t.block_on(room.ask(Like(3)))??);
    assert!(!t.block_on(room.ask(Like(5)))??);
    let history = t.block_on(room.look(History { before: 4 }))??;
    assert_eq!(history, [(3, line("c", 1)), (2, line("b", 0))]);
    assert_eq!(t.block_on(room.ask(Retract(1)))??, 3);
    let lines = t.block_on(room.look(LinesOf("ann".to_owned())))??;
    assert_eq!(lines, [None, Some(line("c", 1)), Some(line("d", 0))]);

    assert!(!t.block_on(room.ask(Clear))??);
    let tables: Tables = t.finish()?.tables::<Room>("lounge");
    assert_eq!((tables.rows(LINES).len(), tables.rows(BY_AUTHOR).len()), (0, 4));
    Ok(())
}

#[test]
fn a_handler_reads_a_row_of_an_older_version() -> Result<(), String> {
    let mut room = HandlerTest::new("lounge", Room::default());
    room.tables.put(FIRST_LINES, 7, "hello".to_owned());
    room.handle(Like(7))?;
    assert_eq!(room.tables.rows(LINES)[&7], line("hello", 1));
    Ok(())
}

#[test]
fn a_node_limits_the_running_jobs_of_a_name() -> Result<(), Box<dyn Error>> {
    const NODES: usize = 5;
    const SALES: usize = 4 * NODES;
    let running = Arc::new(AtomicUsize::new(0));
    let ship_slowly = move |sale, cx: JobCx| {
        let running = running.clone();
        async move {
            assert!(running.fetch_add(1, SeqCst) < NODES, "a node runs two jobs");
            sleep(ms(1_000)).await;
            running.fetch_sub(1, SeqCst);
            ship(sale, cx).await
        }
    };
    let simulation = Simulation::new().with::<Shop>().with::<Bank>();
    let mut t = simulation.job("ship", ship_slowly).concurrency("ship", 1).start(1)?.strict();
    let bank = t.ring(5554).get::<Bank>("central");
    for _ in 0..SALES {
        t.block_on(bank.ask(Buy("oslo".to_owned())))??;
    }
    let journal = t.finish()?.tables::<Shop>("oslo").rows(JOURNAL);
    assert_eq!(journal.values().filter(|it| matches!(it, Event::Shipped { .. })).count(), SALES);
    Ok(())
}

#[expect(dead_code, reason = "it only has to compile")]
fn service() -> ExitCode {
    async fn web(_: Ring, _: u32, stopping: Stopping) -> io::Result<()> {
        tokio::spawn(stopping).await.map_err(io::Error::other)
    }
    let program = simpledynamo::program().with::<Shop>();
    program.job("ship", ship).concurrency("ship", 8).serve(web).main()
}

#[test]
fn a_task_runs_until_its_node_stops() -> Result<(), Box<dyn Error>> {
    let nodes = LocalNodes::configure(&[1], "replicas = 1");
    let (report, reports) = mpsc::channel();
    let task = move |ring: Ring, id: u32, stopping: Stopping| async move {
        let sale = ring.get::<Shop>("oslo").within(WAIT_TIMEOUT).ask(Sell).await?;
        report.send((id, sale, stopping.has_begun())).unwrap();
        stopping.clone().await;
        report.send((id, sale, stopping.has_begun())).unwrap();
        Ok::<(), Failed>(())
    };
    let joining = Ring::open(nodes.path("cluster.toml"))?.with::<Shop>().with::<Bank>();
    let ring = joining.serve(task).data_dir(nodes.path("data")).join(1)?;
    assert_eq!(reports.recv_timeout(WAIT_TIMEOUT)?, (1, 1, false));
    drop(ring);
    assert_eq!(reports.recv_timeout(WAIT_TIMEOUT)?, (1, 1, true));
    Ok(())
}
