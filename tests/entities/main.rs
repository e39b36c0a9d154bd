//! Tests of the entity interface, with programs that embed the cluster's nodes.
//!
//! This is a separate executable, because embedded nodes change the process's umask, logger and
//! panic hook.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test fails by panicking"
)]

use fixtures::{Add, Counter, Get};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, EntityWatch, Failed, Handle, Joining, Ring, entity, entity::Takes};
use std::{
    cell::Cell,
    collections::BTreeSet,
    env,
    fmt::Write as _,
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};
use support::{LONG_DEADLINE, WAIT_TIMEOUT, free_ports};

#[path = "../../actors/tests/fixtures/entities.rs"]
mod fixtures;
mod inspection;
mod large_ring;
mod references;
mod ring_changes;
mod supervision;
#[path = "../support/mod.rs"]
mod support;

const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];
/// The environment variable that gives a child process its node id.
const NODE: &str = "ENTITY_NODE";
/// The number of clients in each process.
const CLIENTS: usize = 8;

/// Runs in each child process: a node whose clients increment a shared counter until the file
/// `stop` exists. The node exits only once the file `end` exists, because its peers still need it.
#[test]
#[ignore = "runs as a child process of another test"]
fn node() {
    let id: u32 = env::var(NODE).unwrap().parse().unwrap();
    let ring = Ring::open("cluster.toml").unwrap().with::<Counter>().join(id).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let counter = || ring.get::<Counter>("all");
        let work = (0..CLIENTS).map(|_| async {
            while !Path::new("stop").exists() {
                match counter().ask(Add(1)).await {
                    Ok(count) => {
                        println!("counted {count}");
                        if let Ok(seen) = counter().look(Get).await {
                            assert!(seen >= count, "{seen} is older than {count}");
                        }
                    }
                    Err(Failed::Unknown) => println!("unknown"),
                    Err(Failed::NotHandled(_)) => {
                        tokio::time::sleep(Duration::from_millis(20)).await
                    }
                }
            }
        });
        futures::future::join_all(work).await;
        println!("stopped");
        while !Path::new("end").exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

fn start(dir: &Path, id: u32) -> Child {
    // A restarted node must not overwrite its earlier output.
    let files = fs::read_dir(dir).unwrap().count();
    let out = fs::File::create(dir.join(format!("{id}-{files}.out"))).unwrap();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["node", "--exact", "--ignored", "--nocapture"]).env(NODE, id.to_string());
    command.current_dir(dir).stdout(out).stderr(Stdio::null()).spawn().unwrap()
}

/// Returns all lines that the nodes have written.
fn lines(dir: &Path) -> Vec<String> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let outs = files.filter(|path| path.extension().is_some_and(|end| end == "out"));
    outs.flat_map(|path| {
        let text = fs::read_to_string(path).unwrap();
        // The last line of the killed node may be incomplete.
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        whole.lines().map(str::to_owned).collect::<Vec<_>>()
    })
    .collect()
}

fn until(what: &str, dir: &Path, holds: impl Fn(&[String]) -> bool) {
    let began = Instant::now();
    while !holds(&lines(dir)) {
        assert!(began.elapsed() < WAIT_TIMEOUT, "{what}:\n{}", lines(dir).len());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Increments the counter as a client that is not a node, and returns the counts.
fn visit(config: &Path) -> Vec<u64> {
    let ring = Ring::open(config).unwrap().visit().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let counter = || ring.get::<Counter>("all");
        let replies =
            futures::future::join_all((0..40).map(|_| async { counter().ask(Add(1)).await })).await;
        let counts: Vec<u64> = replies.into_iter().collect::<Result<_, _>>().unwrap();
        let (first, again) =
            (counter().once("one").ask(Add(1)).await, counter().once("one").ask(Add(1)).await);
        assert_eq!(first, again, "the id was not remembered");
        assert!(counter().look(Get).await.unwrap() > *counts.iter().max().unwrap());
        counts.into_iter().chain(first).collect()
    })
}

/// Creates a directory with the `cluster.toml` of five nodes.
fn configure() -> tempfile::TempDir {
    configure_nodes(&IDS)
}

