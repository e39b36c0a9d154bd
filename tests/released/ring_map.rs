//! The rings of commit 468a27a: one that was killed while its ranges moved to a sixth node, and one of
//! slots that has never changed. Each has the keys `key:N` with the value `N`.

use super::{Client, Cluster, WAIT_TIMEOUT};
use std::{
    thread,
    time::{Duration, Instant},
};

const KEYS: usize = 500;

fn check_keys(cluster: &Cluster) {
    let mut client = Client::connect(*cluster.clients.last().unwrap()).unwrap();
    for n in 0..KEYS {
        assert_eq!(client.ask(&format!("GET key:{n}")), [n.to_string()]);
    }
    assert_eq!(client.ask("KEYS *").len(), KEYS);
}

#[test]
fn a_change_of_468a27a_goes_on() {
    let cluster = Cluster::start("468a27a/moving.tar.gz");
    check_keys(&cluster);
    let (mut client, end) =
        (Client::connect(cluster.clients[0]).unwrap(), Instant::now() + 3 * WAIT_TIMEOUT);
    while !client.ask("DYNAMO RING STATUS")[0].contains("\"change\":null") {
        assert!(Instant::now() < end, "{:?}", client.ask("DYNAMO RING STATUS"));
        thread::sleep(Duration::from_millis(100));
    }
    cluster.run("status --wait 120s");
    cluster.run("kill 5554");
    check_keys(&cluster);
}

#[test]
fn slots_of_468a27a_keep_their_keys() {
    check_keys(&Cluster::start("468a27a/slots.tar.gz"));
}
