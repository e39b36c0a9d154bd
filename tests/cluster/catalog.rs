//! The catalog at real nodes: users, settings, scripts and functions are cluster-wide and durable.

use crate::support::{LocalNodes, hex, until};
use nix::sys::signal::Signal;
use simpledynamo_data::value::database::reserved_key;
use simpledynamo_protocol::node::catalog_lease::LEASE_MILLIS;
use std::{
    fs,
    time::{Duration, Instant},
};

const IDS: [&str; 3] = ["1", "2", "3"];
const LIBRARY: &str = "#!lua name=shop\nredis.register_function('bump', \
    function(keys, args) return redis.call('incrby', keys[1], args[1]) end)";

fn ask(nodes: &LocalNodes, id: &str, line: &str) -> String {
    nodes.connect(id).inline(line).join(" ")
}

/// Starts all nodes, and waits until each serves keys and uses the catalog.
fn start(nodes: &mut LocalNodes) {
    IDS.into_iter().for_each(|id| nodes.start(id));
    for id in IDS {
        until("the catalog is in use", || {
            ask(nodes, id, "FUNCTION DELETE none") == "-ERR Library not found"
        });
        until("the node serves", || ask(nodes, id, "EXISTS none") == ":0");
    }
}

fn with_users_file(text: &str) -> LocalNodes {
    let nodes = LocalNodes::configure(&IDS, "users = \"users.acl\"");
    fs::write(nodes.path("users.acl"), text).unwrap();
    nodes
}

#[test]
#[ignore = "long tier"]
fn a_revoked_user_is_locked_out_at_a_paused_node_and_at_a_restarted_one() {
    let mut nodes = with_users_file("user a on >pw ~* +@all\nuser b on >pw ~* +@all\n");
    start(&mut nodes);
    let mut old = nodes.connect("3");
    assert_eq!(old.ask("AUTH a pw"), "+OK");
    nodes.signal("3", Signal::SIGSTOP);
    assert_eq!(ask(&nodes, "1", "ACL DELUSER a"), ":1");
    assert!(ask(&nodes, "2", "AUTH a pw").starts_with("-WRONGPASS"));
    old.send(&["ACL", "WHOAMI"]).unwrap();
    nodes.signal("3", Signal::SIGCONT);
    assert_eq!(old.reply().join(" "), "");

    nodes.kill("3");
    assert_eq!(ask(&nodes, "1", "ACL DELUSER b"), ":1");
    // The node restarts alone. Its store and its users file still have the user.
    nodes.kill("1");
    nodes.kill("2");
    nodes.start("3");
    let mut early = nodes.connect("3");
    early.send(&["AUTH", "b", "pw"]).unwrap();
    assert_eq!(ask(&nodes, "3", "PING"), "+PONG");
    nodes.start("2");
    assert!(early.reply().join(" ").starts_with("-WRONGPASS"));
}

#[test]
#[ignore = "long tier"]
fn a_node_that_was_down_asks_for_a_new_password_of_default() {
    let mut nodes = LocalNodes::new(&IDS, "chain");
    start(&mut nodes);
    nodes.kill("3");
    assert_eq!(ask(&nodes, "1", "ACL SETUSER default resetpass >pw"), "+OK");
    assert!(ask(&nodes, "2", "GET k").starts_with("-NOAUTH"));
    nodes.kill("1");
    nodes.kill("2");
    nodes.start("3");
    let mut early = nodes.connect("3");
    early.send(&["GET", "k"]).unwrap();
    // Alone, the node cannot know of the password.
    let mut subscriber = nodes.connect("3");
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "subscribe news :1");
    nodes.start("1");
    nodes.start("2");
    assert!(early.reply().join(" ").starts_with("-NOAUTH"));
    assert_eq!(early.ask("AUTH pw"), "+OK");
    assert!(early.ask("PUBLISH news secret").starts_with(':'));
    assert_eq!(subscriber.reply().join(" "), "");
}

#[test]
fn a_change_beside_a_long_silent_node_ends_early_and_is_in_effect_there() {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    start(&mut nodes);
    let mut paused = nodes.connect("3");
    nodes.signal("3", Signal::SIGSTOP);
    let mut number = 0;
    until("a change that waits for no lease", || {
        number += 1;
        let register = format!("redis.register_function('f', function() return {number} end)");
        let code = format!("#!lua name=l\n{register}");
        let began = Instant::now();
        let reply = nodes.connect("1").try_ask(&["FUNCTION", "LOAD", "REPLACE", &code]).unwrap();
        reply == "l" && began.elapsed() < Duration::from_millis(LEASE_MILLIS / 2)
    });
    paused.send(&["FCALL", "f", "0"]).unwrap();
    nodes.signal("3", Signal::SIGCONT);
    assert_eq!(paused.reply().join(" "), format!(":{number}"));
}

