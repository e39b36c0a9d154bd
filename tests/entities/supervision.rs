//! Handlers and jobs that crash, hang or fail, on real processes.

use crate::{
    IDS, child,
    support::{LocalNodes, RespConnection, runtime, until},
};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, JobCx, RetryPolicy, Ring, entity};
use simpledynamo::{DryRuns, SelfRestart};
use simpledynamo_data::entity::{DEAD_LETTERS, QUARANTINE};
use std::{
    env, fs,
    hint::black_box,
    io::{Read, Write},
    process::{self, Stdio},
    sync::{LazyLock, mpsc},
    thread,
    time::{Duration, Instant},
};

#[derive(Default, Serialize, Deserialize)]
struct Lab(u64);

#[derive(Serialize, Deserialize)]
enum Do {
    Add,
    Recurse,
    Spin,
    /// Adds a byte to the file with this name, and then hangs.
    CountedSpin(String),
    Allocate,
    Send(Box<Do>),
    After(Box<Do>),
    /// Happens only in the process with this id, and so escapes the dry run.
    In(u32, Box<Do>),
    Job(Work),
    MistypedJob,
    /// Waits for a thread of the node's process, as a handler with a thread pool does.
    Delegate,
    /// On a node's own thread, waits for the file `released`.
    Wait,
    /// Takes 300 ms, and creates the file with this name unless it has a dry run.
    Render(String),
    /// Like `Add` if false, and otherwise like `Recurse`.
    Poison(bool),
}

#[derive(Serialize, Deserialize)]
enum Work {
    Recurse,
    /// Fails unless the file `fixed` exists.
    Fragile,
    Hang,
}

/// The environment variable that leaves a child process with the supervision policy of `join`.
const DEFAULT_POLICY: &str = "ENTITY_DEFAULT_POLICY";

static POOL: LazyLock<mpsc::Sender<mpsc::Sender<()>>> = LazyLock::new(|| {
    let (tasks, queue) = mpsc::channel::<mpsc::Sender<()>>();
    thread::spawn(move || queue.iter().try_for_each(|done| done.send(())));
    tasks
});

fn recurse(depth: u64) -> u64 {
    if black_box(true) { black_box(recurse(depth + 1)) + 1 } else { depth }
}

impl Handle<Do> for Lab {
    type Reply = u64;
    fn handle(&mut self, message: Do, cx: &mut Cx<Self>) -> u64 {
        match message {
            Do::Add => self.0 += 1,
            Do::Recurse => self.0 = recurse(0),
            Do::Spin => loop {
                thread::park();
            },
            Do::CountedSpin(file) => {
                let mut file = fs::File::options().create(true).append(true).open(file).unwrap();
                file.write_all(b"x").unwrap();
                return self.handle(Do::Spin, cx);
            }
            Do::Allocate => loop {
                std::mem::forget(black_box(Vec::<u8>::with_capacity(1 << 30)));
            },
            Do::Send(message) => cx.send::<Lab, _>("receiver", *message),
            Do::After(message) => cx.after(Duration::ZERO, *message),
            Do::In(pid, message) if pid == process::id() => return self.handle(*message, cx),
            Do::In(..) => {}
            Do::Job(work) => cx.job("work", work),
            Do::MistypedJob => cx.job("wrok", Work::Hang),
            Do::Wait => {
                while thread::current().name().is_some_and(|name| name != "handler")
                    && fs::metadata("released").is_err()
                {
                    thread::park_timeout(Duration::from_millis(200));
                }
            }
            Do::Render(file) => {
                if thread::current().name().is_some() {
                    fs::write(file, "").unwrap();
                }
                (0..30).for_each(|_| thread::park_timeout(Duration::from_millis(10)));
            }
            Do::Poison(is_on) => return self.handle(if is_on { Do::Recurse } else { Do::Add }, cx),
            Do::Delegate => {
                let (done, wait) = mpsc::channel();
                POOL.send(done).unwrap();
                wait.recv().unwrap();
            }
        }
        self.0
    }
}

entity!(Lab as "lab": Do);

