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
use simpledynamo::{Cx, EntityWatch, Failed, Handle, JobCx, Joining, Ring, entity, entity::Takes};
use std::{
    cell::Cell,
    collections::BTreeSet,
    env, fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use support::{LocalNodes, runtime, until};

mod added_fields;
mod backlogs;
mod deliveries;
mod deploys;
mod edited_types;
mod events;
#[path = "../../actors/tests/fixtures/entities.rs"]
mod fixtures;
mod idempotency;
mod inspection;
mod isolation;
mod job_scenes;
mod job_seeds;
mod job_threads;
mod jobs;
mod large_ring;
mod leftovers;
mod long_runs;
#[path = "../../actors/tests/fixtures/mailbox.rs"]
mod mailbox;
mod multicast;
mod references;
mod remote_actors;
mod remote_supervision;
mod reports;
mod restores;
mod ring_changes;
#[path = "../seeds/mod.rs"]
mod seeds;
mod subscriptions;
mod supervision;
#[path = "../support/mod.rs"]
mod support;
#[path = "../../actors/tests/fixtures/versions.rs"]
#[allow(dead_code, reason = "the simulations deploy the other versions")]
mod versions;
mod workflow_scenes;
mod workflow_seeds;
mod workflows;

const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];
/// The environment variable that gives a child process its node id.
const NODE: &str = "ENTITY_NODE";
/// The number of clients in each process.
const CLIENTS: usize = 8;

/// Runs in each child process: a node whose clients increment a shared counter until the file
/// `stop` exists. The node exits only once the file `end` exists, because its peers still need it.
#[test]
#[ignore = "runs as a child process of another test"]
fn manual_node() {
    let id: u32 = env::var(NODE).unwrap().parse().unwrap();
    let ring = Ring::open("cluster.toml").unwrap().with::<Counter>().join(id).unwrap();
    runtime().block_on(async {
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

/// Builds the command of a child process that runs the test `test` as node `id`.
fn child(test: &str, id: u32) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args([test, "--exact", "--include-ignored", "--nocapture"]).env(NODE, id.to_string());
    command
}

/// Returns all lines that these processes have written.
fn lines(cluster: &LocalNodes, names: &[String]) -> Vec<String> {
    // The last line of the killed node may be incomplete.
    let whole = |text: String| text[..text.rfind('\n').map_or(0, |end| end + 1)].to_owned();
    let text = String::from_iter(names.iter().map(|name| whole(cluster.log(name))));
    text.lines().map(str::to_owned).collect()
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

#[test]
fn each_message_counts_once_while_a_node_is_killed() {
    let mut cluster = LocalNodes::configure(&IDS, "");
    let mut names = Vec::from(IDS.map(|id| id.to_string()));
    IDS.iter().for_each(|id| cluster.spawn(&id.to_string(), &mut child("manual_node", *id)));
    let count = |lines: Vec<String>, word| lines.iter().filter(|it| it.starts_with(word)).count();
    until("the first counts", || count(lines(&cluster, &names), "counted") > 300);
    cluster.kill("5556");
    let before = count(lines(&cluster, &names), "counted");
    until("the other nodes count", || count(lines(&cluster, &names), "counted") > before + 300);
    cluster.spawn("restarted", &mut child("manual_node", 5556));
    names.push("restarted".to_owned());
    until("counts after the restart", || count(lines(&cluster, &names), "counted") > before + 600);
    let counted_by_client = visit(&cluster.path("cluster.toml"));
    fs::write(cluster.path("stop"), "").unwrap();
    until("the clients stop", || count(lines(&cluster, &names), "stopped") == IDS.len());
    fs::write(cluster.path("end"), "").unwrap();
    for name in names.iter().filter(|name| *name != "5556") {
        assert_eq!(cluster.exit_code(name), Some(0));
    }
    let lines = lines(&cluster, &names);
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

/// Returns a builder with all entity types of this file.
fn joining(cluster: &LocalNodes) -> Joining {
    let ring = Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.dir.path());
    ring.with::<Counter>().with::<Sleeper>().with::<Clerk>()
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
#[ignore = "long tier"]
fn slow_handler_delays_only_its_caller() {
    let cluster = LocalNodes::configure(&IDS, "");
    let nodes = IDS.map(|id| joining(&cluster).join(id).unwrap());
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
#[ignore = "long tier"]
fn watchers_see_the_newest_state_and_none_that_is_older() {
    let cluster = LocalNodes::configure(&IDS, "");
    let mut nodes = IDS.map(|id| joining(&cluster).join(id).unwrap()).to_vec();
    let client = joining(&cluster).visit().unwrap();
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
    let cluster = LocalNodes::configure(&IDS, "");
    let mut nodes = IDS.map(|id| joining(&cluster).join(id).unwrap()).to_vec();
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    runtime().block_on(async {
        ask_until_handled::<Clerk, _>(&nodes[0], "a", "one", || Write).await;
        // Restart the last node as a worker for `mail` jobs. Its handler fails the first two tries.
        drop(nodes.pop());
        let mail = move |Mail(number), JobCx { id, .. }| {
            let sender = sender.clone();
            async move {
                static TRIES: AtomicU64 = AtomicU64::new(0);
                sender.send((number, id)).unwrap();
                if TRIES.fetch_add(1, Relaxed) < 2 { Err("no mail server") } else { Ok(()) }
            }
        };
        let _node = joining(&cluster).job("mail", mail).join(IDS[4]).unwrap();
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