#[test]
fn the_tools_for_an_outage_need_no_password_at_a_node_that_cannot_confirm_its_users() {
    let mut nodes = LocalNodes::configure(&IDS, "");
    nodes.shorten_deadline();
    start(&mut nodes);
    until("the key", || ask(&nodes, "1", "SET k v") == "+OK");
    until("the local copy", || ask(&nodes, "1", "DYNAMO LOCAL").contains('k'));
    until("the user", || ask(&nodes, "1", "ACL SETUSER app on >pw") == "+OK");
    let old_cookie = nodes.read("data/1/cookie");
    IDS.into_iter().for_each(|id| nodes.kill(id));
    nodes.start("1");
    until("the node has started", || ask(&nodes, "1", "DYNAMO LOCAL").starts_with("-NOQUORUM"));

    let (code, text) = nodes.output("backup some.rdb --partial");
    assert!(code == 0 && text.contains("1 key in"), "{text}");
    nodes.run("ring status").unwrap();
    nodes.run("ring export all.toml").unwrap();
    // A client that cannot read the node's directory has gained no access.
    let (code, text) = nodes.output("backup none.rdb --partial --data-dir elsewhere");
    assert!(code == 1 && text.contains("--data-dir"), "{text}");
    for guess in ["", old_cookie.split(' ').next().unwrap()] {
        let reply = nodes.connect("1").try_ask(&["AUTH", "(ring)", guess]).unwrap();
        assert!(reply.starts_with("-WRONGPASS"), "{reply}");
    }
}

#[test]
fn a_stale_cookie_does_not_prevent_a_partial_backup() {
    let node = LocalNodes::single("");
    node.client("1").ok("SET k v");
    let stale = format!("stale 127.0.0.1:{}", node.client_port("1"));
    fs::write(node.path("data/1/cookie"), stale).unwrap();
    assert!(node.run("backup some.rdb --partial").unwrap().starts_with("1 key in"));
}

#[test]
fn the_page_shows_no_password_hash() {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    start(&mut nodes);
    assert_eq!(ask(&nodes, "1", "ACL SETUSER app on >pw"), "+OK");
    let hex = hex(reserved_key("catalog"));
    for id in IDS {
        assert_eq!(nodes.get(id, "/view/stored/6b"), "null");
        let stored = nodes.get(id, &format!("/view/stored/{hex}"));
        assert!(stored.contains("hex") && !stored.contains("ballot"), "{stored}");
        assert!(!nodes.get(id, &format!("/view/key/{hex}")).contains("ballot"));
    }
}

#[test]
#[ignore = "long tier"]
fn a_revocation_overtakes_queued_changes_of_functions_and_scripts() {
    let mut nodes = with_users_file("user a on >pw\n");
    start(&mut nodes);
    let load = |number: usize| {
        let mut client = nodes.connect("1");
        let register = format!("redis.register_function('f{number}', function() return 1 end)");
        client.send(&["FUNCTION", "LOAD", &format!("#!lua name=l{number}\n{register}")]).unwrap();
        client.send(&["SCRIPT", "LOAD", &format!("return {number}")]).unwrap();
        client
    };
    let mut admin = nodes.connect("1");
    let mut loading = Vec::from_iter((0..200).map(load));
    assert_eq!(loading[0].reply().join(" "), "l0");
    admin.send(&["ACL", "DELUSER", "a"]).unwrap();
    let mut watcher = nodes.connect("1");
    until("the revocation", || watcher.ask("ACL USERS") == "default");
    let stats = watcher.ask("FUNCTION STATS");
    assert!(!stats.contains(":200"), "the revocation came last: {stats}");
    assert_eq!(admin.reply().join(" "), ":1");

    let mut other = nodes.connect("2");
    for (number, client) in loading.iter_mut().enumerate().skip(1) {
        assert_eq!(client.reply().join(" "), format!("l{number}"));
        assert_eq!(other.ask(&format!("FCALL f{number} 0")), ":1");
        assert_eq!(
            other.ask(&format!("EVALSHA {} 0", client.reply().join(" "))),
            format!(":{number}")
        );
    }
}

