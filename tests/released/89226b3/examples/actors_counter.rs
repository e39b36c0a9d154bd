//! An example of `docs/actors.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, Look, Ring, entity};
use std::process::ExitCode;

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
struct Add(u64);
#[derive(Serialize, Deserialize)]
struct Get;

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

impl Look<Get> for Counter {
    type Reply = u64;
    fn look(&self, _: Get, _: &Cx<Self>) -> u64 {
        self.0
    }
}

entity!(Counter as "counter": Add, Get);

async fn count_visit(ring: &Ring) -> Result<u64, Failed> {
    let home = ring.get::<Counter>("page/home");
    home.ask(Add(1)).await?;
    home.look(Get).await
}

fn main() -> ExitCode {
    simpledynamo::program().with::<Counter>().main()
}
