//! A page visit counter, in a program that embeds the cluster's nodes.
//!
//! ```console
//! $ cargo run --example counter       # all five nodes in one process
//! $ cargo run --example counter 5554  # or one process per node: also 5556, 5558, 5560, 5562
//! ```
//!
//! Each node counts visits in a loop. Kill a process with `kill -9`: the others continue, and no
//! visit is counted twice.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "an example prints its results")]

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, Ring, entity};
use std::{env, error::Error, time::Duration};
use tokio::time::sleep;

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

entity!(Counter as "counter": Add);

async fn count(id: u32, ring: Ring) {
    let home = ring.get::<Counter>("page/home");
    loop {
        match home.ask(Add(1)).await {
            Ok(visits) => println!("{id}: visit {visits}"),
            // Nothing was counted: the cluster is still starting, or too few nodes are up.
            Err(Failed::NotHandled(why)) => eprintln!("{id}: {why}"),
            Err(Failed::Unknown) => eprintln!("{id}: this visit may or may not have been counted"),
        }
        sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let named: Vec<u32> = env::args().skip(1).map(|id| id.parse()).collect::<Result<_, _>>()?;
    let ids = if named.is_empty() { vec![5554, 5556, 5558, 5560, 5562] } else { named };
    let mut counting = Vec::new();
    for id in ids {
        let ring = Ring::open("cluster.toml")?.with::<Counter>().join(id)?;
        counting.push(count(id, ring));
    }
    futures::future::join_all(counting).await;
    Ok(())
}
