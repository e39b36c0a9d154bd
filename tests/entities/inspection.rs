//! Tests of the subcommands that show entities to an operator, on nodes inside this process.

use super::{IDS, WAIT_TIMEOUT, ask_until_handled, configure, runtime};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use simpledynamo::{Cx, Handle, JobCx, Joining, Look, Ring, entity};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

static IS_FIXED: AtomicBool = AtomicBool::new(false);

#[derive(Default, Serialize, Deserialize)]
struct Shop(u64);
/// Sends `Count` to `shop/stock`, and starts a timer and a job.
#[derive(Serialize, Deserialize)]
struct Order;
#[derive(Serialize, Deserialize)]
struct Count;
#[derive(Serialize, Deserialize)]
struct Total;
/// Panics until [`IS_FIXED`].
#[derive(Serialize, Deserialize)]
struct Break;
/// Sends `Break` to this shop.
#[derive(Serialize, Deserialize)]
struct Relay(String);

impl Handle<Order> for Shop {
    type Reply = ();
    fn handle(&mut self, _: Order, cx: &mut Cx<Self>) {
        cx.send::<Shop, _>("stock", Count);
        cx.after(Duration::from_millis(10), Count);
        cx.job("pay", 1_u32);
    }
}

impl Handle<Count> for Shop {
    type Reply = ();
    fn handle(&mut self, _: Count, _: &mut Cx<Self>) {
        self.0 += 1;
    }
}

impl Look<Total> for Shop {
    type Reply = u64;
    fn look(&self, _: Total, _: &Cx<Self>) -> u64 {
        self.0
    }
}

impl Handle<Break> for Shop {
    type Reply = ();
    fn handle(&mut self, _: Break, _: &mut Cx<Self>) {
        assert!(IS_FIXED.load(Relaxed), "out of \x1b[2Jcups");
        self.0 += 1;
    }
}

impl Handle<Relay> for Shop {
    type Reply = ();
    fn handle(&mut self, Relay(to): Relay, cx: &mut Cx<Self>) {
        cx.send::<Shop, _>(&to, Break);
    }
}

entity!(Shop as "shop": Order, Count, Total, Break, Relay);

fn plain(dir: &Path) -> Joining {
    Ring::open(dir.join("cluster.toml")).unwrap().data_dir(dir.join("data"))
}

/// Starts five nodes with a password.
fn start() -> (tempfile::TempDir, Vec<Ring>) {
    let dir = configure();
    let config = dir.path().join("cluster.toml");
    fs::write(&config, format!("password = \"sesame\"\n{}", fs::read_to_string(&config).unwrap()))
        .unwrap();
    let pay = |_: u32, cx: JobCx| async move { cx.ring.get::<Shop>("bank").ask(Count).await };
    let join = |id| plain(dir.path()).with::<Shop>().job("pay", pay).join(id).unwrap();
    let nodes = IDS.map(join).to_vec();
    (dir, nodes)
}

fn command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
    command.args(line.split(' ')).current_dir(dir).env_remove("DYNAMO_PASSWORD");
    command
}

