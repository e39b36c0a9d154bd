//! The interface of a node for custom actix actors, which [`Config::beside`] starts in the simulator.
//! In production, they start after [`start`].
//!
//! [`Config::beside`]: crate::harness::Config::beside

#[doc(inline)]
pub use simpledynamo_actors::{
    bridge::net::Tcp,
    flow::delivery::observe,
    node::{StartError, Stopper, start},
    settings,
};

/// The handle of a running node, and the message with which an actor sends it a command.
pub mod messages {
    #[doc(inline)]
    pub use simpledynamo_actors::messages::{Completed, Execute, NodeHandle};
    #[doc(inline)]
    pub use simpledynamo_protocol::routing::Verdict;
}
