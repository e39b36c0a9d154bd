//! The `dynamo` binary. Logging starts in `dynamo node`, after the configured level is known.

use std::process::ExitCode;

/// Messages are allocated on one thread and freed on another. With glibc's allocator that costs a
/// fifth of a node's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    simpledynamo::cli::main()
}
