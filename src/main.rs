//! The `dynamo` binary: the subcommands, without entity types.

use mimalloc::MiMalloc;
use simpledynamo_actors::{
    common::{cgroup, memory::NodeBudget},
    platform::allocator::SplitAllocator,
};
use std::process::ExitCode;

/// Messages are allocated on one thread and freed on another. With glibc's allocator that costs a
/// fifth of a node's time.
#[global_allocator]
static ALLOCATOR: SplitAllocator<MiMalloc> = SplitAllocator::new(MiMalloc);

fn main() -> ExitCode {
    if NodeBudget::of(cgroup::memory()).is_reduced() {
        ALLOCATOR.leave_large_blocks_to_system();
    }
    simpledynamo::program().main()
}
