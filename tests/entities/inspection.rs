//! Tests of the subcommands that show entities to an operator, on nodes inside this process.

use crate::{
    IDS, ask_until_handled,
    support::{LocalNodes, Process, hex, runtime},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use simpledynamo::{Cx, Handle, JobCx, Joining, Look, Ring, entity};
use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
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

fn plain(cluster: &LocalNodes) -> Joining {
    Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.path("data"))
}

/// Starts five nodes with a password.
fn start() -> (LocalNodes, Vec<Ring>) {
    let cluster = LocalNodes::configure(&IDS, "password = \"sesame\"");
    let pay = |_: u32, cx: JobCx| async move { cx.ring.get::<Shop>("bank").ask(Count).await };
    let join = |id| plain(&cluster).with::<Shop>().job("pay", pay).join(id).unwrap();
    let nodes = IDS.map(join).to_vec();
    (cluster, nodes)
}

/// Repeats a command until its output has all `parts`.
#[track_caller]
fn until(cluster: &LocalNodes, line: &str, parts: &[&str]) -> String {
    cluster.until(line, |text| parts.iter().all(|part| text.contains(part)))
}

fn parsed(cluster: &LocalNodes, line: &str) -> Value {
    serde_json::from_str(&cluster.run(line).unwrap()).unwrap()
}

#[test]
fn flow_draws_a_story_across_nodes_and_its_steps_on_request() {
    let (cluster, nodes) = start();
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
    let story = until(&cluster, "flow --key shop/bank --format mermaid", &arrows);
    assert_eq!(story.matches("sequenceDiagram").count(), 1, "{story}");
    assert_eq!(story.matches("ask Order").count(), 1, "{story}");
    // An outbox sends this command only if a write is slow.
    let mut client = cluster.connect("5554");
    client.ok("AUTH sesame");
    assert!(client.ask("GETEX shop/front").starts_with("-WRONGTYPE"));
    until(&cluster, "flow --list --steps", &["GETEX"]);
    let list = until(&cluster, "flow --list", &["handled, 5 messages", "look Total"]);
    assert!(!list.contains("done") && !list.contains("VOTE"), "{list}");
    until(&cluster, "flow --list --steps", &["handled, 5 messages", "VOTE"]);
    until(&cluster, "flow --key shop/stock --steps", &["send Count", "VOTE shop/stock", "Accept"]);

    runtime().block_on(async {
        let shop = |name| nodes[1].get::<Shop>(name);
        nodes[1].atomically((shop("x").call(Count), shop("y").call(Count))).await.unwrap();
    });
    cluster.until("flow --key shop/x --format mermaid", |it| {
        it.contains("as shop/y") && it.matches("ask Count").count() == 2
    });

    let mut follow = cluster.command("flow --follow --list --key shop/live");
    let mut follow = Process::spawn(follow.stdout(Stdio::piped())).unwrap();
    let mut lines = BufReader::new(follow.0.stdout.take().unwrap()).lines();
    let reader = std::thread::spawn(move || lines.next().unwrap().unwrap());
    while !reader.is_finished() {
        cluster.run("call shop/live Count").unwrap();
    }
    let line = reader.join().unwrap();
    assert!(line.contains("ask Count") && line.contains("handled"), "{line}");
}

#[test]
fn the_key_browser_shows_a_state_and_stop_spares_the_program() {
    let (cluster, nodes) = start();
    runtime().block_on(ask_until_handled::<Shop, _>(&nodes[0], "a", "once", || Count));
    cluster.wait_in_sync();
    let path = format!("/view/value?key={}", hex("shop/a"));
    let (code, body) = cluster.get_with("5562", &path, "Authorization: Bearer sesame\r\n").unwrap();
    assert_eq!(code, 200, "{body}");
    let page: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(page["type"], "entity");
    assert_eq!(page["text"], json!({"offset": 0, "hex": "31", "is_json": true}));
    // A SIGTERM would end this test's process.
    assert!(cluster.run("stop").unwrap_err().contains("stop that program"));
}

#[test]
#[ignore = "long tier"]
fn dead_letters_are_named_listed_retried_and_dropped() {
    let (cluster, mut nodes) = start();
    for to in ["a", "b", "c"] {
        let relay = || Relay(to.to_owned());
        runtime().block_on(ask_until_handled::<Shop, _>(&nodes[0], &format!("to-{to}"), to, relay));
    }
    assert!(cluster.run("call shop/direct Break").unwrap_err().contains("cups"));
    let refused = until(&cluster, "flow --failed --list --key shop/direct", &["refused", "cups"]);
    assert_eq!(refused.lines().count(), 2, "{refused}");
    let steps = cluster.run("flow --key shop/direct --list --steps").unwrap();
    assert!(!steps.lines().any(|line| line.contains("Break") && line.contains("done")), "{steps}");

    let culprit = ["3 dead letters", "3 × send Break to shop/a, shop/b, shop/c", "\\u{1b}[2Jcups"];
    until(&cluster, "status", &culprit);
    let letters = parsed(&cluster, "dead-letters --json");
    let id = |to: &str| {
        let letter = letters.as_array().unwrap().iter().find(|letter| letter["to"] == to);
        letter.unwrap()["id"].as_str().unwrap()
    };
    until(&cluster, "dead-letters", &[id("shop/a"), "shop/to-a", "\\u{1b}[2Jcups"]);
    until(
        &cluster,
        &format!("flow --request {}", id("shop/a")),
        &["ask Relay", "try 4", "dead letter"],
    );
    let wrong = cluster.command("dead-letters").env("DYNAMO_PASSWORD", "wrong").output().unwrap();
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("authentication failed"));

    // One node returns without the program's types. The failed spans are now only in the files.
    nodes.clear();
    let join =
        |id| if id == IDS[4] { plain(&cluster) } else { plain(&cluster).with::<Shop>() }.join(id);
    nodes.extend(IDS.map(|id| join(id).unwrap()));
    until(&cluster, "status --wait 60s", &[culprit[1], "5562: lacks entity types", "(shop)"]);
    until(&cluster, &format!("flow --request {}", id("shop/a")), &["try 4", "dead letter"]);
    let entities = parsed(&cluster, "entities --json");
    assert_eq!(entities["types"]["shop"]["nodes"], json!(IDS[..4]));
    assert_eq!(entities["missing"], json!({"5562": ["shop"]}));
    assert!(cluster.run("entities release shop/Count").unwrap_err().contains("not in quarantine"));

    IS_FIXED.store(true, Relaxed);
    let drop_a = format!("dead-letters drop {}", id("shop/a"));
    assert_eq!(cluster.run(&drop_a).unwrap(), "dropped 1 dead letter\n");
    assert!(cluster.run(&drop_a).unwrap_err().contains("no such dead letter"));
    assert_eq!(cluster.run("dead-letters retry --all").unwrap(), "retried 2 dead letters\n");
    until(&cluster, "call shop/b Total", &["1"]);
    until(&cluster, "call shop/c Total", &["1"]);
    assert_eq!(cluster.run("call shop/a Total").unwrap(), "0\n");
    assert_eq!(parsed(&cluster, "dead-letters --json"), json!([]));
    cluster.until("status", |text| !text.contains("dead letter"));
}