async fn work(work: Work, cx: JobCx) -> Result<(), String> {
    match work {
        Work::Recurse => drop(recurse(0).to_string()),
        Work::Fragile => {
            fs::metadata("fixed").map(drop).map_err(|_| format!("try {}", cx.attempt))?
        }
        Work::Hang => std::future::pending().await,
    }
    cx.ring.get::<Lab>("jobs").once(cx.id).ask(Do::Add).await.map(drop).map_err(|it| it.to_string())
}

#[test]
#[ignore = "runs as a child process of another test"]
fn manual_node() {
    let id: u32 = env::var(crate::NODE).unwrap().parse().unwrap();
    LazyLock::force(&POOL);
    let pause = Duration::from_millis(10);
    let policy = RetryPolicy::tries(2).backoff(pause, pause).timeout(Duration::from_secs(2));
    let mut joining = Ring::open("cluster.toml").unwrap().with::<Lab>();
    if env::var_os(DEFAULT_POLICY).is_none() {
        joining = joining.dry_runs(DryRuns::Sampled).self_restart(SelfRestart::Always);
    }
    let _ring = joining.job("work", work).retry("work", policy).join(id).unwrap();
    println!("node started");
    // The test holds the other end of standard input until it ends.
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

struct Processes {
    nodes: LocalNodes,
    client: Ring,
}

impl Processes {
    fn start() -> Processes {
        Processes::with_variable(None)
    }

    fn with_variable(name: Option<&str>) -> Processes {
        Processes::with(name, "")
    }

    fn with(name: Option<&str>, settings: &str) -> Processes {
        let mut nodes = LocalNodes::configure(&IDS, settings);
        for id in IDS {
            nodes.spawn(
                &id.to_string(),
                child("supervision::manual_node", id)
                    .envs(name.zip(Some("1")))
                    .stdin(Stdio::piped()),
            );
        }
        let client = Ring::open(nodes.path("cluster.toml")).unwrap().visit().unwrap();
        let processes = Processes { nodes, client };
        processes
            .until("all nodes serve", |it| it.starts() == IDS.len() && it.count("ready").is_some());
        processes
    }

    /// How often a node has started.
    fn starts(&self) -> usize {
        self.logs().matches("node started").count()
    }

    fn has_sandbox(&self) -> bool {
        let threads = IDS.iter().flat_map(|id| {
            fs::read_dir(format!("/proc/{}/task", self.nodes.pid(&id.to_string()))).unwrap()
        });
        let children =
            threads.flatten().filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
        // The sandbox of a process that has restarted itself is a zombie, which has no memory.
        let has_memory = |pid| {
            fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains("VmRSS"))
        };
        let children = String::from_iter(children);
        children.split_whitespace().any(has_memory)
    }

    fn logs(&self) -> String {
        IDS.map(|id| self.nodes.log(&id.to_string())).concat()
    }

    fn ask(&self, name: &str, message: Do) -> Result<u64, Failed> {
        runtime().block_on(self.client.get::<Lab>(name).ask(message))
    }

    fn count(&self, name: &str) -> Option<u64> {
        self.ask(name, Do::In(0, Do::Add.into())).ok()
    }

    /// Returns the reply of the first node, or nothing if it is restarting.
    fn redis(&self, command: &str) -> String {
        let client = RespConnection::try_to(self.nodes.client_port("5554"));
        client.map(|mut client| client.inline(command).join(" ")).unwrap_or_default()
    }

    fn dead_letters_with(&self, reason: &str) -> usize {
        self.redis(&format!("HVALS {DEAD_LETTERS}")).matches(reason).count()
    }

    #[track_caller]
    fn until(&self, what: &str, mut holds: impl FnMut(&Processes) -> bool) {
        until(what, || holds(self));
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("dead letters: {:?}", self.redis(&format!("HVALS {DEAD_LETTERS}")));
        }
    }
}

