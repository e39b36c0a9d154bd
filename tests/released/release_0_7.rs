//! The data of release 0.7.0 (89226b3): jobs, runs, timers, outboxes, subscriptions, dead letters
//! and idempotency keys, in directories with an unfinished restore, and in a backup.
//!
//! Three nodes with the settings of `dynamo init` ran `89226b3/office.rs` and `89226b3/trips.rs`
//! four times. Each time, they did the same for the groups `live` and `paused`, with which the
//! names of all entities and runs begin.
//!
//! 1. Two desks got idempotency keys. The wall clock showed the year 2100, so that they have not
//!    expired. Afterwards it showed 2024, so that all leases and most timers are now due.
//! 2. Build 1 started the runs that pass the deploy. The subscribers got the first news.
//! 3. Without the desks' type, one vault sent asks, and another started jobs.
//! 4. Without the vaults' type, build 2 began all other work, and wrote `backup.rdb`. The keys of
//!    the group `paused` were deleted, and written back by a restore that failed at another key.
//!    The nodes were then killed.
//!
//! These tests use only the documented interface, so that they outlast changes of the stored form.

use crate::{
    Cluster, isolated,
    office::{
        DECLINED, DOOMED, Desk, FAILING, NEWS, Note, Notes, RUNNING, Task, UNTYPED, Vault, WAITING,
        YEAR,
    },
    support::{LONG_PAUSE, LocalNodes, RespConnection, WAIT_TIMEOUT, retry, runtime, until},
    trips::{GO, Plan, Trip},
};
use serde_json::{Value, json};
use simpledynamo::{Components, FailureKind, JobCx, Ring, RunRef, RunStatus};
use std::{
    fmt::Debug,
    future::ready,
    sync::{Arc, Mutex},
};

const PAUSE_WARNING: &str = "a restore has paused its entities and jobs";

/// The outputs of the runs that end without a further signal.
const OUTPUTS: [(&str, &str); 8] = [
    ("WaitingJob", "try 1"),
    ("RunningJob", "try 2"),
    ("FailingJob", "try 3"),
    ("Ask", "reply 1"),
    ("Sleep", "awake"),
    ("TimeOut", "go TimedOut"),
    ("Join", "1 try 1"),
    ("Completed", "completed"),
];

/// The runs that wait for the signal `go` and return it, and the notes of their steps.
const SIGNALLED: [(&str, &[&str]); 13] = [
    ("DetachedJob", &[]),
    ("Send", &[]),
    ("Signal", &[]),
    ("Race", &[]),
    ("inner", &[]),
    ("awaited", &[]),
    ("Restarted", &["before the restart"]),
    ("AddedStep", &["first", "added", "deployed"]),
    ("RemovedStep", &["removed", "kept", "deployed"]),
    ("RemovedOpenStep", &["deployed"]),
    ("RenamedStep", &["old name", "new name", "deployed"]),
    ("ChangedKind", &["changed", "deployed"]),
    ("Panicking", &["first", "deployed"]),
];

/// The name, the input and the number of the next try of each stored job.
const JOBS: [(&str, &str, u64); 15] = [
    ("failing", "FailingJob", 3),
    ("failing", "jobs", 3),
    ("running", "RunningJob", 2),
    ("running", "jobs", 2),
    ("untyped-doomed", "letters", 1),
    ("untyped-failing", "jobs", 2),
    ("untyped-running", "jobs", 2),
    ("untyped-waiting", "jobs", 1),
    ("waiting", "ChangedInputs", 1),
    ("waiting", "Compensating", 1),
    ("waiting", "DetachedJob", 1),
    ("waiting", "Join", 1),
    ("waiting", "RemovedOpenStep", 1),
    ("waiting", "WaitingJob", 1),
    ("waiting", "jobs", 1),
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct JobTry {
    name: &'static str,
    input: String,
    attempt: u64,
}

fn types() -> Components {
    Components::new().with::<Desk>().with::<Vault>().workflow::<Trip<3>>()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    runtime().block_on(async { tokio::time::timeout(WAIT_TIMEOUT, future).await }).unwrap()
}

#[track_caller]
fn until_equal<T: PartialEq<E> + Debug, E: Debug>(what: &str, read: impl Fn() -> T, expected: E) {
    retry(WAIT_TIMEOUT, LONG_PAUSE, || {
        let found = read();
        if found == expected { Ok(()) } else { Err(format!("{what}: {found:?}, not {expected:?}")) }
    });
}

/// Returns these fields of each object, sorted.
fn columns<'a>(objects: impl IntoIterator<Item = &'a Value>, fields: &[&str]) -> Value {
    let row = |object: &Value| Value::from_iter(fields.iter().map(|field| object[field].clone()));
    let mut rows = Vec::from_iter(objects.into_iter().map(row));
    rows.sort_by_key(Value::to_string);
    rows.into()
}

