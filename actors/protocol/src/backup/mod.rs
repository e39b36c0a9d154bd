//! Consistent snapshots of the cluster, for backups.
//!
//! The nodes hold their commits at one moment, and each takes a snapshot of its store. Together the
//! snapshots are a *cut*: the disks that a power failure at that moment would have left. A backup
//! reads from them what the cluster would have recovered. See `docs/protocol/backups.md`.
//!
//! | module | subject |
//! |---|---|
//! | `cut` | the initiator, which proves by message order that the holds overlapped |
//! | `table` | a node's snapshots, and when it releases them |
//! | `request` | a backup's requests to a node |
//! | `sources` | the snapshots from which a range may be read |
//! | `reader` | reading keys and pages from a cut |
//! | `intents` | the outcome of the transactions that a cut has interrupted |

mod cut;
mod intents;
mod reader;
mod request;
mod sources;
mod table;

pub use cut::{CutInitiator, HOLD_MAX};
pub use intents::is_in_doubt;
pub use reader::{CutError, CutGap, CutPart, CutReader, SnapshotNodes};
pub use request::{
    ChainView, Cut, RING_MAPS, ReplicaRole, RowDetail, SnapshotRead, SnapshotReply,
    SnapshotRequest, SnapshotRow,
};
pub use table::{HOLD_INTERVAL, ReleaseCause, SNAPSHOT_LEASE, SNAPSHOTS_MAX, SnapshotTable};

#[cfg(test)]
mod tests;
