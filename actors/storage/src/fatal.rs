//! Fatal errors: a node stops itself after a disk failure, a damaged store, or a rollback of its
//! data directory. It acknowledges nothing afterward.

use crate::{Identity, StoreError};
use simpledynamo_protocol::{node::incarnation::PeerRecollection, ring::NodeId};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

#[derive(Clone, Debug)]
pub struct StopReason {
    pub why: String,
    /// Whether a restart can fix the problem.
    pub again: bool,
}

/// A cloneable handle that stops the node from any thread.
#[derive(Clone)]
pub struct Fatal {
    sender: Arc<watch::Sender<Option<StopReason>>>,
    identity: Arc<Mutex<Identity>>,
}

impl Fatal {
    pub fn new(identity: Arc<Mutex<Identity>>) -> (Fatal, watch::Receiver<Option<StopReason>>) {
        let (sender, receiver) = watch::channel(None);
        (Fatal { sender: Arc::new(sender), identity }, receiver)
    }

    /// Stops the node after a store error. Corruption is recorded, so that the next start sets the
    /// store aside and the node becomes a learner. After a full disk the node restarts.
    pub fn store(&self, error: &StoreError) {
        if error.space_needed().is_some() {
            log::error!("{error}; this node stops, and restarts when the disk has space");
            return self.end(StopReason { why: error.to_string(), again: true });
        }
        if error.is_corrupt() {
            let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
            if let Err(unmarked) = identity.mark_damaged(&error.finding()) {
                log::error!("cannot record the damage in identity.toml: {unmarked}");
            }
            drop(identity);
            return self.stop(&format!(
                "{}: check the disk, and start the node again; it then sets the store aside, and \
                 copies its records from its peers",
                error.finding()
            ));
        }
        self.stop(&error.to_string());
    }

    /// Restarts the node as a learner, because `peer` has shown that this node's data directory is
    /// an older copy.
    pub fn report_older_copy(&self, peer: NodeId, past: PeerRecollection) {
        let why = format!(
            "this data directory is an older copy: node {peer} remembers a later life of \
             this node (incarnation {}), or later commits",
            past.incarnation
        );
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        match identity.report_older_copy(past, &why) {
            Ok(()) => {
                log::warn!(
                    "{why}; the node restarts and copies the missing data from its peers; if the \
                     other replicas are older copies too and also wait, see `dynamo accept-loss`"
                );
                self.end(StopReason { why, again: true });
            }
            Err(error) => {
                self.stop(&format!("{why}; cannot record this in identity.toml: {error}"))
            }
        }
    }

    /// Restarts the node with a higher incarnation. It started on an empty directory, but its peers
    /// know a later `incarnation`.
    pub fn restart_above(&self, incarnation: u64) {
        let why = format!("peers know a later life of this node (incarnation {incarnation})");
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        match identity.raise_incarnation(incarnation) {
            Ok(()) => {
                log::warn!(
                    "{why}: this host's clock was set back; restarting with a higher incarnation"
                );
                self.end(StopReason { why, again: true });
            }
            Err(error) => {
                self.stop(&format!("{why}; cannot record this in identity.toml: {error}"))
            }
        }
    }

    /// Restarts the node to discard wrong in-memory state about time or peers.
    pub fn restart(&self, why: &str) {
        log::warn!("{why}; the node restarts");
        self.end(StopReason { why: why.to_owned(), again: true });
    }

    /// Stops a node that the ring map has removed.
    pub fn removed(&self) {
        let why = "it was removed from the ring";
        log::info!(
            "this node stops: {why}; its data directory can be deleted. If a loss was accepted \
             without this node, first save its keys with `dynamo backup FILE --from DIRECTORY`"
        );
        self.end(StopReason { why: why.to_owned(), again: false });
    }

    /// Stops the node without a restart.
    pub fn stop(&self, what: &str) {
        log::error!("{what}; this node stops");
        self.end(StopReason { why: what.to_owned(), again: false });
    }

    fn end(&self, end: StopReason) {
        self.sender.send_if_modified(|reason| {
            let first = reason.is_none();
            reason.get_or_insert(end);
            first
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExpectedIdentity, IdentityLocation, MemoryIdentity};
    use simpledynamo_base::settings::Durability;
    use std::io::ErrorKind;

    fn restarts_after(error: &StoreError) -> bool {
        stop_after(error).again
    }

    fn stop_after(error: &StoreError) -> StopReason {
        let expected = ExpectedIdentity {
            node: NodeId(1),
            cluster: 1,
            strategy: String::new(),
            durability: Durability::Sync,
            boot: String::new(),
            now: 0,
            salt: 0,
        };
        let identity =
            Identity::open(IdentityLocation::Memory(MemoryIdentity::new(1)), &expected).unwrap();
        let (fatal, ended) = Fatal::new(Arc::new(Mutex::new(identity)));
        fatal.store(error);
        ended.borrow().clone().unwrap()
    }

    /// Moving the directory away would also discard the node's identity.
    #[test]
    fn the_advice_for_a_damaged_store_is_to_start_again() {
        let why = stop_after(&StoreError::corrupt("store".as_ref(), "wrong checksum")).why;
        assert!(why.contains("start the node again") && !why.contains("move"), "{why}");
    }

    #[test]
    fn a_node_restarts_after_a_full_disk_but_not_after_an_io_error() {
        let io = |kind: ErrorKind| StoreError::Io {
            path: "store".into(),
            doing: "write",
            source: kind.into(),
        };
        assert!(restarts_after(&io(ErrorKind::StorageFull)));
        assert!(restarts_after(&StoreError::Background { path: "store".into() }));
        assert!(!restarts_after(&io(ErrorKind::Other)));
    }
}
