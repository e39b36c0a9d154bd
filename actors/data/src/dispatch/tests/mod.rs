//! Tests that span the command table.

mod extreme_arguments;
mod paged;
mod redis_results;