#[test]
#[ignore = "long tier"]
fn poison_messages_are_refused_and_cost_no_node() {
    let t = Processes::start();
    for (poison, reason) in [
        ((|| Do::Recurse) as fn() -> Do, "overflows its stack"),
        (|| Do::Allocate, "MiB of memory"),
        (|| Do::Spin, "longer than 1 s"),
    ] {
        // On a busy host, the time limit may end the handler before another limit does.
        t.until(reason, |t| match t.ask("a", poison()) {
            Err(Failed::NotHandled(why)) if why.contains(reason) => true,
            Err(Failed::NotHandled(why)) if why.contains("longer than 1 s") => false,
            other => panic!("{other:?}"),
        });
    }
    t.until("a thread pool works", |t| t.ask("a", Do::Delegate).is_ok());
    t.ask("a", Do::Send(Do::Recurse.into())).unwrap();
    t.ask("a", Do::After(Do::Recurse.into())).unwrap();
    t.ask("a", Do::Send(Do::Add.into())).unwrap();
    t.until("both are dead letters", |t| t.dead_letters_with("overflows its stack") == 2);
    t.until("the later message arrives", |t| t.count("receiver") == Some(1));
    t.until("the type is in quarantine", |t| {
        t.redis(&format!("HKEYS {QUARANTINE}")).contains("lab/Do")
    });
    assert_eq!(t.starts(), IDS.len());
}

/// Each run of the handler takes its time limit, for which the receiver's other messages wait.
#[test]
#[ignore = "long tier"]
fn a_hanging_handler_in_a_batch_runs_once_per_try() {
    let t = Processes::start();
    let (mut rounds, mut sent) = (0, 0);
    // On a busy host, a second node may make a try of its own.
    t.until("four tries take four runs", |t| {
        rounds += 1;
        let file = format!("runs-{rounds}");
        t.ask(&file, Do::Send(Do::CountedSpin(file.clone()).into())).unwrap();
        t.until("the message is a dead letter", |t| {
            // The client's write makes the batch conflict, and so run again.
            sent += u64::from(t.ask("receiver", Do::Add).is_ok());
            sent += u64::from(t.ask(&format!("{sent}"), Do::Send(Do::Add.into())).is_ok());
            t.dead_letters_with("longer than 1 s") == rounds
        });
        t.nodes.read(&file).len() <= 4
    });
    t.until("the other messages arrive", |t| t.count("receiver") >= Some(sent));
    assert_eq!(t.starts(), IDS.len());
}

#[test]
#[ignore = "long tier"]
fn a_stored_message_that_needs_a_thread_pool_is_handled() {
    let t = Processes::start();
    t.ask("a", Do::Send(Do::Delegate.into())).unwrap();
    t.ask("a", Do::Send(Do::Add.into())).unwrap();
    t.until("the later message arrives", |t| t.count("receiver") == Some(1));
    assert_eq!(t.redis(&format!("HLEN {DEAD_LETTERS}")), ":0");
}

#[test]
#[ignore = "long tier"]
fn a_node_that_a_handler_stops_returns_and_names_the_culprit() {
    let t = Processes::start();
    let replicas = t.redis("DYNAMO WHERE lab/a");
    let [coordinator, _, _] = Vec::from_iter(replicas.split(' ')).try_into().unwrap();
    let pid = t.nodes.pid(&coordinator[1..]);
    for (poison, reason) in [(|| Do::Recurse) as fn() -> Do, || Do::Spin]
        .into_iter()
        .zip(["crashed a node", "blocked a node"])
    {
        // On a busy host, the message may go to another node or off the node's thread. It may also
        // stop the node twice, so the number of starts does not tell which poison has worked.
        t.until("the node restarts", |t| {
            let has_restarted = t.logs().contains(reason);
            if !has_restarted {
                let _ = t.ask("a", Do::In(pid, poison().into()));
            }
            has_restarted
        });
        t.until("the culprit is in quarantine", |t| {
            t.redis(&format!("HVALS {QUARANTINE}")).contains(reason)
        });
    }
    t.until("the entity works", |t| t.ask("a", Do::Add).is_ok());
}

