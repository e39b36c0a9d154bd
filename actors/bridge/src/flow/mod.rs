//! Flow records: distributed tracing of each request, message by message.
//!
//! Every message sent, received or dropped, and every decision, is a [`Record`] with an id and a
//! [cause](Record::cause). A message carries both ids to the other node, so the causes form one
//! graph across the cluster. A request's trace is the subgraph that starts at its `command` record.
//! `simpledynamo::flow` draws it.
//!
//! Records go from the `recorder` into the `ring_buffer`. Those to be kept also pass through the
//! `write_queue` to the writer thread in [`files`].
//!
//! **Causes.** A receipt is caused by its send, and a replica's answer by the query. A round is
//! caused by the message that started it, and causes the coordinator's messages. It serves many
//! requests: the round's record names the first, and a `join` record each of the others. An answer
//! to the router is caused by its quorum. Replicas are not sent request ids, so readers find those
//! by following the causes.
//!
//! By default a receipt is omitted if the next records name the message as their cause
//! ([`Recorder::receipt`]). Readers reconstruct it.
//!
//! Messages to entities also have [`Span`]s, which the [`SpanLog`] keeps in memory and passes to
//! the same writer.
//!
//! No decision of the node depends on flow records.
//!
//! Caveats. A killed node loses its unwritten batch. Under heavy load, records may be overwritten
//! before they are requested. A message that is dropped for lack of a connection is recorded as
//! dropped, but one that is lost with a connection appears as sent and never received.

mod biased_lock;
mod client_spans;
mod command_log;
pub mod delivery;
mod describe;
pub mod files;
mod intern;
mod json;
mod message_log;
mod packed;
mod record;
mod recorder;
mod remote_spans;
mod request_index;
mod ring_buffer;
mod span;
mod span_log;
mod trace;
mod write_queue;

pub use client_spans::CONTINUED;
pub use client_spans::ClientSpans;
pub use command_log::{BatchTrace, CommandLog, CommandTrace};
pub use delivery::Delivery;
pub use delivery::{Route, is_observed};
pub use describe::STANDALONE;
pub use intern::RecordRef;
pub use json::VERSION;
pub use message_log::LOG_TARGET;
pub use packed::Draft;
pub use record::{
    Actor, Cause, Endpoint, Event, KEY_BYTES, Record, RecordId, ShortKey, request_id,
};
pub use recorder::{Origin, Reader, Recorder, RecorderHandle};
pub use remote_spans::{OpenSpan, RemoteSpans};
pub use request_index::RequestIndex;
pub use ring_buffer::{Counts, Filter};
pub use span::{ActorKey, Span, SpanOutcome, span_id};
pub use span_log::{SpanLog, stored_key};
pub use trace::{Trace, WireCause};