fn configure_nodes(ids: &[u32]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(3 * ids.len());
    let mut config = LONG_DEADLINE.to_owned();
    for (id, ports) in ids.iter().zip(ports.chunks(3)) {
        writeln!(
            config,
            "[[node]]\nid = {id}\nclient = \"127.0.0.1:{}\"\npeer = \"127.0.0.1:{}\"\nhttp = \"127.0.0.1:{}\"",
            ports[0], ports[1], ports[2]
        )
        .unwrap();
    }
    fs::write(dir.path().join("cluster.toml"), config).unwrap();
    dir
}

#[test]
fn each_message_counts_once_while_a_node_is_killed() {
    let dir = configure();
    let dir = dir.path();
    let mut nodes: Vec<Child> = IDS.iter().map(|id| start(dir, *id)).collect();
    let counted =
        |lines: &[String]| lines.iter().filter(|line| line.starts_with("counted")).count();
    until("nothing is counted", dir, |lines| counted(lines) > 300);
    nodes[1].kill().unwrap();
    nodes[1].wait().unwrap();
    let before = counted(&lines(dir));
    until("the other nodes make no progress", dir, |lines| counted(lines) > before + 300);
    nodes[1] = start(dir, IDS[1]);
    until("no progress after the restart", dir, |lines| counted(lines) > before + 600);
    let counted_by_client = visit(&dir.join("cluster.toml"));
    fs::write(dir.join("stop"), "").unwrap();
    let stopped = |lines: &[String]| lines.iter().filter(|line| *line == "stopped").count();
    until("the clients do not stop", dir, |lines| stopped(lines) == IDS.len());
    fs::write(dir.join("end"), "").unwrap();
    for mut node in nodes {
        assert!(node.wait().unwrap().success());
    }
    let lines = lines(dir);
    let counts = lines.iter().filter_map(|line| line.strip_prefix("counted "));
    let counts: Vec<u64> =
        counts.map(|count| count.parse().unwrap()).chain(counted_by_client).collect();
    let different: BTreeSet<u64> = counts.iter().copied().collect();
    assert_eq!(different.len(), counts.len(), "a message that was counted is gone");
    // The killed node's in-flight messages may have been counted, too.
    let unknown = lines.iter().filter(|line| *line == "unknown").count() + CLIENTS;
    let last = *different.last().unwrap();
    assert!(last <= (counts.len() + unknown) as u64, "{last} counted, {} asked", counts.len());
}

#[derive(Default, Serialize, Deserialize)]
struct Sleeper(u64);
/// A message whose handler sleeps for this many milliseconds.
#[derive(Serialize, Deserialize)]
struct Sleep(u64);

impl Handle<Sleep> for Sleeper {
    type Reply = u64;
    fn handle(&mut self, Sleep(millis): Sleep, _: &mut Cx<Self>) -> u64 {
        std::thread::sleep(Duration::from_millis(millis));
        self.0 += 1;
        self.0
    }
}

entity!(Sleeper as "sleeper": Sleep);

#[derive(Default, Serialize, Deserialize)]
struct Clerk(u64);
/// A message whose handler creates a mail job.
#[derive(Serialize, Deserialize)]
struct Write;
#[derive(Serialize, Deserialize)]
struct Mail(u64);

impl Handle<Write> for Clerk {
    type Reply = ();
    fn handle(&mut self, _: Write, cx: &mut Cx<Self>) {
        self.0 += 1;
        cx.job("mail", Mail(self.0));
    }
}

entity!(Clerk as "clerk": Write);