#[test]
#[ignore = "long tier"]
fn failing_jobs_become_dead_letters_and_can_be_retried() {
    let t = Processes::start();
    t.ask("a", Do::Job(Work::Fragile)).unwrap();
    t.until("the second try is the last", |t| t.dead_letters_with("try 2") == 1);
    let id = t.redis(&format!("HKEYS {DEAD_LETTERS}"));
    fs::write(t.nodes.path("fixed"), "").unwrap();
    assert!(t.redis(&format!("DYNAMO RETRY {id}")).starts_with(":1"));
    t.until("the job reports to an entity", |t| t.count("jobs") == Some(1));

    t.ask("a", Do::Job(Work::Hang)).unwrap();
    t.until("the job times out", |t| t.dead_letters_with("took longer than 2s") == 1);
    // The job may crash the client's node before the reply.
    t.until("the message is handled", |t| {
        let entity = t.client.get::<Lab>("a").once("recurse");
        runtime().block_on(entity.ask(Do::Job(Work::Recurse))).is_ok()
    });
    t.until("the job is a dead letter", |t| t.dead_letters_with("crashed a node") == 1);
    t.until("its node restarts", |t| t.starts() > IDS.len());
    assert_eq!(t.logs().matches(": restarting").count(), 1, "{}", t.logs());
}

#[test]
fn a_client_with_the_documented_rule_reaches_only_its_entities() {
    let t = Processes::start();
    let rule = "ACL SETUSER app on >secret ~lab/a +dynamo +scan -@dangerous";
    t.until("the cluster has the user", |t| t.redis(rule).starts_with("+OK"));
    let ask = |password, name| {
        let client = Ring::open(t.nodes.path("cluster.toml")).unwrap();
        let client = client.user("app", password).visit().unwrap();
        runtime().block_on(client.get::<Lab>(name).ask(Do::Add)).map_err(|it| it.to_string())
    };
    t.until("the entity answers", |_| ask("secret", "a").is_ok());
    assert!(ask("secret", "b").unwrap_err().contains("No permissions"));
    assert!(ask("wrong", "a").unwrap_err().contains("invalid username-password"));
}

