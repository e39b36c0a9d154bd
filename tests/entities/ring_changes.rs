//! A program's node joins a running cluster, and a client follows the ring map.

use super::{Add, Counter, IDS, ask_until_handled, configure, free_ports, joining, runtime};
use std::{fs, process::Command};

#[test]
fn an_embedded_node_replaces_the_only_node_that_a_client_knows() {
    let dir = configure();
    let nodes = IDS.map(|id| joining(dir.path()).join(id).unwrap());
    let count =
        |ring, id| runtime().block_on(ask_until_handled::<Counter, _>(ring, "a", id, || Add(1)));
    assert_eq!(count(&nodes[0], "first"), 1);

    let file = dir.path().join("cluster.toml");
    let original = fs::read_to_string(&file).unwrap();
    let first_table = original.split("[[node]]").nth(1).unwrap();
    let seed = dir.path().join("seed.toml");
    fs::write(&seed, format!("replicas = 1\n[[node]]{first_table}")).unwrap();
    let client = simpledynamo::Ring::open(seed).unwrap().visit().unwrap();
    assert_eq!(count(&client, "second"), 2);

    let addresses = ["client", "peer", "http"].into_iter().zip(free_ports(3));
    let fields = addresses.map(|(name, port)| format!("{name} = \"127.0.0.1:{port}\"\n"));
    fs::write(&file, format!("{original}[[node]]\nid = 99\n{}", String::from_iter(fields)))
        .unwrap();
    assert!(joining(dir.path()).join(99).err().unwrap().to_string().contains("--join"));
    let new = joining(dir.path()).new_node().join(99).unwrap();
    assert_eq!(count(&new, "third"), 3);

    // The old node is removed only after the client has closed its idle connection.
    let replaced = Command::new(env!("CARGO_BIN_EXE_dynamo"))
        .args(["ring", "replace", &IDS[0].to_string(), "99", "--yes", "--wait"])
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert!(replaced.status.success(), "{replaced:?}");
    assert_eq!(count(&client, "fourth"), 4);
}
