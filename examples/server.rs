//! A program with all subcommands of `dynamo`, whose nodes also run an entity type.
//!
//! ```console
//! $ cargo run --example server up
//! $ cargo run --example server call counter/page/home Add 1
//! ```

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, entity};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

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

fn main() -> ExitCode {
    simpledynamo::program().with::<Counter>().main()
}