/// Three embedded nodes, which have no job functions at first.
struct Office {
    rings: Vec<Ring>,
    cluster: Cluster,
    tries: Arc<Mutex<Vec<JobTry>>>,
}

impl Office {
    fn start(cluster: Cluster) -> Office {
        let mut office = Office { rings: Vec::new(), cluster, tries: Arc::default() };
        for id in 1..=3 {
            office.join(id, types());
        }
        office.cluster.nodes.wait_in_sync();
        office
    }

    fn join(&mut self, id: u32, components: Components) {
        let nodes = &self.cluster.nodes;
        self.rings.push(nodes.joining().register(components).join(id).unwrap());
    }

    /// Restarts node 3 with a function for every job, which succeeds.
    fn start_worker(&mut self) {
        let recorder = |name| {
            let tries = self.tries.clone();
            move |input: String, cx: JobCx| {
                tries.lock().unwrap().push(JobTry { name, input, attempt: cx.attempt });
                format!("try {}", cx.attempt)
            }
        };
        let mut components = types();
        for job in [WAITING, RUNNING, FAILING, DOOMED, DECLINED] {
            let record = recorder(job.name());
            components = components.worker(job, move |input, cx| ready(Ok(record(input, cx))));
        }
        for name in UNTYPED {
            let record = recorder(name);
            components = components.job(name, move |input, cx| {
                record(input, cx);
                ready(Ok::<_, String>(()))
            });
        }
        self.rings.pop();
        self.join(3, components);
        self.cluster.nodes.wait_in_sync();
    }

    fn group(&self, name: &'static str) -> Group<'_> {
        Group { name, office: self, ring: &self.rings[0], nodes: &self.cluster.nodes }
    }

    fn client(&self) -> RespConnection {
        RespConnection::to(self.cluster.client_ports[0])
    }
}

struct Group<'a> {
    name: &'static str,
    office: &'a Office,
    ring: &'a Ring,
    nodes: &'a LocalNodes,
}

