//! Messages per operation by cluster size: `ring_sizes NODES`.
//!
//! The production actors run on the simulated network, so fifty nodes fit on one host and the count
//! is exact. Background traffic (heartbeats, anti-entropy) is measured without clients and
//! subtracted.
//!
//! Prints one line of JSON per result, in the format of `load suite`.

use simpledynamo_actors::{
    harness::{Config, Failure, Mix, Sim},
    settings::Replication,
};
use std::{process::ExitCode, time::Duration};

/// The number of measured operations per client. The same number runs first as a warm-up, because
/// the first write of a key takes an extra round trip.
const OPERATIONS: u64 = 100;
/// Keys per client. Clients share no keys.
const KEYS: u64 = 5;
/// The simulated time without clients, during which background traffic is measured.
const REST: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    let Some(nodes) = std::env::args().nth(1).and_then(|text| text.parse().ok()) else {
        eprintln!("usage: ring_sizes NODES");
        return ExitCode::from(2);
    };
    for (system, replication) in
        [("ring-sync", Replication::Quorum), ("chain-sync", Replication::Chain)]
    {
        if let Err(failure) = measure(system, replication, nodes) {
            eprintln!("ring_sizes: {failure}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

fn measure(system: &str, replication: Replication, nodes: u32) -> Result<(), Failure> {
    let ids = (0..nodes).map(|at| 5554 + 2 * at).collect();
    let mut cluster = Config { nodes: ids, replication, ..Config::new(7) }.start();
    cluster.advance(REST)?;
    let before = cluster.traffic().sent;
    cluster.advance(REST)?;
    let idle = (cluster.traffic().sent - before) as f64 / REST.as_secs_f64();
    let mix = Mix::default().keys(KEYS).own_keys().reads_and_writes(0, 1);
    messages(&mut cluster, mix, nodes, idle)?;
    for (word, reads, writes) in [("write", 0, 1), ("read", 1, 0)] {
        let mix = Mix::default().keys(KEYS).own_keys().reads_and_writes(reads, writes);
        let messages = messages(&mut cluster, mix, nodes, idle)?;
        print_result(system, nodes, &format!("messages per {word}"), messages);
    }
    print_result(system, nodes, "messages per second and node when idle", idle / f64::from(nodes));
    Ok(())
}

/// Runs the clients, and returns the messages per operation minus the background traffic.
fn messages(cluster: &mut Sim, mix: Mix, nodes: u32, idle: f64) -> Result<f64, Failure> {
    let (sent, since) = (cluster.traffic().sent, cluster.elapsed());
    // One client per node, so that every node receives requests.
    let operations = OPERATIONS * u64::from(nodes);
    cluster.clients(nodes).run(mix).operations(operations)?;
    let passed = (cluster.elapsed() - since).as_secs_f64();
    let sent = (cluster.traffic().sent - sent) as f64;
    Ok((sent - idle * passed) / operations as f64)
}

fn print_result(system: &str, nodes: u32, name: &str, value: f64) {
    println!(
        "{{\"kind\":\"simulation\",\"system\":\"{system}\",\"keys\":{nodes},\"name\":\"{name}\",\"value\":{value}}}"
    );
}