#[test]
fn status_names_a_job_without_a_function() {
    let t = Processes::start();
    t.until("the message is handled", |t| t.ask("a", Do::MistypedJob).is_ok());
    t.until("status has the warning", |t| {
        let (_, text) = t.nodes.output("status");
        text.contains(r#"jobs named "wrok" wait"#) && text.contains(r#"["work"]"#)
    });
}

#[test]
#[ignore = "long tier"]
fn by_default_a_host_forks_only_for_poison_which_costs_at_most_one_node() {
    for is_stored in [false, true] {
        let t = Processes::with_variable(Some(DEFAULT_POLICY));
        // On a busy host, a slow answer makes all messages suspect for a while.
        t.until("a message causes no fork", |t| t.ask("a", Do::Add).is_ok() && !t.has_sandbox());
        for (name, count) in ["a", "b", "c", "d"].into_iter().zip(1..) {
            t.until("the poison is refused or stored", |t| {
                let poison = if is_stored { Do::Send(Do::Recurse.into()) } else { Do::Recurse };
                let end = runtime().block_on(t.client.get::<Lab>(name).once("id").ask(poison));
                end.err().is_none_or(|why| why.to_string().contains("recursion"))
            });
            t.until("stored poison is dead", |t| {
                !is_stored || t.dead_letters_with("recursion") == count
            });
        }
        assert!(t.logs().matches("has overflowed its stack").count() <= 1);
        t.until("the quarantine causes a fork", |t| t.ask("a", Do::Add).is_ok() && t.has_sandbox());
        t.until("the idle sandboxes end", |t| !t.has_sandbox());
    }
}

#[test]
#[ignore = "long tier"]
fn by_default_a_waiting_handler_restarts_nothing() {
    let t = Processes::with_variable(Some(DEFAULT_POLICY));
    let is_blocked = || t.logs().contains("has held a node's thread for 3 s");
    t.until("a handler blocks a node's thread", |t| {
        let entity = t.client.get::<Lab>("a").within(Duration::from_millis(500));
        let _ =
            runtime().block_on(futures::future::join_all((0..32).map(|_| entity.ask(Do::Wait))));
        is_blocked()
    });
    fs::write(t.nodes.path("released"), "").unwrap();
    t.until("the entity works", |t| t.ask("a", Do::Add).is_ok());
    assert_eq!(t.starts(), IDS.len());
}

#[test]
#[ignore = "long tier"]
fn a_pause_of_the_host_does_not_count_toward_a_handlers_time() {
    let t = Processes::start();
    t.until("the handler is known to be slow", |t| t.ask("a", Do::Render("first".into())).is_ok());
    let entity = t.client.get::<Lab>("a");
    let reply = thread::scope(|scope| {
        let ask = scope.spawn(|| runtime().block_on(entity.ask(Do::Render("second".into()))));
        t.until("the handler runs", |t| t.nodes.path("second").exists());
        IDS.iter().for_each(|id| t.nodes.signal(&id.to_string(), Signal::SIGSTOP));
        let paused = Instant::now();
        until("the pause has outlasted the limit", || paused.elapsed() > Duration::from_secs(2));
        IDS.iter().for_each(|id| t.nodes.signal(&id.to_string(), Signal::SIGCONT));
        ask.join().unwrap()
    });
    assert_eq!(reply, Ok(0));
    assert!(!t.logs().contains("longer than 1 s"), "{}", t.logs());
}

#[test]
#[ignore = "long tier"]
fn poison_that_a_redis_client_sends_to_each_node_costs_at_most_one() {
    for policy in [None, Some(DEFAULT_POLICY)] {
        let t = Processes::with_variable(policy);
        let call = |id: &str, body: &str| {
            let mut client = RespConnection::try_to(t.nodes.client_port(id)).ok()?;
            client.try_ask(&["DYNAMO", "CALL", "lab/a", "Do", body]).ok()
        };
        let replicas = t.redis("DYNAMO WHERE lab/a").replace(':', "");
        let ids = Vec::from_iter(replicas.split(' ').map(str::to_owned));
        // The variant gets a clean record, after which its messages need no dry run.
        for _ in 0..50 {
            call(&ids[0], r#"{"Poison":false}"#);
        }
        t.until("the quarantine is known", |t| t.ask("a", Do::Add).is_ok());
        // The client begins at the coordinator, so that no router of another node retries.
        for id in ids.iter().cloned().chain(IDS.map(|id| id.to_string())) {
            until("the node refuses the poison, or dies of it", || {
                call(&id, r#"{"Poison":true}"#).is_none_or(|reply| reply.contains("recursion"))
            });
        }
        t.until("the type is in quarantine", |t| {
            t.redis(&format!("HKEYS {QUARANTINE}")).contains("lab/Do")
        });
        assert!(t.logs().matches("has overflowed its stack").count() <= 1, "{}", t.logs());
    }
}

/// The long time-outs leave no retry, and no other cause for a dry run.
#[test]
#[ignore = "long tier"]
fn a_handler_that_blocks_a_shard_causes_dry_runs_at_other_nodes() {
    let settings = "workers = 2\nrequest_timeout = \"10s\"\nhedge_after = \"10s\"";
    let t = Processes::with(Some(DEFAULT_POLICY), settings);
    let coordinator = |name: &str| t.redis(&format!("DYNAMO WHERE lab/{name}"))[1..5].to_owned();
    let blocked = coordinator("a");
    let other = (0..).map(|n: u32| n.to_string()).find(|it| coordinator(it) != blocked).unwrap();
    let port = t.nodes.client_port(&coordinator(&other));
    t.until("a message causes no fork", |t| t.ask(&other, Do::Add).is_ok() && !t.has_sandbox());
    t.until("a handler blocks a shard", |t| {
        let entity = t.client.get::<Lab>("a").within(Duration::from_millis(500));
        runtime().block_on(futures::future::join_all((0..32).map(|_| entity.ask(Do::Wait))));
        t.logs().contains("has held a node's thread for 3 s")
    });
    // The first client's connection waits for its reply.
    t.until("another node forks", |t| {
        let key = format!("lab/{other}");
        let reply = RespConnection::to(port).try_ask(&["DYNAMO", "CALL", &key, "Do", "\"Add\""]);
        reply.is_ok() && t.has_sandbox()
    });
}
