//! The `dynamo` binary: the subcommands, without entity types.

use std::process::ExitCode;

/// Messages are allocated on one thread and freed on another. With glibc's allocator that costs a
/// fifth of a node's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    simpledynamo::program().main()
}
