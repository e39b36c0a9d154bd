//! The ring grows and shrinks by `dynamo ring`, and the configuration file only gives seeds.

use crate::support::{LocalNodes, RespConnection, free_ports, run_in, until};
use serde_json::Value;
use std::fs;

pub(crate) const KEYS: usize = 300;

pub(crate) fn write_keys(nodes: &LocalNodes, id: &str, round: usize) {
    let mut client = nodes.client(id);
    (0..KEYS).for_each(|n| client.ok(&format!("SET key:{n} {round}-{n}")));
}

#[track_caller]
pub(crate) fn check_keys(nodes: &LocalNodes, id: &str, round: usize) {
    let mut client = nodes.client(id);
    for n in 0..KEYS {
        assert_eq!(client.ask(&format!("GET key:{n}")), format!("{round}-{n}"));
    }
}

pub(crate) fn started(ids: &[&'static str], head: &str) -> LocalNodes {
    LocalNodes::configure(ids, &format!("replication = \"quorum\"\n{head}")).started()
}

/// Starts a node that the file does not list, and returns its options.
pub(crate) fn join(nodes: &mut LocalNodes, id: &'static str) -> String {
    let options = format!("--join {}", nodes.new_addresses(id));
    nodes.start_with(id, &options);
    nodes.client(id);
    options
}

pub(crate) fn status(nodes: &LocalNodes) -> Value {
    serde_json::from_str(&nodes.run("ring status --json").unwrap()).unwrap()
}

/// The ids in the JSON array that a subcommand prints.
fn ids(nodes: &Value) -> Vec<u64> {
    let mut ids =
        Vec::from_iter(nodes.as_array().unwrap().iter().filter_map(|it| it["id"].as_u64()));
    ids.sort();
    ids
}

#[track_caller]
pub(crate) fn change(nodes: &LocalNodes, line: &str) {
    let output = nodes.run(&format!("ring {line} --yes --wait")).unwrap();
    assert!(output.ends_with(": done\n"), "{output}");
}

#[track_caller]
pub(crate) fn refused(nodes: &LocalNodes, line: &str, reason: &str) {
    let error = nodes.run(line).unwrap_err();
    assert!(error.contains(reason), "{line}: {error}");
}

#[test]
#[ignore = "long tier"]
fn one_node_grows_to_three_and_is_replaced_with_the_original_file() {
    let mut nodes = started(&["1"], "replicas = 1");
    write_keys(&nodes, "1", 0);
    let options = join(&mut nodes, "2");
    join(&mut nodes, "3");
    refused(&nodes, "ring replicas 3 --yes", "first add a node");
    change(&nodes, "add 2 3");
    change(&nodes, "replicas 3");
    nodes.kill("1");
    check_keys(&nodes, "2", 0);
    write_keys(&nodes, "3", 1);

    // The file's only node is dead, so the data directory names the others.
    join(&mut nodes, "4");
    change(&nodes, "replace 1 4");
    nodes.kill("3");
    check_keys(&nodes, "4", 1);
    nodes.start("1");
    assert_eq!(nodes.exit_code("1"), Some(0));

    ["2", "4"].iter().for_each(|id| nodes.kill(id));
    nodes.start_with("2", &options);
    ["3", "4"].iter().for_each(|id| nodes.start(id));
    let polled = nodes.run("status --json --wait 120s").unwrap();
    assert_eq!(ids(&serde_json::from_str(&polled).unwrap()), [2, 3, 4]);
    assert_eq!(nodes.run("get key:7").unwrap(), "1-7\n");

    // An emptied node must not found a cluster of its own.
    nodes.wipe("3");
    nodes.run("ring export all.toml").unwrap();
    nodes.start_with("3", "--config all.toml --data-dir elsewhere");
    nodes.run("status --wait 120s --config all.toml --data-dir none").unwrap();
    nodes.kill("2");
    check_keys(&nodes, "3", 1);
}

#[test]
#[ignore = "long tier"]
fn an_emptied_founder_does_not_serve_a_ring_of_its_own() {
    let mut nodes = started(&["1"], "replicas = 1");
    write_keys(&nodes, "1", 0);
    join(&mut nodes, "2");
    join(&mut nodes, "3");
    change(&nodes, "add 2 3");
    change(&nodes, "replicas 3");
    nodes.kill("1");
    // The node must not find the map in a neighboring directory.
    nodes.start_with("1", "--data-dir elsewhere");
    assert_eq!(nodes.exit_code("1"), Some(1));
    check_keys(&nodes, "2", 0);
}

#[test]
#[ignore = "long tier"]
fn a_removed_node_waits_for_its_clients_and_an_absent_one_finds_out() {
    let mut nodes = started(&["1", "2", "3", "4", "5"], "");
    write_keys(&nodes, "1", 0);
    // This node misses every map, and has no neighboring directory to read one from.
    nodes.kill("5");
    let [data, apart] = ["data", "apart"].map(|dir| nodes.path(dir));
    fs::create_dir(&apart).unwrap();
    fs::rename(data.join("5"), apart.join("5")).unwrap();
    let last_client = nodes.client("1");
    nodes.run("ring remove 1 5 --yes").unwrap();
    nodes.until("ring status", |it| it.contains("client connections (1)") && !it.contains("\n5 "));
    refused(&nodes, "ring remove 2 --yes", "first add a node");
    drop(last_client);
    assert_eq!(nodes.exit_code("1"), Some(0));
    assert_eq!(ids(&status(&nodes)["nodes"]), [2, 3, 4]);
    check_keys(&nodes, "2", 0);

    // A restart drops the links that the nodes keep to a removed node for a moment.
    ["2", "3", "4"].iter().for_each(|id| nodes.kill(id));
    ["2", "3", "4"].iter().for_each(|id| nodes.start(id));
    nodes.start_with("5", "--data-dir apart");
    assert_eq!(nodes.exit_code("5"), Some(0));
    refused(&nodes, "start 5 --join", "never reused");
    // The node has kept its rows, which could be the only copy.
    assert!(!nodes.run("backup five.rdb --from apart/5").unwrap().starts_with("0 keys"));
    refused(&nodes, "backup two.rdb --from data/2", "removed node");
}

#[test]
#[ignore = "long tier"]
fn refused_requests_change_nothing() {
    let mut nodes = started(&["1", "2", "3"], "");
    let addresses = nodes.new_addresses("4");
    let taken = format!("127.0.0.1:{}", nodes.client_port("1"));
    let (client_option, others) = addresses.split_once(" --peer").unwrap();
    let (_, unused) = client_option.split_once(' ').unwrap();
    for (line, reason) in [
        ("start 4".to_owned(), "there is no node 4"),
        ("start 4 --join".to_owned(), "--client, --peer and --http"),
        (format!("start 4 --join {unused} {addresses}"), "client address of a running node"),
        (format!("start 4 --join --client {taken} --peer{others}"), "client address of node 1"),
        (format!("start 4 --join {addresses} --zone a/b"), "a zone's name"),
        (format!("start 2 --join {addresses} --data-dir other"), "choose another id"),
        ("ring add 4 --yes".to_owned(), "--join"),
        ("ring add 1 --yes".to_owned(), "already a member"),
        ("ring remove 1 --yes".to_owned(), "first add a node"),
        ("ring replicas 2 --yes".to_owned(), "1, 3 or 5"),
        ("ring abort --yes".to_owned(), "no change is running"),
        ("ring replicas 1".to_owned(), "--yes"),
    ] {
        refused(&nodes, &line, reason);
    }
    assert!(nodes.run("ring replicas 1 --dry-run").unwrap().contains("100.0 -> 33."));

    let mut client = nodes.client("1");
    client.ok("ACL SETUSER watcher on >pw +@all -@admin");
    client.ok("ACL SETUSER reader on >pw -@all +dynamo|ring");
    client.ok("ACL SETUSER stranger on >pw +@all -dynamo|ring");
    for (user, may_read) in [("watcher", true), ("reader", true), ("stranger", false)] {
        client.ok(&format!("AUTH {user} pw"));
        assert_eq!(client.ask("DYNAMO RING STATUS").starts_with("-NOPERM"), !may_read, "{user}");
        assert!(client.ask("DYNAMO RING REPLICAS 1").starts_with("-NOPERM"), "{user}");
    }

    // The file lists a new node too early.
    nodes.add_table("4");
    refused(&nodes, "start 4", "must start with --join");
    nodes.kill("3");
    refused(&nodes, "node 3", "add node 4");
    assert_eq!(status(&nodes)["epoch"], 0);
    assert!(["data/4", "other"].iter().all(|dir| !nodes.path(dir).exists()));

    // After the first change, the edited file is valid also for the node that has missed it.
    nodes.start_with("4", "--join");
    nodes.client("4");
    nodes.start("3");
    nodes.client("3");
}

#[test]
#[ignore = "long tier"]
fn scripts_databases_and_large_collections_move_without_keyspace_events() {
    const LIST_BYTES: usize = 1 << 20;
    let mut nodes = started(&["1", "2", "3"], "");
    let mut writer = nodes.client("1");
    let load = |n| writer.ask(&format!("SCRIPT LOAD return({n})"));
    let digests = Vec::from_iter((0..20).map(load));
    writer.ok("SELECT 1");
    (0..KEYS).for_each(|n| writer.ok(&format!("SET key:{n} v EX 3600")));
    writer.fill("RPUSH list", LIST_BYTES / 128, |n| format!("{n:0128}"));
    writer.ok("CONFIG SET notify-keyspace-events EA");
    drop(writer);
    let mut subscriber = nodes.client("2");
    subscriber.ok("PSUBSCRIBE __keyevent@*");

    join(&mut nodes, "4");
    change(&nodes, "add 4");
    change(&nodes, "remove 1");
    assert!(nodes.metric("4", "dynamo_ring_copied_bytes_total") > LIST_BYTES);
    nodes.kill("3");

    let mut reader = nodes.client("4");
    for (n, digest) in digests.iter().enumerate() {
        assert_eq!(reader.ask(&format!("EVALSHA {digest} 0")), format!(":{n}"));
    }
    assert_eq!(reader.ask("DBSIZE"), ":0");
    reader.ok("SELECT 1");
    assert_eq!(reader.ask("DBSIZE"), format!(":{}", KEYS + 1));
    assert_eq!(reader.lines("LRANGE list 0 -1").len(), LIST_BYTES / 128);
    nodes.client("2").ok("SET first v");
    assert_eq!(subscriber.receive().unwrap().pop().unwrap(), b"first");
}

#[test]
#[ignore = "long tier"]
fn a_new_address_enters_the_map_and_outlives_a_restart_of_the_peers() {
    const FOUNDERS: [&str; 3] = ["1", "2", "3"];
    let mut nodes = started(&FOUNDERS, "");
    join(&mut nodes, "4");
    change(&nodes, "add 4");
    let identity = nodes.read("data/4/identity.toml");
    let store = identity.lines().find_map(|line| line.strip_prefix("store = ")).unwrap();
    let mut operator = nodes.client("1");
    let mut is_refused = |store: &str| {
        let request = format!("DYNAMO RING JOIN 4 {store} 127.0.0.1:1 127.0.0.1:2 127.0.0.1:3");
        operator.ask(&format!("{request} DRYRUN")).contains("belongs to the node at")
    };
    until("a running node keeps its address", || is_refused(store.trim_matches('"')));
    nodes.kill("4");
    assert!(is_refused("1234"), "another store took the address");
    let options = join(&mut nodes, "4");
    let addresses = Vec::from_iter(options.split(' ').filter(|word| word.contains(':')));
    nodes.until("ring export", |file| addresses.iter().all(|it| file.contains(it)));

    // No file has the new addresses, and the node itself is no longer given them.
    ["1", "2", "3", "4"].iter().for_each(|id| nodes.kill(id));
    ["1", "2", "3", "4"].iter().for_each(|id| nodes.start(id));
    nodes.until("status", |text| text.contains("healthy: ") && text.contains("4 of 4 nodes"));
    nodes.client("4");
}

#[test]
#[ignore = "long tier"]
fn a_moved_node_does_not_join_a_new_cluster_with_the_same_file() {
    const FOUNDERS: [&str; 3] = ["1", "2", "3"];
    let mut nodes = started(&FOUNDERS, "");
    join(&mut nodes, "4");
    ["1", "2", "3", "4"].iter().for_each(|id| nodes.kill(id));
    FOUNDERS.iter().for_each(|id| nodes.start_with(id, "--data-dir successor"));
    let mut operator = nodes.client("1");
    let mut connections = || {
        let stats = operator.ask("INFO stats");
        let count = stats.lines().find_map(|it| it.strip_prefix("total_connections_received:"));
        count.unwrap().parse::<u64>().unwrap()
    };
    let (before, addresses) = (connections(), nodes.new_addresses("4"));
    nodes.start_with("4", &format!("--join {addresses}"));
    until("the moved node has asked for the map several times", || connections() > before + 4);
    let status: Value = serde_json::from_str(&operator.ask("DYNAMO RING STATUS")).unwrap();
    assert_eq!(status["epoch"], 0);
}

#[test]
#[ignore = "long tier"]
fn a_removal_is_awaited_although_the_change_is_paused() {
    let mut nodes = started(&["1", "2", "3", "4"], "");
    write_keys(&nodes, "1", 0);
    for line in ["rate 64KiB", "weight 4 0", "pause --wait", "rate 1GiB"] {
        nodes.run(&format!("ring {line} --yes")).unwrap();
    }
    nodes.spawn("removal", &mut nodes.command("ring remove 4 --yes --wait"));
    nodes.await_log("removal", "run `ring resume`");
    nodes.run("ring resume --yes").unwrap();
    assert_eq!(nodes.exit_code("removal"), Some(0));
    assert_eq!(ids(&status(&nodes)["nodes"]), [1, 2, 3]);
}

#[test]
#[ignore = "long tier"]
fn a_starting_node_does_not_prevent_the_removal_of_the_node_that_it_waits_for() {
    let mut nodes = started(&["1", "2", "3"], "");
    write_keys(&nodes, "1", 0);
    join(&mut nodes, "4");
    nodes.kill("4");
    nodes.wipe("3");
    nodes.start("3");
    until("the node refuses the request", || {
        nodes.connect("3").ask("DYNAMO RING REMOVE 4 DRYRUN").contains("3 is starting")
    });
    // The order of the nodes' answers varies.
    for _ in 0..20 {
        nodes.run("ring remove 4 --dry-run").unwrap();
    }
    change(&nodes, "remove 4 --now");
    check_keys(&nodes, "3", 0);
}

#[test]
#[ignore = "long tier"]
fn a_paused_change_takes_weights_and_zones_and_resumes() {
    let nodes = started(&["1", "2", "3", "4"], "");
    write_keys(&nodes, "1", 0);
    for line in ["rate 64KiB", "weight 4 0", "pause", "zone 1 a", "zone 2 b", "zone 3 c"] {
        nodes.run(&format!("ring {line} --yes")).unwrap();
    }
    nodes.until("ring status", |text| text.contains("run `ring resume`"));
    nodes.run("ring rate 1GiB --yes").unwrap();
    change(&nodes, "resume");
    let status = status(&nodes);
    let node = |id| status["nodes"].as_array().unwrap().iter().find(|it| it["id"] == id).unwrap();
    assert_eq!((&node(4)["weight"], &node(4)["stores"][0]), (&0.into(), &0.0.into()));
    assert_eq!(node(2)["zone"], "b");
    check_keys(&nodes, "4", 0);
}

#[test]
fn a_node_joins_an_encrypted_ring_with_a_new_certificate() {
    let issuer = tempfile::tempdir().unwrap();
    assert_eq!(run_in(issuer.path(), &["init", "--tls", "--nodes", "127.0.0.1"]).0, 0);
    let sign = || run_in(issuer.path(), &["ring", "certificate", "db-2"]);
    assert_eq!(sign().0, 0);
    assert!(sign().1.contains("cannot create tls-db-2"), "a key was overwritten");
    let tls = |folder: &str| {
        let dir = issuer.path().join(folder).display().to_string();
        format!(
            "tls = {{ certificate = \"{dir}/node.pem\", key = \"{dir}/node.key\", \
             authority = \"{dir}/authority.pem\", client_certificates = true }}"
        )
    };
    let mut nodes = started(&["1"], &format!("replicas = 1\n{}", tls("tls")));
    nodes.run("set key value").unwrap();
    let [file, newcomer] = ["cluster.toml", "newcomer.toml"].map(|it| nodes.path(it));
    let text = fs::read_to_string(file).unwrap().replace(&tls("tls"), &tls("tls-db-2"));
    fs::write(newcomer, text).unwrap();
    let addresses = nodes.new_addresses("2");
    nodes.start_with("2", &format!("--join {addresses} --config newcomer.toml --data-dir data"));
    nodes.until("status", |text| text.contains("2 of 2 nodes voting"));
    change(&nodes, "replace 1 2");
    assert_eq!(nodes.run("get key").unwrap(), "value\n");
}

#[test]
#[ignore = "long tier"]
fn chains_add_replace_and_remove_nodes_but_keep_their_replicas() {
    let mut nodes = LocalNodes::new(&["1", "2", "3"], "chain").started();
    write_keys(&nodes, "1", 0);
    join(&mut nodes, "4");
    change(&nodes, "add 4");
    assert!(nodes.metric("4", "dynamo_ring_copied_bytes_total") > 0);
    refused(&nodes, "ring replicas 1 --yes", "chains keep their number of replicas");
    check_keys(&nodes, "4", 0);
    write_keys(&nodes, "4", 1);
    join(&mut nodes, "5");
    change(&nodes, "replace 2 5");
    change(&nodes, "remove 3 --now");
    assert_eq!(ids(&status(&nodes)["nodes"]), [1, 4, 5]);
    check_keys(&nodes, "5", 1);
}

/// Checks that the cluster port names each key's coordinator as the primary of its slot.
fn check_primaries(port: u16, nodes: usize) {
    let mut client = RespConnection::to(port);
    until("all nodes are primaries", || {
        client.ask("CLUSTER INFO").contains(&format!("cluster_size:{nodes}"))
    });
    let listed = client.ask("CLUSTER NODES");
    let primary = |slot: usize| {
        let has_slot = |run: &str| {
            let (first, last) = run.split_once('-').unwrap_or((run, run));
            (first.parse().unwrap()..=last.parse().unwrap()).contains(&slot)
        };
        let line = listed.lines().find(|line| line.split(' ').skip(8).any(has_slot)).unwrap();
        line.split(' ').next().unwrap().trim_start_matches('0').to_owned()
    };
    for n in 0..KEYS {
        let slot = client.ask(&format!("CLUSTER KEYSLOT key:{n}"))[1..].parse().unwrap();
        let replicas = client.lines(&format!("DYNAMO WHERE key:{n}"));
        assert_eq!(replicas[0].trim_start_matches(':'), primary(slot), "key:{n}");
        assert_eq!(client.lines(&format!("DYNAMO WHERE other{{key:{n}}}")), replicas);
    }
}

#[test]
#[ignore = "long tier"]
fn with_slots_cluster_clients_find_the_coordinator_and_keys_survive_a_restore() {
    const IDS: [&str; 3] = ["1", "2", "3"];
    let nodes = LocalNodes::new(&IDS, "quorum");
    let [port, ..] = IDS.map(|id| nodes.add_cluster_port(id));
    let with_sha1 = nodes.edit(|text| format!("placement = \"slots\"\n{text}"));
    fs::write(nodes.path("sha1.toml"), &with_sha1).unwrap();
    let mut nodes = nodes.started();
    write_keys(&nodes, "1", 0);
    check_primaries(port, 3);
    nodes.run("backup all.rdb --config sha1.toml").unwrap();
    let first_node = with_sha1.split_inclusive("[[node]]").take(2).collect::<String>();
    let partial = format!("replicas = 1\n{}", first_node.trim_end_matches("[[node]]"));
    fs::write(nodes.path("partial.toml"), partial).unwrap();
    refused(&nodes, "backup no.rdb --config partial.toml --data-dir none", "lacks nodes");

    let addresses = nodes.new_addresses("4");
    let options = format!("--join {addresses} --cluster 127.0.0.1:{}", free_ports(1)[0]);
    refused(&nodes, &format!("node 4 {options} --config sha1.toml"), "placement = \"slots\"");
    nodes.start_with("4", &options);
    nodes.client("4");
    change(&nodes, "add 4");
    check_primaries(port, 4);

    ["1", "2", "3", "4"].iter().for_each(|id| nodes.kill(id));
    refused(&nodes, "node 1 --config sha1.toml", "placement: slots -> sha1");
    fs::remove_dir_all(nodes.path("data")).unwrap();
    nodes.run("restore all.rdb --offline").unwrap();
    refused(&nodes, "node 1 --config sha1.toml", "placement: slots -> sha1");
    IDS.iter().for_each(|id| nodes.start(id));
    check_keys(&nodes, "2", 0);
}

#[test]
#[ignore = "long tier"]
fn plan_and_rate_count_pages() {
    const MIB: u64 = 1 << 20;
    let mut nodes = started(&["1"], "replicas = 1");
    write_keys(&nodes, "1", 0);
    let mut rng = simpledynamo_actors::harness::Rng::new(1, 1);
    let mut writer = nodes.client("1");
    for field in 0..192 {
        let value = Vec::from_iter((0..4_096).flat_map(|_| rng.any().to_le_bytes()));
        assert_eq!(writer.call(&[b"HSET", b"large", &[field], &value]), [b":1"]);
    }
    // The sizes must survive a restart.
    nodes.run("stop 1").unwrap();
    nodes.start("1");
    nodes.client("1");
    join(&mut nodes, "2");
    let plan: Value =
        serde_json::from_str(&nodes.run("ring add 2 --dry-run --json").unwrap()).unwrap();
    let bytes = plan["progress"]["bytes_left"].as_u64().unwrap();
    change(&nodes, "rate 512KiB");
    let began = std::time::Instant::now();
    change(&nodes, "add 2");
    assert_eq!(nodes.client("1").ask("DYNAMO WHERE large"), ":2");
    assert!((6 * MIB..9 * MIB).contains(&bytes), "{bytes}");
    assert!(began.elapsed().as_secs() >= 8, "the pages have exceeded the rate");
}
