//! The program `service`, which has its own task, jobs, a subscriber and a singleton, and the tests
//! of its life cycle. Files in the working directory steer it.

use crate::{Site, assert_has, support::until};
use actix::{Actor, ActorContext, Context, Handler, Message};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Handle, JobCx, Published, RetryPolicy, Ring, Stopping, Topic, entity, remote_actor,
};
use std::{
    error::Error,
    fs,
    path::Path,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

const TELLS: u64 = 100;
const SALES: Topic<u64> = Topic::new("sales");

#[derive(Default, Serialize, Deserialize)]
struct Till {
    count: u64,
    replies: Vec<Till>,
}
#[derive(Serialize, Deserialize)]
struct Add(u64);
/// Starts a job that ends once the file of this name exists.
#[derive(Serialize, Deserialize)]
struct Await(String);
#[derive(Serialize, Deserialize)]
struct Nest(u64);
#[derive(Serialize, Deserialize)]
struct Sell(u64);
type Sale = Published<u64>;

impl Handle<Add> for Till {
    type Reply = u64;
    fn handle(&mut self, Add(count): Add, _: &mut Cx<Self>) -> u64 {
        self.count += count;
        self.count
    }
}

impl Handle<Await> for Till {
    type Reply = ();
    fn handle(&mut self, Await(file): Await, cx: &mut Cx<Self>) {
        cx.job("await", file);
    }
}

impl Handle<Nest> for Till {
    type Reply = ();
    fn handle(&mut self, Nest(levels): Nest, _: &mut Cx<Self>) {
        for _ in 0..levels {
            *self = Till { count: 0, replies: vec![std::mem::take(self)] };
        }
    }
}

impl Handle<Sell> for Till {
    type Reply = ();
    fn handle(&mut self, Sell(count): Sell, cx: &mut Cx<Self>) {
        cx.subscribe_after(SALES, "all", 0);
        (0..count).for_each(|sale| cx.publish(SALES, "all", sale));
    }
}

impl Handle<Sale> for Till {
    type Reply = ();
    fn handle(&mut self, _: Sale, _: &mut Cx<Self>) {
        // The slow handler keeps the subscriber behind.
        std::thread::sleep(Duration::from_millis(30));
    }
}

entity!(Till as "till": Add, Await, Nest, Sell, Sale);

async fn file_exists(file: &str) {
    while !Path::new(file).exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn await_file(file: String, cx: JobCx) -> Result<(), Box<dyn Error>> {
    fs::write(format!("{file}-began"), "")?;
    file_exists(&file).await;
    Ok(cx.ring.get::<Till>("jobs").tell(Add(1))?)
}

/// Takes every descriptor that becomes free, as a server with many waiting connections does.
async fn leak_descriptors() {
    let mut files = Vec::new();
    loop {
        files.extend(std::iter::from_fn(|| fs::File::open("/dev/null").ok()));
        // A directory needs no descriptor.
        fs::create_dir_all("exhausted").unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// At node 1, waits for the file `tell` during a stop, and then sends tells.
async fn serve(ring: Ring, id: u32, stopping: Stopping) -> Result<(), Box<dyn Error>> {
    if Path::new("fail").exists() {
        return Err("the port is in use".into());
    }
    if id == 1 && Path::new("leak").exists() {
        tokio::spawn(leak_descriptors());
    }
    stopping.clone().await;
    assert!(stopping.has_begun());
    if id == 1 {
        fs::write("stopping", "")?;
        file_exists("tell").await;
        (0..TELLS).try_for_each(|_| ring.get::<Till>("task").tell(Add(1)))?;
    }
    Ok(())
}

/// Its first instance stops itself.
struct Leader(u64);
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Unused;

impl Actor for Leader {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        if self.0 == 1 {
            ctx.stop();
        }
    }
}

impl Handler<Unused> for Leader {
    type Result = ();
    fn handle(&mut self, _: Unused, _: &mut Context<Self>) {}
}

remote_actor!(Leader: Unused);

pub(crate) fn main() -> ExitCode {
    let program = simpledynamo::program().with::<Till>().serve(serve);
    let program = program.job("await", await_file).concurrency("await", 2);
    let program = program.retry("await", RetryPolicy::tries(1));
    program.singleton("leader", |_, _, token| Leader(token)).main()
}

impl Site {
    fn single(settings: &str) -> Site {
        let mut site = Site::of(&[1], &format!("replicas = 1\n{settings}"));
        site.start_service("service node 1");
        site
    }

    fn start_service(&mut self, line: &str) {
        self.spawn(line, "up");
        until("the first call", || {
            self.command("service call till/first Add 0").output().unwrap().status.success()
        });
    }

    fn touch(&self, file: &str) {
        fs::write(self.path(file), "").unwrap();
    }

    fn await_file(&self, file: &str) {
        until(file, || self.path(file).exists());
    }

    fn start_job(&self, file: &str) {
        self.run(0, &format!("service call till/a Await \"{file}\""));
    }

    fn count(&self, name: &str) -> u64 {
        self.run(0, &format!("service call till/{name} Add 0")).trim().parse().unwrap()
    }
}

pub(crate) fn a_stop_finishes_the_task_the_jobs_and_the_tells() {
    let mut site = Site::single("stop_timeout = \"3s\"");
    for file in ["short", "long"] {
        site.start_job(file);
        site.await_file(&format!("{file}-began"));
    }
    site.start_job("new");
    site.0.signal("program", Signal::SIGTERM);
    site.await_file("stopping");
    ["short", "tell"].into_iter().for_each(|file| site.touch(file));
    assert_eq!(site.0.exit_code("program"), Some(0));
    let log = site.read("program.log");
    assert_has(&log, "the stop waits for 2 running jobs");
    assert_eq!(log.matches("is unfinished at the stop").count(), 1, "{log}");
    assert!(!site.path("new-began").exists(), "a stopping node has taken a job");
    for file in ["short-began", "long-began"] {
        fs::remove_file(site.path(file)).unwrap();
    }

    site.start_service("service node 1");
    assert_eq!([site.count("task"), site.count("jobs")], [TELLS, 1]);
    ["long-began", "new-began"].into_iter().for_each(|file| site.await_file(file));
    assert!(!site.path("short-began").exists());
}

pub(crate) fn the_readiness_probes_fail_from_the_signal_on() {
    let mut site = Site::single("stop_timeout = \"10m\"");
    let probe = |site: &Site, path| site.0.get_with("1", path, "").unwrap();
    until("the node is in sync", || probe(&site, "/in-sync").0 == 200);
    site.0.signal("program", Signal::SIGTERM);
    site.await_file("stopping");
    for path in ["/ready", "/in-sync"] {
        assert_eq!(probe(&site, path), (503, "this node is stopping\n".to_owned()), "{path}");
    }
    assert_eq!(probe(&site, "/health").0, 200);
    site.touch("tell");
    assert_eq!(site.0.exit_code("program"), Some(0));
}

pub(crate) fn lost_tells_and_a_failed_task_change_the_exit_code() {
    let mut site = Site::of(&[1, 2, 3], "stop_timeout = \"1s\"");
    site.touch("tell");
    site.spawn("service node 1", "is up");
    let began = Instant::now();
    site.0.signal("program", Signal::SIGTERM);
    assert_eq!(site.0.exit_code("program"), Some(1));
    assert!(began.elapsed() >= Duration::from_secs(6), "the stop has not waited for its tells");
    assert_has(&site.read("program.log"), "100 accepted tells may be lost");

    site.spawn("service up", "all 3 nodes are up");
    for id in [2, 3] {
        site.run(0, &format!("service kill {id}"));
    }
    assert_has(&site.run(0, "service stop"), "100 accepted tells may be lost");
    site.0.exit_code("program");

    site.touch("fail");
    let output = site.run(1, "service node 1");
    assert_has(&output, "the port is in use");
    assert_has(&output, "the program's task has returned an error");
}

pub(crate) fn nodes_that_stop_together_wait_for_the_last_tell() {
    let mut site = Site::of(&[1, 2, 3], "");
    site.start_service("service up");
    site.0.signal("program", Signal::SIGTERM);
    for id in [2, 3] {
        site.wait_for(&format!("data/{id}/log"), "waits for other nodes that are stopping");
    }
    site.touch("tell");
    assert_eq!(site.0.exit_code("program"), Some(0));
    site.start_service("service up");
    assert_eq!(site.count("task"), TELLS);
    assert!(site.end(Signal::SIGTERM));
}

pub(crate) fn a_program_without_descriptors_leaves_its_node_running() {
    let mut site = Site::of(&[1, 2, 3], "");
    site.touch("leak");
    let script = "ulimit -Sn 256; ulimit -Hn 512; exec ./service node 1";
    site.0.spawn("1", Command::new("sh").args(["-c", script]));
    site.0.await_log("1", "is up");
    site.await_file("exhausted");
    let open = fs::read_dir(format!("/proc/{}/fd", site.0.pid("1"))).unwrap().count();
    assert!(open > 256, "the limit was not raised: {open} files are open");

    // Without node 3, each write needs node 1, which must connect to a peer and flush a memtable.
    for id in ["2", "3"] {
        site.0.spawn(id, &mut site.command(&format!("service node {id}")));
    }
    site.0.wait_in_sync();
    site.0.kill("3");
    let mut client = site.0.client("2");
    let value = "v".repeat(1_000_000);
    for key in 0..8 {
        assert_eq!(client.ask(&format!("SET {key} {value}")), "+OK");
    }
    assert_eq!(site.0.get("1", "/health"), "ok\n");
    let tables = || fs::read_dir(site.path("data/1/store/keyspaces/1/tables")).unwrap().count();
    until("a flush", || tables() > 1);
    // A node's first message of a type has a dry run, in a new process.
    for key in 0..30 {
        assert_eq!(client.ask(&format!("DYNAMO CALL till/{key} Add 1")), "1");
    }
    let handled = r#"dynamo_entity_messages_total{entity="till",message="Add",outcome="handled"}"#;
    assert!(site.0.metric("1", handled) > 0);
    let log = site.0.log("1");
    assert!(
        site.0.is_running("1") && !log.contains("ERROR") && !log.contains("no dry run"),
        "{log}"
    );
}

pub(crate) fn the_operator_sees_jobs_lags_and_restarts() {
    let site = Site::single("");
    ["a", "b", "c"].into_iter().for_each(|file| site.start_job(file));
    site.run(0, "service call till/a Sell 500");
    let has_row = |text: &str, words: &[(usize, &str)]| {
        let mut rows = text.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        rows.any(|row| words.iter().all(|(at, word)| row.get(*at) == Some(word)))
    };
    until("the rows of the status", || {
        let status = site.command("service status").output().unwrap().stdout;
        let status = String::from_utf8(status).unwrap();
        has_row(&status, &[(0, "await"), (1, "1"), (4, "2")])
            && has_row(&status, &[(0, "till"), (1, "sales"), (2, "1")])
            && has_row(&status, &[(0, "1/leader"), (3, "1"), (4, "stop"), (5, "stop")])
            && has_row(&status, &[(0, "1/leader"), (3, "2"), (4, "start"), (5, "restart")])
    });
    for (metric, value) in [
        ("dynamo_jobs_waiting{name=\"await\"}", 1),
        ("dynamo_jobs_running{name=\"await\"}", 2),
        ("dynamo_subscribers_behind{entity=\"till\",topic=\"sales\"}", 1),
        ("dynamo_singleton_events_total{actor=\"leader\",event=\"stop\",cause=\"stop\"}", 1),
    ] {
        assert_eq!(site.0.metric("1", metric), value, "{metric}");
    }
}

pub(crate) fn a_deep_state_stays_usable_on_every_thread() {
    for settings in ["workers = 0", "workers = 2", "replication = \"chain\""] {
        let site = Site::single(settings);
        // A busy host may exceed the time limit of a handler, but nothing may overflow.
        let is_handled = |line: &str| {
            let output = site.command(line).output().unwrap();
            assert!(!String::from_utf8_lossy(&output.stderr).contains("stack"), "{output:?}");
            output.status.success()
        };
        until("the state is deep", || is_handled("service call till/a Nest 3000"));
        until("the state is read", || is_handled("service call till/a Add 1"));
        assert!(!site.read("program.log").contains("overflow"), "{settings}");
    }
}
