//! What ends a node from inside: a disk that fails, a store that is damaged, a directory that is an older copy. Nothing
//! is acknowledged after it.

use crate::storage::{Identity, StoreError};
use simpledynamo_protocol::{node::incarnation::Past, ring::NodeId};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

/// Why a node ended itself.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub(crate) why: String,
    /// Whether a new start mends it.
    pub(crate) again: bool,
}

/// Ends the node; cheap to clone, for any thread.
#[derive(Clone)]
pub struct Fatal {
    tell: Arc<watch::Sender<Option<End>>>,
    identity: Arc<Mutex<Identity>>,
}

impl Fatal {
    pub(crate) fn new(identity: Arc<Mutex<Identity>>) -> (Fatal, watch::Receiver<Option<End>>) {
        let (tell, told) = watch::channel(None);
        (Fatal { tell: Arc::new(tell), identity }, told)
    }

    /// The store failed. Where its bytes are damaged, the next start knows: the node sets the store
    /// aside and learns. After a full disk the node starts again.
    pub fn store(&self, error: &StoreError) {
        if error.room_needed().is_some() {
            log::error!("{error}; this node stops, and starts again when the disk has space");
            return self.end(End { why: error.to_string(), again: true });
        }
        if error.is_corrupt() {
            let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
            if let Err(unmarked) = identity.mark_damaged(&error.finding()) {
                log::error!("the damage could not be noted: {unmarked}");
            }
        }
        self.tell(&error.to_string());
    }

    /// The node's directory is an older copy, as `peer` says. The next start copies what is forgotten before it votes.
    pub fn fall_behind(&self, peer: NodeId, past: Past) {
        let why = format!(
            "this data directory is an older copy: node {peer} remembers a later life of this node, or later commits \
             (incarnation {})",
            past.incarnation
        );
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        match identity.fall_behind(past, &why) {
            Ok(()) => {
                log::warn!(
                    "{why}; the node starts again and copies what it has forgotten; where the other replicas came from \
                     copies too and also wait, see `dynamo accept-loss`"
                );
                self.end(End { why, again: true });
            }
            Err(error) => self.tell(&format!("{why}; that could not be noted: {error}")),
        }
    }

    /// Peers know a later life than this one, which began on an empty directory. The next life gets a later name.
    pub fn begin_above(&self, incarnation: u64) {
        let why = format!("peers know a later life of this node, incarnation {incarnation}");
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        match identity.count_above(incarnation) {
            Ok(()) => {
                log::warn!(
                    "{why}: the clock of this machine was set back; the node starts again under a later name"
                );
                self.end(End { why, again: true });
            }
            Err(error) => self.tell(&format!("{why}; that could not be noted: {error}")),
        }
    }

    /// What this life knows of time or of others is wrong; a new one begins without it.
    pub fn start_again(&self, why: &str) {
        log::warn!("{why}; the node starts again");
        self.end(End { why: why.to_owned(), again: true });
    }

    /// The node must stop for this reason.
    pub fn tell(&self, what: &str) {
        log::error!("{what}; this node stops");
        self.end(End { why: what.to_owned(), again: false });
    }

    fn end(&self, end: End) {
        self.tell.send_if_modified(|told| {
            let first = told.is_none();
            told.get_or_insert(end);
            first
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        settings::Durability,
        storage::{Expected, MemoryPlace, Place},
    };
    use std::io::ErrorKind;

    fn starts_again_after(error: &StoreError) -> bool {
        let expected = Expected {
            node: NodeId(1),
            cluster: 1,
            strategy: String::new(),
            durability: Durability::Sync,
            boot: String::new(),
            now: 0,
            salt: 0,
        };
        let identity = Identity::open(Place::Memory(MemoryPlace::new(1)), &expected).unwrap();
        let (fatal, ended) = Fatal::new(Arc::new(Mutex::new(identity)));
        fatal.store(error);
        ended.borrow().as_ref().unwrap().again
    }

    #[test]
    fn a_node_starts_again_after_a_full_disk_and_not_after_an_io_error() {
        let io = |kind: ErrorKind| StoreError::Io {
            path: "store".into(),
            doing: "write",
            source: kind.into(),
        };
        assert!(starts_again_after(&io(ErrorKind::StorageFull)));
        assert!(starts_again_after(&StoreError::Background { path: "store".into() }));
        assert!(!starts_again_after(&io(ErrorKind::Other)));
    }
}
