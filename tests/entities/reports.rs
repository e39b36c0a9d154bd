//! Tests of `entities show` and of the payloads of dead letters, on nodes inside this process.

use crate::{
    ask_until_handled,
    support::{LocalNodes, hex, runtime, until_some},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use simpledynamo::{
    Answer, Cx, Handle, Job, JobAnswer, JobCx, JobError, Published, RetryPolicy, Ring, Table,
    Topic, entity,
};
use std::time::Duration;

const IDS: [u32; 3] = [1, 2, 3];
const HOSTILE: &str = "\x1b[2J\u{9b}";
const LINES: Table<u32, String> = Table::new("lines");
const NEWS: Topic<String> = Topic::new("news");
const CHARGE: Job<u64, ()> = Job::new("charge");

#[derive(Default, Serialize, Deserialize)]
struct Order {
    note: String,
}
#[derive(Serialize, Deserialize)]
struct Open;
/// Starts a timer, an ask and a publication, whose handlers all panic.
#[derive(Serialize, Deserialize)]
struct Jam;
#[derive(Serialize, Deserialize)]
struct Break {
    why: String,
}
type Broken = Answer<Order, Break>;
type Charged = JobAnswer<()>;
type News = Published<String>;

impl Handle<Open> for Order {
    type Reply = ();
    fn handle(&mut self, _: Open, cx: &mut Cx<Self>) {
        self.note = HOSTILE.to_owned();
        (0..120).for_each(|line| cx.table(LINES).put(line, format!("{HOSTILE}{line}")));
        cx.set_timer("deadline", Duration::from_secs(3_600), Break { why: "late".to_owned() });
        cx.subscribe(NEWS, "all");
        cx.start_job(CHARGE, 900);
    }
}

impl Handle<Jam> for Order {
    type Reply = ();
    fn handle(&mut self, _: Jam, cx: &mut Cx<Self>) {
        cx.after(Duration::ZERO, Break { why: format!("by timer{HOSTILE}") });
        cx.ask::<Order, _>("other", Break { why: "by ask".to_owned() });
        cx.publish(NEWS, "all", "by topic".to_owned());
    }
}

impl Handle<Break> for Order {
    type Reply = ();
    fn handle(&mut self, Break { why }: Break, _: &mut Cx<Self>) {
        panic!("{why}");
    }
}

impl Handle<Broken> for Order {
    type Reply = ();
    fn handle(&mut self, _: Broken, _: &mut Cx<Self>) {}
}

impl Handle<Charged> for Order {
    type Reply = ();
    fn handle(&mut self, _: Charged, _: &mut Cx<Self>) {}
}

async fn charge(_: u64, _: JobCx) -> Result<(), JobError> {
    Err(format!("no bank{HOSTILE}").into())
}

impl Handle<News> for Order {
    type Reply = ();
    fn handle(&mut self, news: News, _: &mut Cx<Self>) {
        panic!("{}", news.message.unwrap());
    }
}

entity!(Order as "order": Open, Jam, Break, Broken, Charged, News);

/// Starts nodes with a password, and opens `order/7`.
fn start() -> (LocalNodes, Vec<Ring>) {
    let cluster = LocalNodes::configure(&IDS, "password = \"sesame\"");
    let open = || Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.path("data"));
    let program =
        || open().with::<Order>().worker(CHARGE, charge).retry("charge", RetryPolicy::forever());
    let nodes = IDS.map(|id| program().join(id).unwrap()).to_vec();
    runtime().block_on(ask_until_handled::<Order, _>(&nodes[0], "7", "open", || Open));
    (cluster, nodes)
}

#[track_caller]
fn printed(cluster: &LocalNodes, line: &str) -> String {
    let text = cluster.until(line, |_| true);
    assert!(!text.contains(['\x1b', '\u{9b}']), "{text:?}");
    text
}

fn parsed(cluster: &LocalNodes, line: &str) -> Value {
    serde_json::from_str(&printed(cluster, line)).unwrap()
}

fn value(payload: &Value) -> Value {
    assert_eq!(payload["is_json"], true, "{payload}");
    serde_json::from_str(payload["text"].as_str().unwrap()).unwrap()
}

fn report_at(cluster: &LocalNodes, node: &str, user: &str, key: &str) -> (u16, Value) {
    let header = format!("Authorization: Basic {}\r\n", STANDARD.encode(user));
    let path = format!("/view/entity?key={}", hex(key));
    let (code, body) = cluster.get_with(node, &path, &header).unwrap();
    (code, serde_json::from_str(&body).unwrap_or_default())
}

