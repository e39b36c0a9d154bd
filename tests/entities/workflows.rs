//! Tests of the subcommand `workflows` and of the counts of runs, on nodes inside this process.

use crate::{
    fixtures::Counter,
    support::{LocalNodes, Process, hex, runtime, until},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use simpledynamo::{Job, JobCx, JobError, Ring, Signal, Workflow, WorkflowCx, WorkflowError};
use std::{
    io::{BufRead, BufReader, read_to_string},
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

const IDS: [u32; 3] = [1, 2, 3];
const HOSTILE: &str = "\x1b[2J\u{9b}";
const DOUBLE: Job<i64, i64> = Job::new("double");
const GO: Signal<i64> = Signal::new("go");

static IS_FIXED: AtomicBool = AtomicBool::new(false);
/// The first job with the input 7 fails.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Adds a signal to the double of its input. It fails for 0, and panics for 13 until [`IS_FIXED`].
struct Sum;

impl Workflow for Sum {
    const NAME: &str = "sum";
    type Input = i64;
    type Output = i64;

    async fn run(cx: WorkflowCx, number: i64) -> Result<i64, WorkflowError> {
        if number == 0 {
            return Err(format!("zero{HOSTILE}").into());
        }
        assert!(number != 13 || IS_FIXED.load(Relaxed), "unlucky{HOSTILE}");
        let doubled = cx.job("twice", DOUBLE, &number).await?;
        cx.set_progress(&[doubled]);
        Ok(doubled + cx.signal("addend", GO).within(Duration::from_secs(86_400)).await?)
    }
}

/// Begins this many steps at once. Its name is also a pattern that matches `sum`.
struct Wide;

impl Workflow for Wide {
    const NAME: &str = "s*";
    type Input = u64;
    type Output = ();

    async fn run(cx: WorkflowCx, count: u64) -> Result<(), WorkflowError> {
        let sleeps =
            (0..count).map(|it| cx.sleep(&format!("nap {it}"), Duration::from_secs(3_600)));
        futures::future::join_all(sleeps).await.into_iter().collect()
    }
}

fn start() -> (LocalNodes, Vec<Ring>) {
    let cluster = LocalNodes::configure(&IDS, "password = \"sesame\"");
    let double = |number: i64, _: JobCx| async move {
        if number == 7 && !HAS_FAILED.swap(true, Relaxed) {
            return Err(JobError::permanent("closed today"));
        }
        Ok(2 * number)
    };
    let join = |id| {
        let ring = Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.path("data"));
        ring.with::<Counter>()
            .workflow::<Sum>()
            .workflow::<Wide>()
            .worker(DOUBLE, double)
            .join(id)
            .unwrap()
    };
    let nodes = IDS.map(join).to_vec();
    cluster.wait_in_sync();
    (cluster, nodes)
}

/// Runs `workflows LINE`, checks its exit code and the parts of its output, and returns that.
#[track_caller]
fn expect(cluster: &LocalNodes, line: &str, code: i32, parts: &[&str]) -> String {
    let (actual, text) = cluster.output(&format!("workflows {line}"));
    assert!(
        actual == code && parts.iter().all(|part| text.contains(part)),
        "{line}: {actual}\n{text}"
    );
    assert!(!text.contains(['\x1b', '\u{9b}']), "{text:?}");
    text
}

fn parsed(cluster: &LocalNodes, line: &str) -> Value {
    serde_json::from_str(
        &cluster.run(&format!("workflows {line} --json").replace("  ", " ")).unwrap(),
    )
    .unwrap()
}

fn listed(cluster: &LocalNodes, options: &str) -> Vec<String> {
    let runs = parsed(cluster, &format!("list {options}"));
    runs.as_array().unwrap().iter().map(|row| row["run"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_run_is_started_drawn_signalled_awaited_and_cancelled() {
    let (cluster, _nodes) = start();
    expect(&cluster, "start sum/a -4", 0, &["started; sum/a is running"]);
    expect(&cluster, "start sum/a -4", 0, &["has started before"]);
    expect(&cluster, "start sum/a 5", 1, &["its run has another input"]);
    cluster.until("workflows show sum/a", |text| text.contains("addend"));
    expect(
        &cluster,
        "show sum/a",
        0,
        &[
            "sum/a: running",
            "input: -4\nprogress: [-8]",
            "█",
            "  -8\n",
            "░",
            "go: open, time-out due in",
        ],
    );
    expect(&cluster, "wait sum/a --timeout 1500ms", 1, &["has not ended in time"]);
    expect(&cluster, "signal sum/a go \"text\"", 1, &["REFUSED"]);
    expect(&cluster, "signal sum/a go 1", 0, &["the signal is stored"]);
    assert_eq!(cluster.run("workflows wait sum/a").unwrap(), "-7\n");
    let run = parsed(&cluster, "show sum/a");
    assert_eq!((&run["status"], &run["steps"][1]["result"]), (&json!("completed"), &json!("1")));
    let entity = cluster.run("entities show sum/a").unwrap();
    assert!(entity.contains(r#""name":"addend""#), "{entity}");

    for _ in 0..2 {
        expect(&cluster, "signal sum/early go 2 --id once", 0, &["sum/early has not started"]);
    }
    expect(&cluster, "show sum/early", 0, &["signals that wait for a step: go\n"]);
    assert_eq!(cluster.run("workflows start sum/early 1 --wait").unwrap(), "4\n");

    for (key, verb) in [("b", "cancel"), ("c", "terminate")] {
        expect(&cluster, &format!("start sum/{key} 1"), 0, &[]);
        expect(&cluster, &format!("{verb} sum/{key}"), 0, &[]);
        expect(&cluster, &format!("wait sum/{key}"), 1, &["was cancelled"]);
    }
    assert_eq!(listed(&cluster, "--status cancelled"), ["sum/b", "sum/c"]);

    for (line, code, error) in [
        ("cancel sum/a", 1, "not open: sum/a has completed"),
        ("signal sum/a go 1", 1, "takes no signal"),
        ("retry sum/a", 1, "only a failed run"),
        ("show sum/typo", 1, "there is no run"),
        ("cancel counter/a", 1, "no running node has a workflow \"counter\""),
        ("list typo", 1, "\"sum\""),
        ("start sum/d text", 2, "needs its own quotes"),
        ("start sum/d \"text\"", 1, "cannot be decoded"),
        ("show sum", 2, "WORKFLOW/KEY"),
    ] {
        expect(&cluster, line, code, &[error]);
    }
}

#[test]
fn a_failed_run_is_retried_and_reports_its_progress() {
    let (cluster, nodes) = start();
    let run = nodes[0].workflow::<Sum>("flaky");
    expect(&cluster, "start sum/flaky 7 --wait", 1, &["closed today"]);
    expect(&cluster, "show sum/flaky", 0, &["closed today; tries: 1", "workflows retry sum/flaky"]);
    assert_eq!(runtime().block_on(run.progress::<[i64; 1]>()), Ok(None));
    expect(&cluster, "retry sum/flaky", 0, &["retried; sum/flaky is running"]);
    expect(&cluster, "signal sum/flaky go 1", 0, &[]);
    assert_eq!(runtime().block_on(run.output()), Ok(Ok(15)));
    assert_eq!(runtime().block_on(run.progress()), Ok(Some([14])));
    assert_eq!(runtime().block_on(run.retry()), Ok(false));
}

#[test]
#[ignore = "long tier"]
fn a_wait_for_a_run_that_never_starts_ends() {
    let (cluster, _nodes) = start();
    expect(&cluster, "wait sum/typo", 1, &["there is no run"]);
    expect(&cluster, "cancel sum/typo", 1, &["has not started"]);
}

#[test]
fn stuck_and_failed_runs_are_counted_and_listed() {
    let (cluster, _nodes) = start();
    let has_metric = |name: &str, count: u64| {
        let (_, text) =
            cluster.get_with("1", "/metrics", "Authorization: Bearer sesame\r\n").unwrap();
        text.contains(&format!("dynamo_workflow_runs_{name}{{workflow=\"sum\"}} {count}\n"))
    };
    assert!(has_metric("stuck", 0) && has_metric("failed_total", 0));
    expect(&cluster, "start sum/zero 0 --wait", 1, &["sum/zero has failed: zero"]);
    expect(&cluster, "start sum/unlucky 13", 0, &["is stuck", "unlucky"]);
    until("the metrics count them", || has_metric("stuck", 1) && has_metric("failed_total", 1));
    assert_eq!(parsed(&cluster, "")["sum"], json!({"stuck": 1, "failed": 1}));
    cluster.until("status", |text| text.contains("runs of the workflow \"sum\" are stuck: 1"));
    assert_eq!(listed(&cluster, "sum --status stuck"), ["sum/unlucky"]);
    expect(&cluster, "list", 0, &["failed", "zero\\u{1b}", "stuck"]);
    expect(&cluster, "show sum/unlucky", 0, &["cause: "]);

    let mut wait = cluster.command("workflows wait sum/unlucky");
    let mut wait = Process::spawn(wait.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
    let mut notes = BufReader::new(wait.0.stderr.take().unwrap()).lines();
    assert!(notes.any(|note| note.unwrap().contains("is stuck")));
    IS_FIXED.store(true, Relaxed);
    expect(&cluster, "resume sum/unlucky", 0, &["is running"]);
    expect(&cluster, "signal sum/unlucky go 1", 0, &[]);
    assert_eq!(read_to_string(wait.0.stdout.take().unwrap()).unwrap(), "27\n");
    until("no run is stuck", || has_metric("stuck", 0));
}

#[test]
fn long_lists_are_whole_and_show_only_what_a_user_may_read() {
    let (cluster, nodes) = start();
    let runs = Vec::from_iter((0..120).map(|it| nodes[0].workflow::<Wide>(it.to_string())));
    runtime().block_on(async {
        for (number, run) in runs.iter().enumerate() {
            while run.start(if number == 7 { 250 } else { 0 }).await.is_err() {}
        }
    });
    cluster.run("set s*/plain value").unwrap();
    expect(&cluster, "start sum/a 1", 0, &[]);
    assert_eq!(listed(&cluster, "s*").len(), 120);
    assert_eq!(listed(&cluster, "--status running"), ["s*/7", "sum/a"]);
    assert_eq!(expect(&cluster, "list --limit 60", 0, &["raise --limit"]).lines().count(), 62);
    let steps = &parsed(&cluster, "show s*/7")["steps"];
    let names = steps.as_array().unwrap().iter().map(|step| step["name"].as_str().unwrap());
    assert!(names.eq((0..250).map(|it| format!("nap {it}"))));

    let mut admin = cluster.connect("1");
    admin.ok("AUTH sesame");
    admin.ok("ACL SETUSER app on >pw %R~s?/7 +@read");
    let header = format!("Authorization: Basic {}\r\n", STANDARD.encode("app:pw"));
    let get = |path: String| cluster.get_with("1", &path, &header).unwrap();
    let page: Value =
        serde_json::from_str(&get(format!("/view/runs?workflow={}", hex("s*"))).1).unwrap();
    assert_eq!(page["runs"].as_array().unwrap().len(), 1, "{page}");
    let codes = ["s*/7", "s*/8"].map(|key| get(format!("/view/run?key={}", hex(key))).0);
    assert_eq!(codes, [200, 403]);
}
