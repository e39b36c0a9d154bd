//! Restores of entities that send each other messages, subscribe to a topic and have jobs.

use crate::{
    runtime,
    support::{LocalNodes, RespConnection, strategy_tests, until},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Loaded, Look, Published, Ring, Table, Topic, entity};
use simpledynamo_data::{
    entity::{OutgoingMessage, pause::RESTORE_KEY},
    rdb,
    types::{KeyData, StoredEntity},
};
use std::{
    collections::BTreeSet,
    fs,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

const BRANCHES: u64 = 12;
const ROWS: u64 = 20;
const ORDERS: Table<u64, String> = Table::new("orders");
const NEWS: Topic<u64> = Topic::new("news");
const WARNING: &str = "a restore has paused its entities and jobs";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Branch {
    ticks: u64,
    reports: u64,
    /// `None` stands for a gap.
    news: Vec<Option<u64>>,
}
/// Has the number of the neighbor.
#[derive(Serialize, Deserialize)]
struct Open(u64);
#[derive(Serialize, Deserialize)]
struct Tick(u64);
#[derive(Serialize, Deserialize)]
struct Report;
#[derive(Serialize, Deserialize)]
struct Audit;
type News = Published<u64>;

impl Handle<Open> for Branch {
    type Reply = ();
    fn handle(&mut self, Open(neighbor): Open, cx: &mut Cx<Self>) {
        (0..ROWS).for_each(|row| cx.table(ORDERS).put(row, format!("order {row}")));
        cx.after(Duration::from_secs(3_600), Report);
        cx.after(Duration::from_secs(3_600), Tick(neighbor));
        cx.subscribe(NEWS, "all");
        cx.job("mail", neighbor);
    }
}

impl Handle<Tick> for Branch {
    type Reply = ();
    fn handle(&mut self, Tick(neighbor): Tick, cx: &mut Cx<Self>) {
        self.ticks += 1;
        cx.send::<Branch, _>(&neighbor.to_string(), Report);
    }
}

impl Handle<Report> for Branch {
    type Reply = ();
    fn handle(&mut self, _: Report, _: &mut Cx<Self>) {
        self.reports += 1;
    }
}

impl Handle<News> for Branch {
    type Reply = ();
    fn handle(&mut self, news: News, _: &mut Cx<Self>) {
        self.news.push(news.message.ok());
    }
}

impl Look<Audit> for Branch {
    type Reply = (Branch, u64);
    fn try_look(&self, _: Audit, cx: &Cx<Self>) -> Loaded<(Branch, u64)> {
        Ok((self.clone(), cx.table(ORDERS).len()?))
    }
}

entity!(Branch as "branch": Open, Tick, Report, News, Audit);

fn dump(client: &mut RespConnection, key: &str) -> KeyData {
    rdb::restore(&client.call(&[b"DUMP", key.as_bytes()]).remove(0).into()).unwrap()
}

/// Returns a backup in which each branch has rows, a due timer, a message to its neighbor, an
/// unread message in its topic, and a job.
fn backup() -> Vec<u8> {
    let source = LocalNodes::configure(&[1], "replicas = 1");
    let joining = Ring::open(source.path("cluster.toml")).unwrap().data_dir(source.path("data"));
    let ring = joining.with::<Branch>().join(1).unwrap();
    // This node has no entity types, so the work stays undone.
    let idle = LocalNodes::single("");
    let mut from = source.client("1");
    let copy = |from: &mut RespConnection, key: &str, edit: &dyn Fn(&mut StoredEntity)| {
        let mut content = dump(from, key);
        content.collection().map(Rc::make_mut).map(edit);
        let payload = rdb::dump(&mut content).unwrap();
        assert_eq!(idle.connect("1").call(&[b"RESTORE", key.as_bytes(), b"0", &payload]), [b"+OK"]);
    };
    for number in 0..BRANCHES {
        let neighbor = (number + 1) % BRANCHES;
        runtime().block_on(ring.get::<Branch>(number.to_string()).ask(Open(neighbor))).unwrap();
        until("the job", || from.lines("KEYS @job/*").len() as u64 > number);
        copy(&mut from, &format!("branch/{number}"), &|branch| {
            let report = branch.timers.remove(0);
            branch.outbox.push_back(OutgoingMessage {
                to: format!("branch/{neighbor}").into(),
                message: report.message,
                body: report.body,
                delivery: report.delivery,
                ..OutgoingMessage::default()
            });
            branch.timers[0].at = 1;
        });
    }
    runtime().block_on(ring.topic(NEWS, "all").publish(7)).unwrap();
    from.ok("SET plain value");
    for key in from.lines("KEYS [@p]*").iter().filter(|key| !key.starts_with("@entities")) {
        copy(&mut from, key, &|_| ());
    }
    idle.connect("1").ok("EXPIRE plain 9000");
    idle.run("backup all.rdb").unwrap();
    fs::read(idle.path("all.rdb")).unwrap()
}

struct Target {
    rings: Vec<Ring>,
    nodes: LocalNodes,
    /// The arguments of the jobs that have run.
    mails: Arc<Mutex<BTreeSet<u64>>>,
}

impl Target {
    fn configure(replication: &str) -> Target {
        let nodes = LocalNodes::new(&["1", "2", "3"], replication);
        fs::write(nodes.path("all.rdb"), backup()).unwrap();
        Target { rings: Vec::new(), nodes, mails: Arc::default() }
    }

    fn started(mut self) -> Target {
        (1..=3).for_each(|id| self.start(id));
        self.nodes.wait_in_sync();
        self
    }

    fn start(&mut self, id: u32) {
        let mails = self.mails.clone();
        let mail = move |number: u64, _| {
            mails.lock().unwrap().insert(number);
            std::future::ready(Ok::<_, !>(()))
        };
        let joining = Ring::open(self.nodes.path("cluster.toml")).unwrap();
        let joining = joining.data_dir(self.nodes.path("data")).with::<Branch>();
        self.rings.push(joining.job("mail", mail).join(id).unwrap());
    }

    fn redis(&self, command: &str) -> String {
        self.nodes.connect("1").ask(command)
    }

    fn audit(&self, number: u64) -> (Branch, u64) {
        runtime().block_on(self.rings[0].get::<Branch>(number.to_string()).look(Audit)).unwrap()
    }

    fn tick(&self, number: u64, neighbor: u64) {
        let branch = self.rings[0].get::<Branch>(number.to_string());
        runtime().block_on(branch.ask(Tick(neighbor))).unwrap();
    }

    /// Makes the writers of a key wait until the connection is dropped.
    fn lock(&self, key: &str) -> RespConnection {
        let mut client = self.nodes.connect("1");
        client.ok(&format!("DYNAMO LOAD {key} BEGIN entity REPLACE"));
        client
    }

    /// Starts a command, which writes all branches but the first, and then waits for the lock.
    fn stall(&mut self, line: &str) -> RespConnection {
        let lock = self.lock("branch/0");
        self.nodes.spawn("restore", &mut self.nodes.command(line));
        until("the other branches", || {
            assert!(self.nodes.is_running("restore"));
            (1..BRANCHES).all(|number| self.audit(number) == (Branch::default(), ROWS))
        });
        lock
    }

    /// Starts a restore, which writes all keys but `plain`, and then waits for the lock.
    fn stall_after_entities(&mut self) -> RespConnection {
        let lock = self.lock("plain");
        self.nodes.spawn("restore", &mut self.nodes.command("restore all.rdb"));
        // These are the branches, their jobs, the topic and the key of the restore.
        let count = || self.nodes.connect("1").lines("KEYS */*").len() as u64;
        until("all other keys", || count() == 2 * BRANCHES + 2);
        lock
    }

    fn kill_restore(&mut self) {
        assert!(self.nodes.is_running("restore"));
        self.nodes.kill("restore");
    }

    /// Checks that no restored key has worked, although other entities do.
    fn check_paused(&self) {
        self.tick(100, 101);
        until("the other entities", || self.audit(101).0.reports == 1);
        self.redis("DEL branch/100 branch/101");
        for number in 1..BRANCHES {
            assert_eq!(self.audit(number), (Branch::default(), ROWS), "branch {number}");
        }
        assert_eq!(*self.mails.lock().unwrap(), BTreeSet::new());
        assert!(self.nodes.run("status").unwrap().contains(WARNING));
    }

    fn await_idle(&self, branches: std::ops::Range<u64>) {
        let mut client = self.nodes.connect("1");
        for number in branches {
            until("the end of the work", || {
                let mut content = dump(&mut client, &format!("branch/{number}"));
                let branch: &StoredEntity = content.collection().unwrap();
                let has_news = !self.audit(number).0.news.is_empty();
                has_news && branch.outbox.is_empty() && branch.timers.is_empty()
            });
        }
        until("the jobs", || client.lines("KEYS @job/*").is_empty());
    }

    /// Checks that all work of the backup is done exactly once, as after an offline restore.
    fn check_complete(&self) {
        self.await_idle(0..BRANCHES);
        for number in 0..BRANCHES {
            let expected = Branch { ticks: 1, reports: 2, news: vec![Some(7)] };
            assert_eq!(self.audit(number), (expected, ROWS), "branch {number}");
        }
        let mails = std::mem::take(&mut *self.mails.lock().unwrap());
        assert_eq!(mails, BTreeSet::from_iter(0..BRANCHES));
        assert_eq!(self.redis(&format!("EXISTS {RESTORE_KEY}")), ":0");
        self.nodes.until("status", |text| !text.contains(WARNING));
    }
}

#[test]
fn an_offline_restore_does_the_pending_work_once() {
    let target = Target::configure("quorum");
    target.nodes.run("restore all.rdb --offline").unwrap();
    target.started().check_complete();
}

fn check_killed_restore(replication: &str) {
    let mut target = Target::configure(replication).started();
    let lock = target.stall("restore all.rdb");
    target.check_paused();
    target.kill_restore();
    drop(lock);
    drop(target.rings.pop());
    target.start(3);
    target.nodes.wait_in_sync();
    target.check_paused();
    // Node 2 is dead during the repetition.
    drop(target.rings.remove(1));
    target.nodes.shorten_deadline();
    target.nodes.run("restore all.rdb").unwrap();
    target.check_complete();
}

strategy_tests!(a_killed_restore_is_repeated, check_killed_restore, quick, quick);

fn check_killed_replacement(replication: &str) {
    let mut target = Target::configure(replication).started();
    target.nodes.run("restore all.rdb --replace").unwrap();
    target.check_complete();
    // A node may still apply the write that waits, so the lock is not that of an entity.
    let lock = target.lock("plain");
    target.nodes.spawn("restore", &mut target.nodes.command("restore all.rdb --replace"));
    until("the rewind", || (0..BRANCHES).all(|number| target.audit(number).0 == Branch::default()));
    target.check_paused();
    target.kill_restore();
    drop(lock);
    target.nodes.shorten_deadline();
    assert!(target.nodes.run("restore all.rdb").unwrap_err().contains("add --replace"));

    // The repetition is killed while it resumes the entities. Only a paused one needs a write,
    // which its lock can hold up.
    runtime().block_on(target.rings[0].get::<Branch>("300").ask(Report)).unwrap();
    let mut client = target.nodes.connect("1");
    let mut content = dump(&mut client, "branch/300");
    Rc::make_mut(content.collection::<StoredEntity>().unwrap()).is_paused = true;
    let payload = rdb::dump(&mut content).unwrap();
    assert_eq!(client.call(&[b"RESTORE", b"branch/300", b"0", &payload, b"REPLACE"]), [b"+OK"]);
    let stranger = target.lock("branch/300");
    target.nodes.spawn("restore", &mut target.nodes.command("restore all.rdb --replace"));
    until("the last key", || target.redis(&format!("GET {RESTORE_KEY}")).starts_with("resuming"));
    until("a resumed branch", || (0..BRANCHES).any(|number| target.audit(number).0.ticks == 1));
    target.kill_restore();
    drop(stranger);
    assert!(target.redis(&format!("GET {RESTORE_KEY}")).starts_with("resuming"));
    let (code, text) = target.nodes.output("restore all.rdb --replace");
    assert!(code == 0 && text.contains("only its entities resume"), "{text}");
    target.check_complete();
}

strategy_tests!(a_killed_replacement_is_repeated, check_killed_replacement, quick, long);

#[test]
fn a_restore_that_skips_a_key_fails_and_keeps_its_entities_paused() {
    let mut target = Target::configure("quorum").started();
    let lock = target.stall_after_entities();
    target.kill_restore();
    drop(lock);
    target.nodes.shorten_deadline();
    target.redis("DEL branch/0");
    runtime().block_on(target.rings[0].get::<Branch>("0").ask(Report)).unwrap();
    target.redis("SET plain other");
    let (code, text) = target.nodes.output("restore all.rdb");
    assert_eq!(code, 1, "{text}");
    for part in ["\"branch/0\" is not copied", "\"plain\" is not copied", " 2 failed", "paused"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    target.check_paused();
    target.nodes.run("restore all.rdb --replace").unwrap();
    target.check_complete();
}

#[test]
fn an_operator_resumes_the_entities_of_an_abandoned_restore() {
    let mut target = Target::configure("quorum").started();
    let lock = target.stall("restore all.rdb --missing");
    // A paused entity handles a client's message, but its own message waits.
    target.tick(1, 200);
    target.tick(100, 101);
    until("the other entities", || target.audit(101).0.reports == 1);
    assert_eq!(target.redis("EXISTS branch/200"), ":0");
    target.kill_restore();
    drop(lock);
    assert!(target.nodes.run("entities").unwrap().contains(WARNING));
    assert_eq!(target.nodes.metric("1", "dynamo_entities_paused"), 1);
    target.nodes.shorten_deadline();
    target.nodes.run("entities resume").unwrap();
    target.await_idle(1..BRANCHES);
    assert_eq!(target.audit(200).0.reports, 1);
    target.nodes.until("status", |text| !text.contains(WARNING));
}

#[test]
fn a_restore_fails_if_its_entities_are_resumed_early() {
    let mut target = Target::configure("quorum").started();
    let lock = target.stall("restore all.rdb");
    target.nodes.shorten_deadline();
    target.nodes.run("entities resume").unwrap();
    drop(lock);
    assert_eq!(target.nodes.exit_code("restore"), Some(1));
    assert!(target.nodes.log("restore").contains("has interfered"));
    assert!(target.nodes.run("status").unwrap().contains(WARNING));
}

#[test]
fn an_import_of_a_backup_pauses_its_entities_too() {
    let mut target = Target::configure("quorum").started();
    let lock = target.stall("import all.rdb");
    target.check_paused();
    drop(lock);
    assert_eq!(target.nodes.exit_code("restore"), Some(0));
    target.check_complete();
}

#[test]
fn a_backup_of_paused_entities_is_restored_without_the_pause() {
    let mut first = Target::configure("quorum").started();
    let lock = first.stall_after_entities();
    let nodes = LocalNodes::new(&["1", "2", "3"], "quorum");
    first.nodes.run(&format!("backup {}", nodes.path("all.rdb").display())).unwrap();
    first.check_paused();
    drop((lock, first));
    nodes.run("restore all.rdb --offline").unwrap();
    Target { rings: Vec::new(), nodes, mails: Arc::default() }.started().check_complete();
}
