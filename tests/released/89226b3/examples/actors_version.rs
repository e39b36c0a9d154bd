//! An example of `docs/actors.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, entity};

#[derive(Default, Serialize, Deserialize)]
struct Counter { count: u64, largest: u64 }
#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 { self.count += n; self.count }
}

fn older(version: u64, state: &[u8]) -> Option<Counter> {
    let count: u64 = entity::decode(state).ok().filter(|_| version == 1)?;
    Some(Counter { count, largest: 0 })
}

entity!(Counter as "counter", version 2, from older: Add);
