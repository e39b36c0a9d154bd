//! One test per validation rule, including the text of its error.

use super::*;

const SHIPPED: &str = include_str!("../../cluster.toml");

/// A configuration of three nodes, preceded by `head`.
fn three_nodes(head: &str) -> String {
    let mut text = format!("{head}\n");
    for (id, n) in [(1, 1), (2, 2), (3, 3)] {
        text.push_str(&format!(
            "[[node]]\nid = {id}\nclient = \"127.0.0.1:110{n}\"\npeer = \"127.0.0.1:120{n}\"\n\
             http = \"127.0.0.1:130{n}\"\n"
        ));
    }
    text
}

fn parse(text: &str) -> Result<Cluster, ConfigError> {
    Cluster::parse(Path::new("cluster.toml"), text, &Environment::default())
}

/// Parses an invalid configuration, and returns the first line of the error.
fn finding(text: &str) -> String {
    parse(text).unwrap_err().to_string().lines().next().unwrap().to_owned()
}

/// Returns the first error line for a three-node configuration that starts with `head`.
fn head(head: &str) -> String {
    finding(&three_nodes(head))
}

/// Returns the first error line for a three-node configuration with `from` replaced by `to`.
fn node(from: &str, to: &str) -> String {
    let text = three_nodes("");
    assert!(text.contains(from), "{from} is not in the file");
    finding(&text.replacen(from, to, 1))
}

fn address(port: u16) -> Address {
    Address::read(&format!("127.0.0.1:{port}")).unwrap()
}

/// Users copy this list from the reference to extend it.
fn documented_patient_keys() -> Vec<String> {
    let reference = include_str!("../../docs/configuration.md");
    let (_, row) = reference.split_once("| `patient_keys` | `").unwrap();
    serde_json::from_str(row.split_once('`').unwrap().0).unwrap()
}

#[test]
fn shipped_file_is_the_defaults() {
    let shipped = parse(SHIPPED).unwrap();
    let nodes: Vec<_> = [5554, 5556, 5558, 5560, 5562]
        .into_iter()
        .zip((0..).step_by(4))
        .map(|(id, step)| Node {
            id: NodeId(id),
            client: address(11108 + step),
            peer: address(12108 + step),
            http: address(13108 + step),
            cluster: None,
            sentinel: Some(address(15108 + step)),
            tls: None,
        })
        .collect();
    let expected = Cluster {
        memory: NodeBudget::default(),
        file: "cluster.toml".into(),
        sentinels: nodes.iter().map(|node| (node.id, node.sentinel.unwrap())).collect(),
        name: "mymaster".to_owned(),
        tables: nodes.iter().map(Node::described).collect(),
        nodes,
        login: None,
        cookies: Default::default(),
        map: None,
        announced: Vec::new(),
        own: None,
        replication: Replication::Quorum,
        reads: ReadMode::Router,
        placement: Placement::Sha1,
        groups: Default::default(),
        replicas: 3,
        read_quorum: 2,
        write_quorum: 2,
        request_timeout: Duration::from_millis(100),
        hedge_after: Duration::from_millis(10),
        deadline: Duration::from_secs(2),
        patient_libraries: vec!["redis-py".to_owned(), "valkey-py".to_owned()],
        patient_keys: documented_patient_keys(),
        hello_as_redis: true,
        tombstone_grace: Duration::from_secs(3600),
        stop_timeout: Duration::from_secs(20),
        durability: Durability::Sync,
        sync_method: SyncMethod::Direct,
        workers: 0,
        limits: Limits::default(),
        level: LevelFilter::Info,
        flow: Flow::default(),
        secrets: Vec::new(),
        password: None,
        old_passwords: Vec::new(),
        users_file: None,
        tls: None,
    };
    assert_eq!(shipped, expected);
    let nodes_only = &SHIPPED[SHIPPED.find("\n[[node]]").unwrap()..];
    assert_eq!(parse(nodes_only).unwrap(), expected);
}