#[test]
fn an_entity_is_shown_as_text_and_in_pages() {
    let (cluster, _nodes) = start();
    cluster.until("entities show order/7", |text| text.contains("last error: no bank"));
    let report = parsed(&cluster, "entities show order/7 --json");
    let job = &report["jobs"]["items"][0];
    assert_eq!((&job["name"], value(&job["payload"])), (&json!("charge"), json!(900)));
    assert_ne!(job["tries"], 0);
    assert_eq!(value(&report["state"]), json!({"note": HOSTILE}));
    let lines = &report["tables"][0];
    assert_eq!((&lines["count"], lines["rows"].as_array().unwrap().len()), (&json!(120), 10));
    assert_eq!(value(&lines["rows"][9]["value"]), format!("{HOSTILE}9"));
    assert_eq!(value(&report["timers"]["items"][0]["payload"]), json!({"why": "late"}));
    let text = printed(&cluster, "entities show order/7");
    for part in [
        "table lines: 120 rows by u32",
        "110 more: --table lines --from 10",
        "1 timer\n  deadline: Break {\"why\": \"late\"}, due in",
        "no outgoing messages",
        "1 open job\n  charge 900 as @job/",
        "@topic/news/all as News, at position 0",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let text = printed(&cluster, "entities show order/7 --table lines --from 10");
    assert!(text.contains("  10: ") && text.contains("--from 110"), "{text}");

    cluster.run("set plain/key value").unwrap();
    for (arguments, error) in [
        ("order/8", "there is no entity"),
        ("order/7 --db 1", "there is no entity"),
        ("order", "TYPE/NAME"),
        ("plain/key", "holds no entity"),
        ("order/7 --table typo", "no rows in a table \"typo\""),
    ] {
        let text = cluster.run(&format!("entities show {arguments}")).unwrap_err();
        assert!(text.contains(error), "{text}");
    }
}

#[test]
fn failing_work_has_its_tries_and_errors_and_then_a_payload() {
    let (cluster, nodes) = start();
    let mut admin = cluster.connect("1");
    admin.ok("AUTH sesame");
    admin.ok("ACL SETUSER app on >pw %R~order/7 +@read +info");
    let jam = || drop(runtime().block_on(nodes[0].get::<Order>("7").ask(Jam)));
    // The tries take only seconds, so each attempt starts new ones. One node has made each try.
    for node in ["1", "2", "3"] {
        for (list, error) in
            [("timers", "by timer"), ("outgoing", "by ask"), ("subscriptions", "by topic")]
        {
            until_some("a last error", || {
                let (_, report) = report_at(&cluster, node, "default:sesame", "order/7");
                let first = &report[list]["items"][0];
                let has_error = first["last_error"].as_str().is_some_and(|it| it.contains(error));
                (has_error && first["tries"] != 0).then_some(()).or_else(|| {
                    jam();
                    None
                })
            });
        }
    }
    until_some("the error in the text", || {
        jam();
        printed(&cluster, "entities show order/7").contains("last error: REFUSED").then_some(())
    });
    let restricted = until_some("a failed timer", || {
        jam();
        let (_, report) = report_at(&cluster, "2", "app:pw", "order/7");
        (report["timers"]["items"][0]["tries"].as_u64()? > 0).then_some(report)
    });
    let restricted = restricted.to_string();
    assert!(!restricted.contains("panicked") && !restricted.contains("no bank"), "{restricted}");
    assert!(restricted.contains("every key") && restricted.contains("NOPERM"), "{restricted}");
    assert_eq!(report_at(&cluster, "2", "app:pw", "order/other").0, 403);

    for (kind, retryable, payload) in [
        ("timer", true, json!({"why": format!("by timer{HOSTILE}")})),
        ("ask", false, json!({"why": "by ask"})),
        ("send", true, json!("by topic")),
    ] {
        let letter = until_some("a dead letter", || {
            let letters = parsed(&cluster, "dead-letters --json");
            letters.as_array()?.iter().find(|it| it["kind"] == kind).cloned()
        });
        assert_eq!((&letter["retryable"], value(&letter["payload"])), (&json!(retryable), payload));
    }
    assert!(printed(&cluster, "dead-letters").contains("payload: {\"why\": \"by ask\"}"));
    cluster.until("status --check", |line| line.contains("Next: retry or drop the"));
}
