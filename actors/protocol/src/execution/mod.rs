//! Execution: the way from a client's data commands to their keys.
//!
//! A [`Pipeline`](pipeline::Pipeline) decides which commands of a connection may start, and
//! [`plan()`] chooses their [`Route`]. The executor of the runtime runs that route.

mod command;
pub mod key_batch;
mod ordered_reads;
pub mod pipeline;
mod plan;
#[cfg(test)]
mod tests;

pub use command::{Body, DataCommand, ParseOptions};
pub use ordered_reads::read_in_order;
pub use plan::{Conditions, Route, plan};
