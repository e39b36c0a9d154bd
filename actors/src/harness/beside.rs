//! User-defined actors in the nodes of a simulated cluster.
//!
//! They share their node's fate: they start with each incarnation, stop during a pause and end in a
//! crash. Their messages and timers are deterministic, and a panic in one of them fails the run. In
//! production, call the same function with the handle that [`crate::node::start`] returns.
//!
//! The simulated network carries only the bridge's frames. An actor reaches other nodes through its
//! [`NodeHandle`], not through sockets.

use crate::{common::clock::Clock, messages::NodeHandle, settings::Settings};
use std::{fmt, sync::Arc};

type Start = dyn Fn(NodeHandle, Clock, &Settings) + Send + Sync;

/// Starts user-defined actors in each node. See [`super::Config::beside`].
#[derive(Clone)]
pub struct Beside(Arc<Start>);

impl Beside {
    pub(super) fn new(
        start: impl Fn(NodeHandle, Clock, &Settings) + Send + Sync + 'static,
    ) -> Beside {
        Beside(Arc::new(start))
    }

    pub(super) fn start(&self, node: NodeHandle, clock: Clock, settings: &Settings) {
        (self.0)(node, clock, settings);
    }
}

impl fmt::Debug for Beside {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Beside")
    }
}
