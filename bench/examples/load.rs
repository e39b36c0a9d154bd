//! The load generator's executable, which `bench/run` builds and calls.
//!
//! It is an example rather than a binary, because `cargo install --git` requires that only one
//! package in the repository has binaries.

use std::process::ExitCode;

fn main() -> ExitCode {
    simpledynamo_bench::main()
}