impl Group<'_> {
    fn key(&self, name: &str) -> String {
        format!("{}-{name}", self.name)
    }

    fn run(&self, name: &str) -> RunRef<Trip<3>> {
        self.ring.workflow(self.key(name))
    }

    fn order(&self, desk: &str, task: Task) {
        block_on(self.ring.get::<Desk>(self.key(desk)).ask(task)).unwrap();
    }

    fn desk(&self, name: &str) -> Vec<String> {
        block_on(self.ring.get::<Desk>(self.key(name)).look(Notes)).unwrap()
    }

    fn vault(&self, name: &str) -> Vec<String> {
        block_on(self.ring.get::<Vault>(self.key(name)).look(Notes)).unwrap()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.nodes.until(&format!("{line} --json"), |_| true)).unwrap()
    }

    /// Returns some fields of one list of `entities show`.
    fn shown(&self, desk: &str, list: &str, fields: &[&str]) -> Value {
        let report = self.json(&format!("entities show desk/{}", self.key(desk)));
        columns(report[list]["items"].as_array().unwrap(), fields)
    }

    fn dead_letters(&self) -> Vec<Value> {
        let mut letters: Vec<Value> = serde_json::from_value(self.json("dead-letters")).unwrap();
        letters.retain(|letter| letter["from"].as_str().unwrap().contains(self.name));
        letters
    }

    fn tries(&self) -> Vec<JobTry> {
        let mut tries = self.office.tries.lock().unwrap().clone();
        tries.retain(|it| it.input.starts_with(self.name));
        tries.sort();
        tries
    }

    /// Checks the data that stays as it is while no node has job functions.
    fn check_stored(&self) {
        assert_eq!(
            self.shown("jobs", "jobs", &["name", "tries", "last_error"]),
            json!([["failing", 2, "try 2 has failed"], ["running", 1, null], ["waiting", 0, null]])
        );
        assert_eq!(
            columns(&self.dead_letters(), &["kind", "message", "tries", "retryable"]),
            json!([
                ["ask", "Task", 4, false],
                ["ask", "Task", 4, false],
                ["job", "@doomed", 1, false],
                ["job", "@doomed", 1, false],
                ["job", "@doomed", 1, false],
                ["job", "untyped-doomed", 1, true],
                ["send", "Task", 4, true],
                ["timer", "Task", 4, true],
            ])
        );
        for (run, status) in [
            ("Completed", RunStatus::Completed),
            ("Failed", RunStatus::Failed),
            ("terminated", RunStatus::Cancelled),
            ("early", RunStatus::NotStarted),
            ("Compensating", RunStatus::Running),
            ("RunningJob", RunStatus::Running),
        ] {
            assert_eq!(block_on(self.run(run).status()), Ok(status), "{run}");
        }
        self.check_idempotency_keys("few-keys", 2);
        self.check_idempotency_keys("many-keys", 40);
    }

    fn check_idempotency_keys(&self, name: &str, count: u64) {
        let once = |number| self.ring.get::<Desk>(self.key(name)).once(format!("key-{number}"));
        for number in (1..=count + 1).rev().chain([count + 1]) {
            assert_eq!(block_on(once(number).ask(Note(number.to_string()))), Ok(number));
        }
        let reused = block_on(once(1).ask(Note("another".to_owned())));
        assert_eq!(reused.unwrap_err().kind(), FailureKind::IdempotencyKeyReused);
        assert_eq!(self.desk(name).len() as u64, count + 1);
    }

    fn check_paused(&self) {
        assert!(self.nodes.run("status").unwrap().contains(PAUSE_WARNING));
        assert_eq!(self.tries(), []);
        assert_eq!(self.desk("ending"), ["ending"]);
        assert!(self.desk("timers").is_empty());
        assert_eq!(self.vault("subscriber"), ["news 10 at 1"]);
        assert_eq!(self.shown("subscriber", "subscriptions", &["position"]), json!([[3]]));
        for vault in ["receiver", "heir", "asker", "jobs", "Ask", "Send"] {
            assert!(self.vault(vault).is_empty(), "{vault}");
        }
        for (run, status) in [
            ("Sleep", RunStatus::Running),
            ("ChangedKind", RunStatus::Stuck),
            ("Panicking", RunStatus::Stuck),
        ] {
            assert_eq!(block_on(self.run(run).status()), Ok(status), "{run}");
        }
    }

    /// A stored `JobId` still cancels its job.
    fn cancel_job(&self) {
        self.order("canceller", Task::CancelThatJob);
        until_equal("canceller", || self.desk("canceller"), ["waiting: Cancelled after 0 tries: "]);
    }

    /// Drives all work to its end, and checks that each piece was done once.
    fn finish(&self) {
        self.retry_dead_letters();
        self.finish_runs();
        self.finish_timers();
        assert_eq!(block_on(self.ring.topic(NEWS, &self.key("topic")).publish(40)), Ok(4));
        let jobs = format!("KEYS @job/*/{}-*", self.name);
        until("all jobs have ended", || self.office.client().lines(&jobs).is_empty());
        self.check_notes();

        let mut tries = self.tries();
        // The tests cancel only one of these two jobs.
        tries.retain(|it| it.input != "paused-canceller");
        let expected =
            JOBS.map(|(name, input, attempt)| JobTry { name, input: self.key(input), attempt });
        assert_eq!(tries, expected);
        assert_eq!(columns(&self.dead_letters(), &["retryable"]), json!([[false]; 5].to_vec()));
    }

    fn retry_dead_letters(&self) {
        self.order("letters", Task::Fix);
        self.order("fragile", Task::Fix);
        for letter in self.dead_letters().iter().filter(|letter| letter["retryable"] == true) {
            let id = letter["id"].as_str().unwrap();
            self.nodes.run(&format!("dead-letters retry {id}")).unwrap();
        }
    }

    fn finish_runs(&self) {
        let output = |run| block_on(self.run(run).output()).unwrap().map_err(|it| it.to_string());
        let go = |run| assert_eq!(block_on(self.run(run).signal(GO, "go".to_owned())), Ok(true));
        for (run, expected) in OUTPUTS {
            assert_eq!(output(run).as_deref(), Ok(expected), "{run}");
        }
        for (run, notes) in SIGNALLED {
            go(run);
            assert_eq!(output(run).as_deref(), Ok("go"), "{run}");
            assert_eq!(self.desk(run), notes, "{run}");
        }
        assert_eq!(output("Child").unwrap(), "go");
        go("ChangedInputs");
        assert_eq!(output("ChangedInputs").unwrap(), "try 1");
        go("Failures");
        assert_eq!(
            output("Failures").unwrap(),
            "not fixed: refused Refused, panicked Failed, declined Refused, doomed Failed"
        );
        assert_eq!(output("Failed").unwrap_err(), "a planned failure");
        assert_eq!(output("Compensating").unwrap_err(), "the step \"go\" was cancelled");
        assert_eq!(block_on(self.run("early").start(Plan::Signal)), Ok(true));
        assert_eq!(output("early").unwrap(), "early");
    }

    fn finish_timers(&self) {
        let fired = ["plain", "named", "plain again", "later", "repeating"];
        until_equal("timers", || self.desk("timers"), fired);
        assert_eq!(
            self.shown("timers", "timers", &["name", "period_millis"]),
            json!([["@end", null], ["distant", null], ["repeating", YEAR.as_secs() * 1_000]])
        );
        self.order("timers", Task::ClearTimers);
        until_equal("timers", || self.desk("timers"), [&fired[..], &["replaced"]].concat());
        assert_eq!(self.shown("timers", "timers", &["name"]), json!([]));
        for desk in ["ending", "ended"] {
            let exists = format!("EXISTS desk/{}", self.key(desk));
            until_equal(desk, || self.office.client().ask(&exists), ":0");
        }
    }

    fn check_notes(&self) {
        const EXHAUSTED: &str = "doomed: Exhausted after 1 tries: out of order";
        const NEWS: &[&str] = &["news 10 at 1", "news 20 at 2", "news 30 at 3", "news 40 at 4"];
        let sorted = |mut notes: Vec<String>| {
            notes.sort();
            notes
        };
        for (desk, notes) in [
            ("subscriber", NEWS),
            ("sender", &["second: Ok(2)", "fourth: Ok(4)"]),
            ("fragile", &["message"]),
            ("letters", &[EXHAUSTED, "timer"]),
            ("waiter", &["run: go"]),
            ("Join", &["done"]),
        ] {
            until_equal(desk, || self.desk(desk), notes);
        }
        for (vault, notes) in [
            ("subscriber", NEWS),
            ("receiver", &["first", "second", "third", "fourth"]),
            ("heir", &["last words"]),
            ("Ask", &["asked"]),
            ("Send", &["sent"]),
        ] {
            until_equal(vault, || self.vault(vault), notes);
        }
        // Jobs have no order, and neither have the answers of different entities.
        let results = ["failing: try 3", "running: try 2", "waiting: try 1"];
        until_equal("results", || sorted(self.desk("jobs")), results);
        let failures = ["declined: Permanent after 1 tries: no credit", EXHAUSTED];
        until_equal("failures", || sorted(self.vault("jobs")), failures);
        let answers =
            ["None None", "Some(HandlerFailed) None", "Some(Refused) Some(\"not fixed\")"];
        until_equal("answers", || sorted(self.vault("asker")), answers);
    }
}

fn check_directories(archive: &str) {
    let mut office = Office::start(Cluster::unpack(archive));
    office.group("live").check_stored();
    office.group("paused").check_stored();
    office.group("live").cancel_job();
    office.start_worker();
    office.group("live").finish();
    office.group("paused").check_paused();

    let nodes = &office.cluster.nodes;
    let configuration = nodes.read("cluster.toml");
    nodes.shorten_deadline();
    nodes.until("entities resume", |_| true);
    nodes.edit(|_| configuration);
    office.group("paused").finish();
    nodes.until("status", |text| !text.contains(PAUSE_WARNING));
}

archive_tests!(data_of_89226b3, "89226b3", isolated(check_directories), quick, long);

fn check_backup(archive: &str) {
    let cluster = Cluster::unpack(archive);
    std::fs::remove_dir_all(cluster.nodes.path("data")).unwrap();
    let mut office = Office::start(cluster);
    office.cluster.nodes.run("restore backup.rdb").unwrap();
    office.group("live").check_stored();
    office.group("live").cancel_job();
    office.start_worker();
    office.group("live").finish();
}

archive_tests!(backups_of_89226b3, "89226b3", isolated(check_backup), long, long);