/// `init` of release 0.6.0 wrote only the libraries. With all keys patient, a repeated `SADD` would
/// report a new member as known.
#[test]
fn each_setting_of_patience_has_its_own_default() {
    let with = |line: &str| parse(&three_nodes(line)).unwrap();
    let shipped = parse(SHIPPED).unwrap();
    let libraries = with("patient_libraries = [\"redis-py\"]");
    assert_eq!(libraries.patient_keys, shipped.patient_keys);
    assert!(!libraries.patient_keys.contains(&"*".to_owned()));
    assert_eq!(with("patient_keys = [\"a\"]").patient_libraries, shipped.patient_libraries);
    let off = with("patient_libraries = []\nhello_as_redis = false");
    assert!(off.patient_libraries.is_empty() && !off.hello_as_redis);
}

#[test]
fn a_patient_library_needs_a_name_that_a_client_can_send() {
    for name in ["", "*", " redis-py", "redis-py,valkey-py"] {
        let error = parse(&three_nodes(&format!("patient_libraries = [{name:?}]"))).unwrap_err();
        assert!(error.to_string().contains("is not the name of a library"), "{error}");
    }
}

#[test]
fn announced_addresses_are_only_for_clients() {
    let plain = parse(&three_nodes("")).unwrap();
    let cluster = parse(&(three_nodes("") + "announce_client = \"db:7\"")).unwrap();
    let told = Vec::from_iter(cluster.announced_nodes().iter().map(|it| it.client.to_string()));
    assert_eq!(told, ["127.0.0.1:1101", "127.0.0.1:1102", "db:7"]);
    assert_eq!(cluster.nodes, plain.nodes);
    assert_eq!(cluster.ring().map(), plain.ring().map(), "older nodes read the same map");
}