#[test]
fn a_cluster_whose_default_user_has_a_password_starts_a_node() {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    start(&mut nodes);
    assert_eq!(ask(&nodes, "1", "ACL SETUSER default >long-password"), "+OK");
    nodes.kill("3");
    nodes.run("start 3").unwrap();
    let denied = ask(&nodes, "3", "GET k");
    nodes.run("kill 3").unwrap();
    assert!(denied.starts_with("-NOAUTH"), "{denied}");
}

#[test]
#[ignore = "long tier"]
fn an_edit_of_the_users_file_does_not_undo_a_revocation_but_acl_load_does() {
    let mut nodes = with_users_file("user a on >pw\n");
    start(&mut nodes);
    assert_eq!(ask(&nodes, "1", "ACL DELUSER a"), ":1");
    let file = nodes.path("users.acl");
    fs::write(&file, "user a on >pw\nuser b on >pw\n").unwrap();
    until("the edit counts", || ask(&nodes, "2", "ACL USERS") == "b default");
    assert_eq!(ask(&nodes, "2", "ACL LOAD"), "+OK");
    assert_eq!(ask(&nodes, "3", "ACL USERS"), "a b default");
    assert_eq!(ask(&nodes, "3", "ACL DELUSER b"), ":1");
    assert_eq!(ask(&nodes, "1", "ACL SAVE"), "+OK");
    assert!(!fs::read_to_string(&file).unwrap().contains("user b"));
    fs::write(file, "usr c on\n").unwrap();
    nodes.until("status", |text| text.contains("the users file is invalid"));
}

#[test]
fn the_catalog_is_hidden_and_survives_restarts_and_restores() {
    let mut nodes = LocalNodes::new(&IDS, "quorum");
    start(&mut nodes);
    let mut first = nodes.connect("1");
    assert_eq!(first.ask("ACL SETUSER app on >pw ~app:* +@all"), "+OK");
    assert_eq!(first.ask("CONFIG SET slowlog-max-len 7"), "+OK");
    assert_eq!(first.try_ask(&["FUNCTION", "LOAD", LIBRARY]).unwrap(), "shop");
    let digest = first.try_ask(&["SCRIPT", "LOAD", "return 42"]).unwrap();
    let check = |nodes: &LocalNodes| {
        for id in IDS {
            let mut client = nodes.connect(id);
            assert_eq!(client.ask(&format!("EVALSHA {digest} 0")), ":42");
            assert_eq!(client.ask("CONFIG GET slowlog-max-len"), "slowlog-max-len 7");
            let listed = ["KEYS *", "DYNAMO LOCAL", "DBSIZE", "FLUSHALL"].map(|it| client.ask(it));
            assert_eq!(listed, ["", "", ":0", "+OK"]);
            assert_eq!(client.ask("AUTH app pw"), "+OK");
            assert!(client.ask("FCALL bump 1 other 2").starts_with("-NOPERM"));
            assert!(client.ask("DYNAMO CATALOG DUMP").starts_with("-NOPERM"));
            for line in ["MULTI", "FCALL bump 1 app:n 2", "DEL app:n"] {
                client.ask(line);
            }
            assert_eq!(client.ask("EXEC"), ":2 :1");
            until("no node has a key", || {
                IDS.iter().all(|id| ask(nodes, id, "DYNAMO LOCAL").is_empty())
            });
        }
    };
    check(&nodes);
    IDS.into_iter().for_each(|id| nodes.kill(id));
    start(&mut nodes);
    check(&nodes);

    assert!(nodes.run("backup all.rdb").unwrap().starts_with("0 keys"));
    let restore = format!("restore {}", nodes.path("all.rdb").display());
    let [mut online, mut offline] = [(); 2].map(|()| LocalNodes::new(&IDS, "quorum"));
    start(&mut online);
    online.run(&restore).unwrap();
    check(&online);
    offline.run(&format!("{restore} --offline")).unwrap();
    start(&mut offline);
    check(&offline);

    assert_eq!(ask(&nodes, "1", "ACL DELUSER app"), ":1");
    assert_eq!(ask(&nodes, "1", "SCRIPT FLUSH"), "+OK");
    assert_eq!(ask(&nodes, "2", &format!("SCRIPT EXISTS {digest}")), ":0");
    nodes.run(&restore).unwrap();
    assert_eq!(ask(&nodes, "2", "ACL USERS"), "default");
    assert_eq!(ask(&nodes, "1", "SET newer 1"), "+OK");
    nodes.run(&format!("{restore} --settings")).unwrap();
    assert_eq!(ask(&nodes, "1", "DEL newer"), ":1");
    check(&nodes);
}
