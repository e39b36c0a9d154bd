//! Message endpoints: the actors of a node, and the ids under which they make RPCs.

use crate::names;

names! {
    /// A component of a node that sends or receives messages.
    Actor {
        /// A client connection, or the node itself when it issues a command.
        Client = "client",
        /// The request router.
        Router = "router",
        /// A key's coordinator.
        Coordinator = "coordinator",
        /// The replica store.
        Replica = "replica",
        /// The failure detector.
        Detector = "detector",
        /// Anti-entropy.
        Sync = "sync",
        /// Key scans.
        Scan = "scan",
        /// The membership table.
        Membership = "membership",
        /// The recorder of trace events.
        Flow = "flow",
        /// The lease manager, which orders contending transactions.
        Leases = "leases",
        /// The page service, which exchanges the pages of large collections.
        Pages = "pages",
        /// The snapshot service, which takes the snapshots that a backup reads.
        Snapshots = "snapshots",
        /// The ring service, which spreads the ring map and drives its changes.
        Ring = "ring",
        /// The mover, which copies the ranges that a node receives.
        Mover = "mover",
    }
}

/// Caller ids. An [RPC id](super::RpcId) contains one, to route the response to the calling actor.
pub mod callers {
    use super::Actor;

    /// The caller id of the failure detector.
    pub const DETECTOR: u64 = 1;
    /// The caller id of anti-entropy.
    pub const CATCH_UP: u64 = 2;
    /// The caller id of the sweep, the background task that removes old tombstones.
    pub const SWEEP: u64 = 3;
    /// The caller id of key scans.
    pub const SCAN: u64 = 4;
    /// The caller id of chain replication.
    pub const CHAIN: u64 = 5;
    /// The caller id of quorum reads, shared by all routers of a node. A response finds its router
    /// by the key, and its operation by the RPC's sequence number.
    pub const ROUTER: u64 = 6;
    /// The caller id of requests for a peer's status.
    pub const PEER_STATUS: u64 = 7;
    /// The caller id of requests for leases.
    pub const LEASES: u64 = 8;
    /// The caller id of requests for pages.
    pub const PAGES: u64 = 9;
    /// The caller id of requests for ring reports.
    pub const RING: u64 = 10;
    /// The caller id of the transfers of moving ranges.
    pub const MOVER: u64 = 11;
    /// The caller id of calls to remote actors.
    pub const REMOTE: u64 = 12;
    /// The caller id of forwarded deliveries.
    pub const OUTBOX: u64 = 13;
    /// The caller id of delegated commands.
    pub const DELEGATION: u64 = 14;
    /// The caller id of a node's first coordinator. Further coordinators take the following ids.
    pub const FIRST_COORDINATOR: u64 = 16;

    /// The actor that uses a caller id.
    #[must_use]
    #[inline]
    pub fn actor(caller: u64) -> Actor {
        match caller {
            DETECTOR => Actor::Detector,
            CATCH_UP | SWEEP => Actor::Sync,
            SCAN => Actor::Scan,
            CHAIN => Actor::Replica,
            ROUTER => Actor::Router,
            PEER_STATUS => Actor::Membership,
            LEASES => Actor::Leases,
            PAGES => Actor::Pages,
            RING => Actor::Ring,
            MOVER => Actor::Mover,
            REMOTE | OUTBOX | DELEGATION => Actor::Client,
            _ => Actor::Coordinator,
        }
    }
}
