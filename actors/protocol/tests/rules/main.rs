//! Protocol tests: each state machine by itself, the exhaustive models and the checker.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]
#![allow(clippy::print_stdout, reason = "figures, shown with --nocapture")]
#![allow(unreachable_pub, reason = "modules of a test")]

mod copy_on_write;
mod histories;
mod stores;

mod a_chain_waits_until_its_node_votes;
mod a_late_prepare_revives_nothing;
mod a_read_needs_no_coordinator;
mod a_replica_copies_only_what_is_chosen;
mod a_round_waits_for_those_it_needs;
mod acceptor_keeps_its_word;
mod catch_up_forgets_a_lost_store;
mod chain_model;
mod checker;
mod expired_values_are_gone_for_good;
mod model;
mod numbers_count_as_in_redis;
mod old_tombstones_go_when_all_hold_them;
mod router_tells_no_lies;
mod strings_change_as_in_redis;
mod the_router_asks_whom_it_trusts;
mod transactions_are_whole;
mod transactions_use_current_reads;
mod who_votes_copies_from_whom_it_can;
mod writes_on_their_way_are_not_listed;

/// The allocator of the nodes. These tests allocate so much that it saves a good part of their time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