#[test]
fn announced_addresses_are_validated() {
    let text = three_nodes("").replacen("id = 1", "id = 1\nannounce_client = \"db:7\"", 1);
    for (line, error) in [
        ("announce_client = \"db\"", "is not an address"),
        ("announce_client = \"[::]:7\"", "no client can connect to [::]:7"),
        ("announce_client = \"db:7\"", "node 1 already announces db:7"),
        ("announce_cluster = \"db:8\"", "node 3 has no cluster address"),
    ] {
        let found = finding(&format!("{text}{line}"));
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn only_defaults_follow_the_memory_limit() {
    let mebibytes = |text: &str, mib: u64| {
        let memory = Some(MemoryLimit { limit: mib << 20, free: 0 });
        let environment = Environment { memory, ..Environment::default() };
        let limits = Cluster::parse(Path::new(""), text, &environment).unwrap().limits;
        [limits.cache_bytes, limits.peer_bytes, limits.client_output_bytes].map(|it| it >> 20)
    };
    let shipped = [32, 256, 1_024, 1 << 30].map(|mib| mebibytes(SHIPPED, mib));
    assert_eq!(shipped, [[2, 4, 2], [16, 4, 8], [64, 16, 32], [64, 16, 32]]);
    let explicit = "[limits]\ncache_bytes = \"64MiB\"\npeer_bytes = \"9MiB\"";
    assert_eq!(mebibytes(&three_nodes(explicit), 256), [64, 9, 8]);
}

#[test]
fn edited_queue_limits_are_reported_unless_they_follow_the_memory_limit() {
    for (mib, is_reported) in [(256, false), (1_024, true)] {
        let memory = Some(MemoryLimit { limit: mib << 20, free: 0 });
        let environment = Environment { memory, ..Environment::default() };
        let cluster = Cluster::parse(Path::new(""), SHIPPED, &environment).unwrap();
        assert_eq!(cluster.start_settings().contains_key("peer_bytes"), is_reported, "{mib} MiB");
    }
}

#[test]
fn name_is_a_sentinel_master_name() {
    let named = |name: &str| parse(&format!("name = \"{name}\"\n{SHIPPED}"));
    assert_eq!(named("shop-1.eu_west").unwrap().name, "shop-1.eu_west");
    for wrong in ["", "two words", &"a".repeat(254)] {
        assert!(named(wrong).unwrap_err().to_string().contains("write 1 to 253 letters"));
    }
}

#[test]
fn cluster_address_is_checked_like_the_others() {
    let with = |address: &str| parse(&format!("{SHIPPED}cluster = \"{address}\"\n"));
    assert_eq!(with("127.0.0.1:14124").unwrap().nodes[4].cluster, Some(address(14124)));
    for (wrong, error) in [
        ("127.0.0.1:13124", "for both http and cluster"),
        ("127.0.0.1:11108", "already the client address of node 5554"),
        ("10.0.0.1:14124", "neither secret nor password"),
        ("14124", "is not an address"),
    ] {
        assert!(with(wrong).unwrap_err().to_string().contains(error), "{wrong}");
    }
}

#[test]
fn sentinel_address_is_checked_and_stays_out_of_the_ring_map() {
    let with = |address: &str| parse(&SHIPPED.replace("127.0.0.1:15124", address));
    for (wrong, error) in [
        ("127.0.0.1:13124", "for both http and sentinel"),
        ("127.0.0.1:15108", "already the sentinel address of node 5554"),
        ("10.0.0.1:15124", "neither secret nor password"),
        ("15124", "is not an address"),
    ] {
        assert!(with(wrong).unwrap_err().to_string().contains(error), "{wrong}");
    }
    let ring = parse(SHIPPED).unwrap().ring();
    let moved = with("127.0.0.1:1").unwrap();
    assert_eq!(moved.ring().map(), ring.map());
    let own = moved.with_map(ring).with_own(NodeId(5562), &NodeFields::default()).unwrap();
    assert_eq!(own.nodes[4].sentinel, Some(address(1)));
}

#[test]
fn zones_and_weights_are_checked_and_reach_the_ring() {
    assert!(node("id = 2", "id = 2\nzone = \"a b\"").contains(":9:8: a zone's name"));
    assert!(node("id = 2", "id = 2\nweight = 10001").contains("choose 0 to 10000"));
    let plain = parse(&three_nodes("")).unwrap();
    let placed = three_nodes("").replace("id = 2", "id = 2\nzone = \"b\"\nweight = 50");
    let placed = parse(&placed).unwrap();
    let nodes = placed.settings(NodeId(1), Path::new("")).unwrap().nodes;
    assert_eq!((nodes[1].zone.as_str(), nodes[1].weight), ("b", 50));
    assert_eq!(placed.cluster_id(), plain.cluster_id());
}

#[test]
fn a_map_gives_the_nodes_and_a_table_overrides_their_addresses() {
    let other = three_nodes("secret = \"s\"\npassword = \"p\"").replace("id = 3", "id = 4");
    let other = other.replace("127.0.0.1:1103", "0.0.0.0:1103").replace(":1102", ":2102");
    let cluster = parse(&three_nodes("")).unwrap().with_map(parse(&other).unwrap().ring());
    let clients: Vec<_> = cluster.nodes.iter().map(|node| (node.id.0, node.client)).collect();
    assert_eq!(clients, [(1, address(1101)), (2, address(1102)), (4, address(1103))]);
    assert_eq!(cluster.not_joined(), [NodeId(3)]);
    // Node 4 itself would listen on the wildcard, which needs a secret and a password.
    let own = cluster.with_own(NodeId(4), &NodeFields::default());
    assert!(own.unwrap_err().to_string().contains("0.0.0.0:1103"));
}

#[test]
fn settings_are_one_nodes_view() {
    let cluster = parse(SHIPPED).unwrap();
    let settings = cluster.settings(NodeId(5558), Path::new("data")).unwrap();
    assert_eq!(settings.me, NodeId(5558));
    assert_eq!(settings.listen, address(12116).listen_address());
    assert_eq!(settings.data_dir, Path::new("data/5558"));
    let peers: Vec<_> = settings.peers.iter().map(|peer| (peer.id.0, peer.address.port)).collect();
    assert_eq!(peers, [(5554, 12108), (5556, 12112), (5560, 12120), (5562, 12124)]);
    let order: Vec<_> = settings.ring.nodes().map(|id| id.0).collect();
    assert_eq!(order, [5562, 5556, 5554, 5558, 5560]);
    assert_eq!(settings.ring.replicas(), 3);
    assert_eq!(
        cluster.settings(NodeId(7), Path::new("data")).unwrap_err().to_string(),
        "cluster.toml: there is no node 7; the node ids are 5554, 5556, 5558, 5560, 5562"
    );
}

#[test]
fn identity_is_ids_strategy_and_quorums_and_not_addresses() {
    let id = |text: &str| parse(text).unwrap().cluster_id();
    let base = three_nodes("");
    assert_eq!(id(&base), Position::of(b"quorum, 3 replicas, read 2, write 2 1 2 3").prefix());
    assert_eq!(id(&base), id(&base.replace("127.0.0.1:1", "127.0.0.2:1")));
    assert_eq!(id(&base), id(&three_nodes("deadline = \"3s\"")));
    assert_ne!(id(&base), id(&base.replace("id = 3", "id = 4")));
    assert_ne!(id(&base), id(&three_nodes("write_quorum = 3")));
    assert_ne!(id(&base), id(&three_nodes("replicas = 1")));
}

#[test]
fn syntax_errors_have_a_location_and_advice() {
    let see = ": see the comments in the file that `dynamo init` writes";
    let text = head("replicas = \n");
    assert!(text.starts_with("cluster.toml:1:12: ") && text.ends_with(see), "{text}");
    let text = finding("limits = 5");
    assert_eq!(text, format!("cluster.toml:1:10: integer `5` does not belong here{see}"));
    let text = head("deadlin = \"2s\"");
    assert!(
        text.starts_with("cluster.toml:1:1: unknown field `deadlin`, expected one of"),
        "{text}"
    );
    assert!(text.ends_with(": correct its spelling or remove it"), "{text}");
    let text = head("[limits]\nvalue_byte = \"1MiB\"");
    assert!(text.starts_with("cluster.toml:2:1: unknown field `value_byte`"), "{text}");
    let text = head("[limits]\ngroups = []");
    assert!(text.ends_with(": move it above the first table"), "{text}");
    let text = head("replicas = 3\nreplicas = 3");
    assert!(text.starts_with("cluster.toml:2:1: duplicate key"), "{text}");
    assert!(text.ends_with(": keep one of the two"), "{text}");
}

#[test]
fn units_are_explained() {
    assert_eq!(
        head("deadline = \"2 parsecs\""),
        "cluster.toml:1:12: \"2 parsecs\" is not a duration: write a number with its unit, such as \
         \"100ms\", \"2s\", \"1m\" or \"1h\""
    );
    assert_eq!(
        head("deadline = 2"),
        "cluster.toml:1:12: \"2\" is not a duration: write a number with its unit, such as \"100ms\", \
         \"2s\", \"1m\" or \"1h\""
    );
    assert_eq!(
        head("[limits]\nvalue_bytes = \"1TB\""),
        "cluster.toml:2:15: \"1TB\" is not a size: write a number with its unit, such as \"512B\", \
         \"64KiB\", \"1MiB\" or \"1GiB\""
    );
}

#[test]
fn lenient_forms_are_accepted() {
    let raw = "replication = \"Quorum\"\nreplicas = \"3\"\nrequest_timeout = \"0.1s\"\ndeadline = \"2000MS\"\n\
                 durability = \"OS\"\n[limits]\nvalue_bytes = \"512kb\"\nkey_bytes = 1024\nrequests = \"10\"\n\
                 [logging]\nlevel = \"INFO\"\nflow = \"Off\"";
    let plain = "request_timeout = \"100ms\"\ndurability = \"os\"\n[limits]\nvalue_bytes = \"512KiB\"\n\
                 key_bytes = \"1KiB\"\nrequests = 10\n[logging]\nflow = \"off\"";
    let nodes =
        |text: String| text.replace("id = 2", "id = \"2\"").replace("127.0.0.1", "localhost");
    let read = parse(&nodes(three_nodes(raw))).unwrap();
    assert_eq!(read, parse(&three_nodes(plain)).unwrap());
}

#[test]
fn invalid_forms_get_an_example() {
    for (text, expected) in [
        ("replicas = \"many\"", "12: \"many\" is not a count: write a whole number, such as 3"),
        ("replicas = 3.5", "12: 3.5 is not a count: write a whole number, such as 3"),
        ("replication = 3", "15: 3 is not a word: write one in quotes, such as \"info\""),
        (
            "password = 1234",
            "12: this is not text: write it in quotes, or several as [\"…\", \"…\"]",
        ),
        (
            "deadline = true",
            "12: \"true\" is not a duration: write a number with its unit, such as \"100ms\", \
                             \"2s\", \"1m\" or \"1h\"",
        ),
    ] {
        assert_eq!(head(text), format!("cluster.toml:1:{expected}"));
    }
    assert_eq!(
        node("id = 1", "id = \"one\""),
        "cluster.toml:3:6: \"one\" is not an id: write a whole number, such as 5554"
    );
}

#[test]
fn unreachable_addresses_are_reported() {
    let secrets = "secret = \"s\"\npassword = \"p\"";
    assert_eq!(parse(&three_nodes("")).unwrap().unreachable(), Vec::<String>::new());
    let listening = parse(&open("0.0.0.0:1202", secrets)).unwrap().unreachable();
    assert_eq!(listening.len(), 1);
    assert!(
        listening[0].starts_with("no other node can connect to node 2 at 0.0.0.0:1202"),
        "{listening:?}"
    );
    let mixed = parse(&open("10.0.0.2:1202", secrets)).unwrap().unreachable();
    assert_eq!(mixed.len(), 2);
    assert!(
        mixed[0].starts_with("node 1 is reachable at 127.0.0.1:1201 only from its own host"),
        "{mixed:?}"
    );
    for group in ["255.255.255.255:1202", "224.0.0.1:1202"] {
        let text = finding(&open(group, secrets));
        assert!(text.ends_with("write the address of one host"), "{text}");
    }
}

#[test]
fn choices_are_named() {
    assert_eq!(
        head("replication = \"raft\""),
        "cluster.toml:1:15: replication \"raft\" is unknown: write \"quorum\" or \"chain\""
    );
    let chain = parse(&three_nodes("replication = \"chain\"")).unwrap();
    assert_eq!(chain.replication, Replication::Chain);
    assert_eq!(chain.strategy(), "chain, 3 replicas");
    assert_eq!(
        head("durability = \"never\""),
        "cluster.toml:1:14: durability \"never\" is unknown: write \"sync\" or \"os\""
    );
    assert_eq!(
        head("[logging]\nlevel = \"loud\""),
        "cluster.toml:2:9: level \"loud\" is unknown: write \"off\", \"error\", \"warn\", \
         \"info\", \"debug\" or \"trace\""
    );
    assert_eq!(parse(&three_nodes("durability = \"os\"")).unwrap().durability, Durability::Os);
    assert_eq!(
        head("sync_method = \"fsync\""),
        "cluster.toml:1:15: sync_method \"fsync\" is unknown: write \"direct\" or \"fdatasync\""
    );
    assert_eq!(
        head("workers = 65"),
        "cluster.toml:1:11: workers is a number of threads, at most 64: write at most the host's \
         number of processors, or 0 for none"
    );
    assert_eq!(parse(&three_nodes("workers = 64")).unwrap().workers, 64);
}

#[test]
fn quorums_must_overlap() {
    assert_eq!(
        head("replicas = 2"),
        "cluster.toml:1:12: replicas = 2 is not possible: write 1, 3 or 5"
    );
    assert_eq!(
        head("replicas = 5"),
        "cluster.toml:1:12: 5 replicas need at least as many nodes, and the file has 3: add \
         [[node]] tables or lower replicas"
    );
    let why = "does not work with 3 replicas, because any two quorums must have a node in common \
               (read_quorum + write_quorum > replicas, write_quorum * 2 > replicas, read_quorum * \
               2 > replicas): write 2 to 3";
    for quorum in ["read_quorum", "write_quorum"] {
        for wrong in ["1", "4"] {
            let text = head(&format!("{quorum} = {wrong}"));
            let column = quorum.len() + 4;
            assert_eq!(text, format!("cluster.toml:1:{column}: {quorum} = {wrong} {why}"));
        }
    }
    let one = parse(&three_nodes("replicas = 1")).unwrap();
    assert_eq!((one.read_quorum, one.write_quorum), (1, 1));
}

#[test]
fn timeouts_are_limited_and_ordered() {
    assert_eq!(
        head("request_timeout = \"0ms\""),
        "cluster.toml:1:19: request_timeout = \"0ms\" is out of range: write 1ms to 1m"
    );
    assert_eq!(
        head("deadline = \"61s\""),
        "cluster.toml:1:12: deadline = \"61s\" is out of range: write 1ms to 1m"
    );
    assert_eq!(
        head("hedge_after = \"0ms\""),
        "cluster.toml:1:15: hedge_after = \"0ms\" is out of range: write 1ms to 1m"
    );
    assert_eq!(
        head("request_timeout = \"2s\""),
        "cluster.toml:1:19: request_timeout = \"2s\" leaves no time for another attempt within \
         deadline = \"2s\": make it less than the deadline"
    );
    assert_eq!(
        head("tombstone_grace = \"79s\""),
        "cluster.toml:1:19: tombstone_grace = \"79s\" could remove a tombstone while an older \
         request is still in flight: write at least \"80s\" (ten deadlines and a minute)"
    );
    parse(&three_nodes("tombstone_grace = \"80s\"")).unwrap();
    assert!(head("stop_timeout = \"2h\"").contains("is too long: write at most \"1h\""));
}

#[test]
fn limits_fit_together() {
    assert_eq!(
        head("[limits]\nkey_bytes = \"65KiB\""),
        "cluster.toml:2:13: key_bytes = \"65KiB\" is out of range: write \"1B\" to \"64KiB\""
    );
    assert_eq!(
        head("[limits]\nframe_bytes = \"1MiB\""),
        "cluster.toml:2:15: frame_bytes = \"1MiB\" cannot carry a record with the largest value \
         and key: write at least \"2MiB\" (value_bytes up to 1MiB + key_bytes + 896KiB of results + 64KiB \
         for the rest), or lower value_bytes"
    );
    assert_eq!(
        head("[limits]\npeer_bytes = \"3MiB\""),
        "cluster.toml:2:14: peer_bytes = \"3MiB\" must hold two frames: write at least \"4MiB\""
    );
    assert_eq!(
        head("[limits]\nclient_output_bytes = \"1MiB\""),
        "cluster.toml:2:23: client_output_bytes = \"1MiB\" must hold the values of two records: \
         write at least \"2MiB\""
    );
    for count in ["requests", "clients", "coordinators"] {
        let text = head(&format!("[limits]\n{count} = 0"));
        let column = count.len() + 4;
        let what = "must be at least 1";
        assert_eq!(text, format!("cluster.toml:2:{column}: {count} {what}"));
    }
    let more = "[limits]\nvalue_bytes = \"2MiB\"\nframe_bytes = \"3MiB\"\nrequests = 7";
    let limits = parse(&three_nodes(more)).unwrap().limits;
    assert_eq!((limits.value_bytes, limits.frame_bytes, limits.requests), (2 << 20, 3 << 20, 7));
    assert_eq!(limits.inline_bytes(), 2 << 20);
    let unset = parse(&three_nodes("")).unwrap().limits;
    assert_eq!((unset.value_bytes, unset.inline_bytes()), (64 << 20, 1 << 20));
}

#[test]
fn nodes_are_complete_and_distinct() {
    assert_eq!(
        finding(""),
        "cluster.toml: there is no [[node]] table: add one for each node, with id, client, peer \
         and http"
    );
    assert_eq!(
        node("id = 2", "id = 1"),
        "cluster.toml:8:6: node 1 is defined twice: give one of the two another id"
    );
    for wrong in ["0", "-1", "4294967295", "4294967296"] {
        assert_eq!(
            node("id = 1", &format!("id = {wrong}")),
            format!(
                "cluster.toml:3:6: id = {wrong} is out of range: write a whole number from 1 to \
                 4294967294"
            )
        );
    }
    assert_eq!(
        node("id = 1\n", ""),
        "cluster.toml:2:1: this node has no id: add a line such as id = 5554"
    );
    assert_eq!(
        node("peer = \"127.0.0.1:1202\"\n", ""),
        "cluster.toml:7:1: node 2 has no peer address: add a line such as peer = \
         \"127.0.0.1:12108\""
    );
}

#[test]
fn addresses_have_a_host_and_a_port_and_are_distinct() {
    assert_eq!(
        node("127.0.0.1:1101", "10.0.0.256:1101"),
        "cluster.toml:4:10: \"10.0.0.256:1101\" is not an address: write IP:port or name:port, such as \
         \"127.0.0.1:11108\", \"[::1]:11108\" or \"node-1:11108\""
    );
    assert_eq!(
        node("127.0.0.1:1201", "127.0.0.1:0"),
        "cluster.toml:5:8: port 0 cannot be connected to: write a fixed port, such as 12108"
    );
    assert_eq!(
        node("127.0.0.1:1302", "127.0.0.1:1201"),
        "cluster.toml:11:8: 127.0.0.1:1201 is already the peer address of node 1: give the http \
         address of node 2 another port"
    );
    assert_eq!(
        node("127.0.0.1:1301", "127.0.0.1:1101"),
        "cluster.toml:6:8: node 1 has port 1101 for both client and http: give one of them another \
         port"
    );
    parse(&three_nodes("").replace("127.0.0.1:1102", "[::1]:1102")).unwrap();
}

/// A configuration in which node 2 has `address` as its peer address.
fn open(address: &str, head: &str) -> String {
    three_nodes(head).replacen("127.0.0.1:1202", address, 1)
}

#[test]
fn public_addresses_require_secret_and_password() {
    let refusal = |missing: &str, address: &str, line: u32| {
        format!(
            "cluster.toml:{line}:8: the peer address {address} of node 2 can be reached from \
             other hosts, and {missing}: use an address of 127.0.0.0/8 or [::1], or set both \
             secret and password, here or as DYNAMO_SECRET and DYNAMO_PASSWORD"
        )
    };
    for address in ["0.0.0.0:1202", "10.0.0.2:1202", "[::]:1202", "192.168.1.9:1202"] {
        let expected = refusal("neither secret nor password is set", address, 10);
        assert_eq!(finding(&open(address, "")), expected);
    }
    let one = |head: &str| finding(&open("10.0.0.2:1202", head));
    assert_eq!(one("secret = \"x\""), refusal("no password is set", "10.0.0.2:1202", 10));
    assert_eq!(one("password = \"x\""), refusal("no secret is set", "10.0.0.2:1202", 10));
    for address in ["127.8.9.1:1202", "[::1]:1202", "[::ffff:127.0.0.1]:1202"] {
        parse(&open(address, "")).unwrap();
    }
    let both = open("10.0.0.2:1202", "secret = \"s\"\npassword = \"p\"");
    let settings = parse(&both).unwrap().settings(NodeId(1), Path::new("data")).unwrap();
    assert_eq!(settings.secrets, [Secret::from("s")]);
}

#[test]
fn nodes_may_have_names_and_several_secrets() {
    let head = "secret = [\"new\", \"old\"]\npassword = \"p\"";
    let cluster = parse(&open("Node-2.example:1202", head)).unwrap();
    assert_eq!(cluster.unreachable().len(), 2, "the others are at 127.0.0.1");
    let one = cluster.settings(NodeId(1), Path::new("data")).unwrap();
    assert_eq!(one.secrets, ["new", "old"].map(Secret::from));
    assert_eq!(one.peers[0].address.to_string(), "node-2.example:1202");
    let two = cluster.settings(NodeId(2), Path::new("data")).unwrap();
    assert_eq!(two.listen.to_string(), "0.0.0.0:1202");
    assert!(finding(&open("node-2:1202", "")).contains("neither secret nor password is set"));
}

#[test]
fn two_passwords_allow_rotation() {
    let cluster = parse(&three_nodes("password = [\"old\", \"new\"]")).unwrap();
    assert_eq!(cluster.password, Some(Secret::from("old")));
    assert_eq!(cluster.passwords(), ["old", "new"].map(Secret::from));
    let users = cluster.users().unwrap();
    assert!(users.log_in(b"default", b"new").is_some() && users.log_in(b"default", b"x").is_none());
    for none in ["[]", "[\"a\", \"\"]"] {
        let text = head(&format!("password = {none}"));
        assert!(
            text.ends_with("password is empty: write a long random text or remove it"),
            "{text}"
        );
    }
    let text = head(&format!("password = {:?}", ["a"; 9]));
    assert!(text.ends_with("more than 8 passwords: keep those that clients still use"), "{text}");
}

#[test]
fn environment_overrides_the_file() {
    let secret = |text: &str| Some(Secret(text.to_owned()));
    let environment = Environment { secret: secret("es"), password: secret("ep"), memory: None };
    let load = |text: &str, environment: &Environment| {
        Cluster::parse(Path::new("cluster.toml"), text, environment)
    };
    let cluster = load(&open("10.0.0.2:1202", "secret = \"fs\""), &environment).unwrap();
    assert_eq!(
        (cluster.secrets.first(), &cluster.password),
        (secret("es").as_ref(), &secret("ep"))
    );
    let printed = format!("{cluster:?}");
    assert!(printed.contains("secrets: [(hidden)]"), "{printed}");
    let broken = Environment { secret: None, password: secret("a\nb"), memory: None };
    assert_eq!(
        load(&three_nodes(""), &broken).unwrap_err().to_string(),
        "cluster.toml: DYNAMO_PASSWORD in the environment has control characters: use printable \
         ones only"
    );
}

#[test]
fn secrets_are_usable() {
    assert_eq!(
        head("password = \"\""),
        "cluster.toml:1:12: password is empty: write a long random text or remove it"
    );
    assert_eq!(
        head("secret = \"a\\nb\""),
        "cluster.toml:1:10: secret has control characters: use printable ones only"
    );
    let long = "x".repeat(1025);
    assert_eq!(
        head(&format!("secret = \"{long}\"")),
        "cluster.toml:1:10: secret is longer than 1024 characters: shorten it"
    );
    for none in ["[]", "[\"a\", \"\"]"] {
        let text = head(&format!("secret = {none}"));
        assert_eq!(
            text,
            "cluster.toml:1:10: secret is empty: write a long random text or remove it"
        );
    }
    let text = head("secret = [\"a\", 1]");
    assert!(text.ends_with("write it in quotes, or several as [\"…\", \"…\"]"), "{text}");
    let text = head(&format!("secret = {:?}", ["a"; 9]));
    assert!(
        text.ends_with("there are more than 8 secrets: keep those that nodes still use"),
        "{text}"
    );
}

#[test]
fn peer_with_a_wildcard_address_is_rejected() {
    let text = open("0.0.0.0:1202", "secret = \"s\"\npassword = \"p\"");
    let cluster = parse(&text).unwrap();
    cluster.settings(NodeId(2), Path::new("data")).unwrap();
    assert_eq!(
        cluster.settings(NodeId(1), Path::new("data")).unwrap_err().to_string(),
        "cluster.toml: node 1 cannot connect to node 2 at 0.0.0.0:1202: give that node's real \
         address in this node's file"
    );
}

#[test]
fn only_a_missing_file_gets_advice_about_its_path() {
    // Permissions do not stop root, but no user can read a directory as a file.
    let dir = tempfile::tempdir().unwrap();
    let text = Cluster::load(dir.path(), &Environment::default()).unwrap_err().to_string();
    assert!(text.contains("cannot be read (") && !text.contains("--config"), "{text}");
}

#[test]
fn file_that_cannot_be_read_is_named() {
    let error = Cluster::load(Path::new("no/such.toml"), &Environment::default()).unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("no/such.toml: cannot be read (No such file"), "{text}");
    assert!(text.ends_with("or give its path with --config FILE"), "{text}");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("c.toml");
    let load = || Cluster::load(&path, &Environment::default()).unwrap_err().to_string();
    std::fs::write(&path, b"a = \"\xff\"").unwrap();
    assert_eq!(load(), format!("{}: the file is not text: save it as UTF-8", path.display()));
    std::fs::write(&path, "#".repeat(1024 * 1024 + 1)).unwrap();
    assert!(load().contains("is longer than 1048576 bytes"), "{}", load());
}

#[test]
fn coordinator_reads_need_quorums_and_keep_the_cluster_identity() {
    let cluster = parse(&three_nodes("reads = \"coordinator\"")).unwrap();
    let settings = cluster.settings(cluster.nodes[0].id, "".as_ref()).unwrap();
    assert_eq!(settings.reads, ReadMode::Coordinator);
    assert_eq!(cluster.cluster_id(), parse(&three_nodes("")).unwrap().cluster_id());
    for (text, expected) in [
        ("reads = \"any\"", "1:9: reads \"any\" is unknown"),
        ("reads = \"coordinator\"\nreplication = \"chain\"", "needs quorums"),
    ] {
        let error = parse(&three_nodes(text)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_sentinel_port_moves_with_the_client_port() {
    let cluster = parse(&(three_nodes("") + "sentinel = \"127.0.0.1:1503\"\n")).unwrap();
    let fields = NodeFields { client: Some("127.0.0.9:1103".into()), ..NodeFields::default() };
    let moved = cluster.with_own(NodeId(3), &fields).unwrap();
    assert_eq!(moved.node(NodeId(3)).unwrap().sentinel, Address::read("127.0.0.9:1503"));
}