/// Returns standard output if the command succeeds, and otherwise standard error.
fn dynamo(dir: &Path, line: &str) -> Result<String, String> {
    let output = command(dir, line).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// Repeats a command until its output has all `parts`.
fn until(dir: &Path, line: &str, parts: &[&str]) -> String {
    let began = Instant::now();
    loop {
        match dynamo(dir, line) {
            Ok(text) if parts.iter().all(|part| text.contains(part)) => return text,
            Ok(text) | Err(text) => assert!(began.elapsed() < WAIT_TIMEOUT, "{parts:?}:\n{text}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn parsed(dir: &Path, line: &str) -> Value {
    serde_json::from_str(&dynamo(dir, line).unwrap()).unwrap()
}

#[test]
fn flow_draws_a_story_across_nodes_and_its_steps_on_request() {
    let (dir, nodes) = start();
    let dir = dir.path();
    runtime().block_on(async {
        for node in &nodes {
            while node.get::<Shop>("warm").look(Total).await.is_err() {}
        }
        nodes[0].get::<Shop>("front").ask(Order).await.unwrap();
    });
    let arrows = [
        "p0->>p1: ask Order",
        "p1->>p1: timer Count",
        "send Count",
        "job pay",
        "ask Count",
        "as shop/stock",
        "as job pay",
    ];
    // The job's message leads to the whole story.
    let story = until(dir, "flow --key shop/bank --format mermaid", &arrows);
    assert_eq!(story.matches("sequenceDiagram").count(), 1, "{story}");
    assert_eq!(story.matches("ask Order").count(), 1, "{story}");
    let list = until(dir, "flow --list", &["handled, 5 messages", "look Total"]);
    assert!(!list.contains("done") && !list.contains("VOTE"), "{list}");
    until(dir, "flow --list --steps", &["handled, 5 messages", "VOTE"]);
    until(dir, "flow --key shop/stock --steps", &["send Count", "VOTE shop/stock", "Accept"]);

    runtime().block_on(async {
        let shop = |name| nodes[1].get::<Shop>(name);
        nodes[1].atomically((shop("x").call(Count), shop("y").call(Count))).await.unwrap();
    });
    let atomic = dynamo(dir, "flow --key shop/x --format mermaid").unwrap();
    assert!(atomic.contains("as shop/y") && atomic.matches("ask Count").count() == 2, "{atomic}");

    let follow =
        command(dir, "flow --follow --list --key shop/live").stdout(Stdio::piped()).spawn();
    let mut follow = follow.unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines();
    let reader = std::thread::spawn(move || lines.next().unwrap().unwrap());
    while !reader.is_finished() {
        dynamo(dir, "call shop/live Count").unwrap();
    }
    follow.kill().unwrap();
    follow.wait().unwrap();
    let line = reader.join().unwrap();
    assert!(line.contains("ask Count") && line.contains("handled"), "{line}");
}

#[test]
fn the_key_browser_shows_a_state_and_stop_spares_the_program() {
    let (dir, nodes) = start();
    let dir = dir.path();
    runtime().block_on(ask_until_handled::<Shop, _>(&nodes[0], "a", "once", || Count));
    let status = parsed(dir, "status --json --wait 60s");
    let mut stream = TcpStream::connect(status[0]["http"].as_str().unwrap()).unwrap();
    // The key is `shop/a`.
    let request =
        "GET /view/value?key=73686f702f61 HTTP/1.0\r\nAuthorization: Bearer sesame\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    let page: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(page["type"], "entity");
    assert_eq!(page["text"], json!({"offset": 0, "hex": "31", "is_json": true}));
    // A SIGTERM would end this test's process.
    assert!(dynamo(dir, "stop").unwrap_err().contains("stop that program"));
}

#[test]
fn dead_letters_are_named_listed_retried_and_dropped() {
    let (dir, mut nodes) = start();
    let dir = dir.path();
    for to in ["a", "b", "c"] {
        let relay = || Relay(to.to_owned());
        runtime().block_on(ask_until_handled::<Shop, _>(&nodes[0], &format!("to-{to}"), to, relay));
    }
    assert!(dynamo(dir, "call shop/direct Break").unwrap_err().contains("cups"));
    let refused = dynamo(dir, "flow --failed --list --key shop/direct").unwrap();
    assert!(refused.contains("refused") && refused.contains("cups"), "{refused}");
    assert_eq!(refused.lines().count(), 2, "{refused}");
    let steps = dynamo(dir, "flow --key shop/direct --list --steps").unwrap();
    assert!(!steps.lines().any(|line| line.contains("Break") && line.contains("done")), "{steps}");

    let culprit = ["3 dead letters", "3 × send Break to shop/a, shop/b, shop/c", "\\u{1b}[2Jcups"];
    until(dir, "status", &culprit);
    let letters = parsed(dir, "dead-letters --json");
    let id = |to: &str| {
        let letter = letters.as_array().unwrap().iter().find(|letter| letter["to"] == to);
        letter.unwrap()["id"].as_str().unwrap()
    };
    until(dir, "dead-letters", &[id("shop/a"), "shop/to-a", "\\u{1b}[2Jcups"]);
    until(dir, &format!("flow --request {}", id("shop/a")), &["ask Relay", "try 4", "dead letter"]);
    let wrong = command(dir, "dead-letters").env("DYNAMO_PASSWORD", "wrong").output().unwrap();
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("authentication failed"));

    // One node returns without the program's types. The failed spans are now only in the files.
    nodes.clear();
    let join = |id| if id == IDS[4] { plain(dir) } else { plain(dir).with::<Shop>() }.join(id);
    nodes.extend(IDS.map(|id| join(id).unwrap()));
    until(dir, "status --wait 60s", &[culprit[1], "5562: lacks entity types", "(shop)"]);
    until(dir, &format!("flow --request {}", id("shop/a")), &["try 4", "dead letter"]);
    let entities = parsed(dir, "entities --json");
    assert_eq!(entities["types"]["shop"]["nodes"], json!(IDS[..4]));
    assert_eq!(entities["missing"], json!({"5562": ["shop"]}));
    assert!(dynamo(dir, "entities release shop/Count").unwrap_err().contains("not in quarantine"));

    IS_FIXED.store(true, Relaxed);
    let drop_a = format!("dead-letters drop {}", id("shop/a"));
    assert_eq!(dynamo(dir, &drop_a).unwrap(), "dropped 1 dead letter\n");
    assert!(dynamo(dir, &drop_a).unwrap_err().contains("no such dead letter"));
    assert_eq!(dynamo(dir, "dead-letters retry --all").unwrap(), "retried 2 dead letters\n");
    until(dir, "call shop/b Total", &["1"]);
    until(dir, "call shop/c Total", &["1"]);
    assert_eq!(dynamo(dir, "call shop/a Total").unwrap(), "0\n");
    assert_eq!(parsed(dir, "dead-letters --json"), json!([]));
    assert!(!dynamo(dir, "status").unwrap().contains("dead letter"));
}
