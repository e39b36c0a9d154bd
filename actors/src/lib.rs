//! The cluster runtime of SimpleDynamo: one node is one actor system.
//!
//! ```text
//!                     clients                          peers
//!                        │ Execute                       │ framed TCP (bridge)
//!                        ▼                               ▼
//!   detector ◄──────── router ◄───────────────────── Inbound
//!      │  TimedOut,      │  ▲                              │
//!      │  Heard          │  │ FromNode                     │ take
//!      ▼       FromNode  ▼  │                              ▼
//!   membership      coordinator (a key) ── take ───────► replica ── Work ──► writer thread
//!      │                     └─ bridge ─► peers            │ ▲                  │
//!      │ StartPass                                         │ └──── Committed ───┘
//!      ▼                                                   │
//!   sync, scan ◄────────────────── FromNode ───────────────┘
//! ```
//!
//! | actor | duty |
//! |---|---|
//! | [`router`] | the only door: names operations, picks coordinators, tries the next on silence |
//! | [`coordinator`] | one a key in use: drives the key's rounds, in order |
//! | [`replica`] | what this node stores, with a writer thread that commits in groups |
//! | [`detector`] | who is believed dead, from answers and time-outs only |
//! | [`membership`] | the ring as configured, standings, and whether this node may vote |
//! | [`sync`] | anti-entropy: copies what this node missed |
//! | [`scan`] | keys of the whole ring |
//! | [`bridge`] | the same messages to and from other nodes |
//!
//! Actors of a user's own are in `entity`. `letters` delivers what they send, and has their timers handled.
//!
//! [`flow`] takes down what they do, for people who ask.
//!
//! With the feature `harness` there is also `harness`: whole nodes on simulated time and network,
//! with faults injected between them.
//!
//! The actors decide nothing: `simpledynamo_protocol` does. Everything between nodes is
//! [`simpledynamo_protocol::message::Message`]; inside a node each message is a struct with its
//! reader and its meaning, in [`messages`].
//!
//! The modules are layers: an actor imports those that it starts or steers, and speaks to those above it through
//! recipients of single messages. `tests/tidy.rs` fails where two import each other.

#[doc(hidden)]
pub mod bridge;
#[cfg(feature = "broken-rules")]
#[doc(hidden)]
pub mod broken;
#[doc(hidden)]
pub mod common;
#[doc(hidden)]
pub mod coordinator;
#[doc(hidden)]
pub mod detector;
pub mod entity;
#[doc(hidden)]
pub mod flow;
#[cfg(feature = "harness")]
pub mod harness;
#[doc(hidden)]
pub mod membership;
pub mod messages;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod replica;
#[doc(hidden)]
pub mod router;
pub mod settings;
#[doc(hidden)]
pub mod storage;
#[doc(hidden)]
pub mod transaction;