/// Returns a builder with all entity types of this file, for the cluster in `dir`.
fn joining(dir: &Path) -> Joining {
    let ring = Ring::open(dir.join("cluster.toml")).unwrap().data_dir(dir);
    ring.with::<Counter>().with::<Sleeper>().with::<Clerk>()
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Retries a message with an idempotency id until it succeeds.
async fn ask_until_handled<E, M>(
    ring: &Ring,
    name: &str,
    id: &str,
    message: impl Fn() -> M,
) -> <E as Handle<M>>::Reply
where
    E: Handle<M> + Takes<M>,
    M: Serialize,
{
    loop {
        if let Ok(reply) = ring.get::<E>(name).once(id).ask(message()).await {
            return reply;
        }
    }
}

#[test]
fn slow_handler_delays_only_its_caller() {
    let dir = configure();
    let nodes = IDS.map(|id| joining(dir.path()).join(id).unwrap());
    runtime().block_on(async {
        let sleep =
            |id, millis| ask_until_handled::<Sleeper, _>(&nodes[0], "a", id, move || Sleep(millis));
        assert_eq!((sleep("one", 0).await, sleep("two", 300).await), (1, 2));
        let counted = Cell::new(0);
        let count = async {
            for node in nodes.iter().cycle() {
                let reply = node.get::<Counter>(counted.get().to_string()).ask(Add(1)).await;
                counted.set(counted.get() + u32::from(reply.is_ok()));
            }
        };
        let sleeper = nodes[0].get::<Sleeper>("a");
        let slow = tokio::select! { end = sleeper.ask(Sleep(60_000)) => end, () = count => Ok(0) };
        assert!(matches!(&slow, Err(Failed::NotHandled(why)) if why.contains("longer than 1 s")));
        assert!(counted.get() > 0, "the slow handler blocked other entities");
        assert_eq!(sleep("three", 0).await, 3, "the refused message must have no effect");
    });
}

#[test]
fn watchers_see_the_newest_state_and_none_that_is_older() {
    let dir = configure();
    let mut nodes = IDS.map(|id| joining(dir.path()).join(id).unwrap()).to_vec();
    let client = joining(dir.path()).visit().unwrap();
    let until = async |(watch, seen): &mut (EntityWatch<Counter>, u64), last: u64| {
        while *seen < last {
            let Counter(now) = watch.changed().await.unwrap();
            assert!(now > *seen || now == 0, "{now} came after {seen}");
            *seen = now;
        }
    };
    runtime().block_on(async {
        let watch = |ring: &Ring| (ring.get::<Counter>("all").watch(), 0);
        let (mut here, mut outside) = (watch(&nodes[1]), watch(&client));
        let count = async {
            for id in 0..50 {
                ask_until_handled::<Counter, _>(&nodes[2], "all", &id.to_string(), || Add(1)).await;
            }
        };
        tokio::join!(until(&mut here, 50), until(&mut outside, 50), count);
        // Stop one node, which may or may not be a replica of the counter.
        drop(nodes.remove(0));
        ask_until_handled::<Counter, _>(&nodes[1], "all", "last", || Add(1)).await;
        tokio::join!(until(&mut here, 51), until(&mut outside, 51));
    });
}

#[test]
fn job_waits_for_a_worker_and_is_retried_until_it_succeeds() {
    let dir = configure();
    let mut nodes = IDS.map(|id| joining(dir.path()).join(id).unwrap()).to_vec();
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    runtime().block_on(async {
        ask_until_handled::<Clerk, _>(&nodes[0], "a", "one", || Write).await;
        // Restart the last node as a worker for `mail` jobs. Its handler fails the first two tries.
        drop(nodes.pop());
        let mail = move |Mail(number), id: String| {
            let sender = sender.clone();
            async move {
                static TRIES: AtomicU64 = AtomicU64::new(0);
                sender.send((number, id)).unwrap();
                if TRIES.fetch_add(1, Relaxed) < 2 { Err("no mail server") } else { Ok(()) }
            }
        };
        let _node = joining(dir.path()).jobs("mail", mail).join(IDS[4]).unwrap();
        let tries = [received.recv().await, received.recv().await, received.recv().await];
        let [Some((1, id)), ..] = &tries else { panic!("{tries:?}") };
        assert!(tries.iter().flatten().all(|(number, again)| (*number, again) == (1, id)));
        ask_until_handled::<Clerk, _>(&nodes[0], "a", "two", || Write).await;
        // The first job may be delivered again, but the second job must eventually arrive.
        while let Some((number, next)) = received.recv().await {
            assert_eq!(number == 1, next == *id);
            if number == 2 {
                break;
            }
        }
    });
}
