//! SimpleDynamo's nodes for `bench/large/messages`, and the load generator for both systems.

mod entities;
pub(crate) mod generator;
mod http;
pub(crate) mod node;
mod workload;
