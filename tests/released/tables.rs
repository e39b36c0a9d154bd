//! Data format 11. Its cluster was killed with two entities that have tables. One is larger than a
//! record, and has a timer that adds a row.

#[path = "ddb216d/library.rs"]
mod library;

use crate::{
    Cluster,
    support::{LocalNodes, WAIT_TIMEOUT, hex},
};
use library::{Books, Library, Note, Notes, Remind, Shelve};
use serde_json::{Value, json};
use simpledynamo::Ring;
use tokio::time::timeout;

async fn check_rows(ring: &Ring) {
    let [small, large] = ["small", "large"].map(|name| ring.get::<Library>(name));
    while large.look(Notes).await != Ok(3_001) {}
    let books = small.look(Books).await.unwrap();
    let books = books
        .iter()
        .map(|((author, year), book)| format!("{author} {year} {} {:?}", book.title, book.lent_to));
    let expected = [
        "Homer -700 Iliad Some(\"ann\")",
        "Homer -675 Odyssey None",
        "Woolf 1927 To the Lighthouse None",
    ];
    assert_eq!(Vec::from_iter(books), expected);
    assert_eq!(large.look(Books).await.unwrap().len(), 1);
}

/// Returns the cluster with the backup `all.rdb`.
async fn check(archive: &str) -> Cluster {
    let cluster = Cluster::unpack(archive);
    let ring = &cluster.join(|it| it.with::<Library>())[0];
    timeout(WAIT_TIMEOUT, check_rows(ring)).await.unwrap();
    cluster.nodes.wait_in_sync();
    for (file, option) in [("all.rdb", ""), ("live.rdb", " --no-snapshot")] {
        cluster.nodes.run(&format!("backup {file}{option}")).unwrap();
        let [small, large] = ["small", "large"].map(|name| ring.get::<Library>(name));
        let book = library::Book { title: "later".to_owned(), lent_to: None };
        small.ask(Shelve(String::new(), 0, book)).await.unwrap();
        large.ask(Note(1)).await.unwrap();
        large.ask(Remind(3_600_000)).await.unwrap();
        cluster.nodes.run(&format!("restore {file} --replace")).unwrap();
        timeout(WAIT_TIMEOUT, check_rows(ring)).await.unwrap();
    }
    cluster
}

#[tokio::test]
#[ignore = "long tier"]
async fn chains_of_ddb216d_keep_their_tables() {
    check("ddb216d/chain.tar.gz").await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn quorums_of_ddb216d_keep_their_tables() {
    let backup = check("ddb216d/quorum.tar.gz").await;
    let nodes = LocalNodes::new(&["1", "2", "3"], "quorum");
    nodes.run(&format!("restore {} --offline", backup.nodes.path("all.rdb").display())).unwrap();
    let nodes = nodes.started();
    nodes.wait_in_sync();
    check_key_browser(&nodes);
    check_load_of_foreign_rows(&nodes);
    let mut client = nodes.client("1");
    client.ok("ACL SETUSER guest on >pw ~library/small +@read");
    client.ok("AUTH guest pw");
    assert_eq!(client.lines("DYNAMO ROWS library/small"), ["books", "(String, i32)", ":3"]);
    assert!(client.lines("DYNAMO ROWS library/large")[0].starts_with("-NOPERM"));
}

/// The nodes do not know the entity's type.
fn check_key_browser(nodes: &LocalNodes) {
    let page = |cursor: &str| -> Value {
        let path = format!("/view/value?key={}&cursor={cursor}", hex("library/large"));
        serde_json::from_str(&nodes.get("1", &path)).unwrap()
    };
    assert_eq!(
        page("0")["tables"][1],
        json!({ "name": "notes", "key_type": "u64", "rows": 3_001 })
    );
    let next = ["0", "books:0", "notes:0", "notes:2990"].map(|cursor| page(cursor)["next"].take());
    assert_eq!(next, [json!("books:0"), json!("notes:0"), json!("notes:25"), Value::Null]);
    let book = &page("books:0")["rows"][0]["parts"];
    assert_eq!(book[0]["hex"], hex(r#"("Woolf", 1925)"#));
    assert_eq!(book[1]["hex"], hex(r#"{"title": "Mrs Dalloway", "lent_to": null}"#));
    assert_eq!(page("notes:2990")["rows"][10]["version"], 3);
}

/// No backup with such an entity could be restored.
fn check_load_of_foreign_rows(nodes: &LocalNodes) {
    // An entity whose table `t` has one row.
    let header = b"\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0\0\x01\x01t\x01\x01\x01";
    for (key, is_accepted) in [(b"u\0k", false), (b"t\0k", true)] {
        let mut client = nodes.client("1");
        let mut step = |args: &[&[u8]]| {
            client.call(&[&[&b"DYNAMO"[..], b"LOAD", b"type/name"], args].concat()) == [b"+OK"]
        };
        assert!(
            step(&[b"BEGIN", b"entity"])
                && step(&[b"TREE", b"64"])
                && step(&[b"ADD", key, b"\x01"])
        );
        assert_eq!(step(&[b"COMMIT", header, b"1", b"0"]), is_accepted);
    }
}
