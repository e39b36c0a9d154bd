//! Request tracing: builds the trace and diagram of one request from the flow records of all nodes.
//!
//! | module | contents |
//! |---|---|
//! | [`gather`] | collects records from files and running nodes |
//! | [`mod@line`] | parses a record |
//! | [`trace_index`] | indexes records, and builds summaries and traces |
//! | `infer` | restores records that other records imply |
//! | [`critical_path`] | finds the longest wait of a request |
//! | [`mod@diagram`] | lays a trace out as columns and rows |
//! | [`stories`] | indexes spans, and groups them by cause |
//! | [`entities`], [`lanes`] | lay the spans of messages to entities out in the same way |
//! | [`text`], [`html`], [`export`], [`otlp`] | render it for terminals, browsers and other tools |
//!
//! `simpledynamo_actors::flow` describes how records are produced and which are kept.

#[cfg(test)]
mod admission_tests;
#[cfg(test)]
mod command_tests;
pub mod critical_path;
pub mod diagram;
pub mod entities;
pub mod export;
pub mod gather;
pub mod html;
mod infer;
pub mod lanes;
pub mod line;
pub mod otlp;
pub mod stories;
#[cfg(test)]
mod tests;
pub mod text;
pub mod trace_index;
pub mod wrap;

pub use diagram::{Diagram, diagram};
pub use line::{FlowLine, display_key};
pub use trace_index::{RequestSummary, RequestTrace, TraceIndex};
