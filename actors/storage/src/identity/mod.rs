//! Node identity: the state that identifies a node across restarts, and records whether it may have
//! lost acknowledged writes.
//!
//! A replica that forgets an acknowledged record breaks quorum intersection. A node that may have
//! done so becomes a **learner**, which must catch up before it votes. This happens if:
//! - its store is damaged or missing,
//! - its store ends before the end mark, or the mark is missing or damaged,
//! - it had unsynced commits, did not shut down cleanly, and the host has rebooted,
//! - its directory is new, but its peers know it under another store id,
//! - its directory is an older copy: a peer remembers [later
//!   state](simpledynamo_protocol::node::incarnation).
//!
//! The incarnation is durable before it is used. A directory of another node, cluster or strategy
//! is refused.
//!
//! Every change rewrites the file with two syncs, which takes milliseconds and must stay off the
//! request path. If a change fails, the getters keep returning the old state.

mod founding;

use super::{
    IdentityLocation, MarkState, StoreError,
    identity_file::{
        DIRECTORY_FORMAT, DIRECTORY_FORMAT_MAX, Hex, IdentityFile, LossNotices, Peer,
        StoredFounding,
    },
};
use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    message::status::JOB_LEASES_FORMAT,
    node::incarnation::{Incarnations, PeerIncarnations, PeerRecollection, next_incarnation},
    ring::{NodeId, Ring},
};
use std::collections::BTreeMap;

/// Inputs to [`Identity::open`] from the configuration and the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedIdentity {
    pub node: NodeId,
    /// Digest of the node ids, strategy and quorums.
    pub cluster: u64,
    /// Replication and quorums in readable form: `quorum, 3 replicas, read 2, write 2`.
    pub strategy: String,
    pub durability: Durability,
    /// The host's [`boot_id`], or empty if unknown.
    pub boot: String,
    /// Unix time in microseconds. The incarnation derives from it, so that it keeps growing even if
    /// the directory is lost.
    pub now: u64,
    /// Random input to the incarnation.
    pub salt: u64,
}

/// A node's durable identity. The getters return only persisted state.
#[derive(Debug)]
pub struct Identity {
    location: IdentityLocation,
    file: IdentityFile,
    durability: Durability,
    new: bool,
    was_clean: bool,
    /// Whether this incarnation has found that the directory is an older copy.
    rolled_back: bool,
}

impl Identity {
    /// Loads or creates the identity, validates it, and begins a new incarnation.
    ///
    /// # Errors
    /// [`StoreError::Foreign`], [`StoreError::Corrupt`], or an I/O error.
    pub fn open(
        location: IdentityLocation,
        expected: &ExpectedIdentity,
    ) -> Result<Identity, StoreError> {
        let old = location.load()?;
        let new = old.is_none();
        let mut file = match old {
            Some(file) => file,
            None => fresh(location.fresh_store()?, expected),
        };
        let before = file.incarnation;
        if file.is_unused() {
            file.cluster = Hex(expected.cluster);
            file.strategy.clone_from(&expected.strategy);
        }
        check_owner(&location, &file, expected)?;
        let unsynced = file.unsynced && !file.clean;
        let same_boot = !expected.boot.is_empty() && file.boot == expected.boot;
        if unsynced && !same_boot {
            record_loss(&mut file, "it ran with durability = \"os\" and the host went down");
        } else if file.incarnations.is_empty() && !new {
            file.incarnations.begin(before);
        }
        // Commits that an earlier incarnation left unsynced may still be only in the page cache, so
        // the flag stays set until `synced` is called.
        file.unsynced = (unsynced && same_boot) || expected.durability == Durability::Os;
        let was_clean = std::mem::replace(&mut file.clean, false);
        file.boot.clone_from(&expected.boot);
        file.incarnation = next_incarnation(before, expected.now, expected.salt);
        file.incarnations.begin(file.incarnation);
        location.save(&file)?;
        Ok(Identity {
            location,
            file,
            durability: expected.durability,
            new,
            was_clean,
            rolled_back: false,
        })
    }

    #[must_use]
    pub fn is_new(&self) -> bool {
        self.new
    }

    /// Whether the previous incarnation shut down cleanly, or there was none. Otherwise a sync may
    /// have failed, and readable data may exist only in the page cache.
    #[must_use]
    pub fn stopped_cleanly(&self) -> bool {
        self.was_clean
    }

    /// The store's random id.
    #[must_use]
    pub fn store(&self) -> u64 {
        self.file.store.0
    }

    /// This store, and the peers' stores when this node last began to catch up in an unchanged ring.
    #[must_use]
    pub fn cluster_stores(&self) -> Vec<u64> {
        self.file.cluster_stores()
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.file.node)
    }

    /// Returns the current incarnation, which exceeds all earlier ones.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.file.incarnation
    }

    /// Whether the peers have admitted this store. Only then may the node vote with an empty store.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.file.member
    }

    /// Returns the reason why the node is a learner, or `None` if it is not one.
    #[must_use]
    pub fn learner(&self) -> Option<&str> {
        self.file.learner.as_deref()
    }

    /// Describes the store's damage, if it is damaged and has not been set aside yet.
    #[must_use]
    pub fn damaged(&self) -> Option<&str> {
        self.file.damaged.as_deref()
    }

    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerIncarnations> {
        self.file.peers.iter().map(|peer| (NodeId(peer.node), peer.incarnations())).collect()
    }

    #[must_use]
    pub fn peer(&self, peer: NodeId) -> Option<PeerIncarnations> {
        self.file.peers.iter().find(|known| known.node == peer.0).map(Peer::incarnations)
    }

    /// Whether a peer remembers state that this directory has lost. `commits` is the store's last
    /// commit when this incarnation began.
    #[must_use]
    pub fn has_forgotten(&self, past: PeerRecollection, commits: u64) -> bool {
        let file = &self.file;
        // A node that knows of its data loss and has not begun to catch up will copy everything
        // anyway, so a rollback of its data is harmless. It only needs a store id and an
        // incarnation that its peers accept.
        let copies_all = file.learner.is_some() && !file.begun;
        self.rolled_back
            || past.replaced
            || past.incarnation > file.incarnation
            || !copies_all && file.incarnations.is_rolled_back(past, commits)
    }

    /// Marks the store as admitted by the peers.
    pub fn admit(&mut self) -> Result<(), StoreError> {
        self.change(|file| {
            file.member = true;
            file.founding.is_blank = false;
        })
    }

    /// Makes the node a learner, across restarts.
    pub fn start_learning(&mut self, why: &str) -> Result<(), StoreError> {
        self.change(|file| {
            file.founding.is_blank = false;
            if file.learner.is_none() {
                record_loss(file, why);
            }
        })
    }

    /// Whether [`Identity::begin_learning`] was called since the node last lost data.
    #[must_use]
    pub fn has_begun_learning(&self) -> bool {
        self.file.learner.is_some() && self.file.begun
    }

    /// Persists that the learner has dropped all state that its data loss may have made stale.
    pub fn begin_learning(&mut self) -> Result<(), StoreError> {
        self.change(|file| {
            file.begun = true;
            if file.ring.is_none() {
                let stores = file.peers.iter().map(|peer| Hex(peer.incarnations().latest_store));
                file.learned_from = stores.collect();
            }
            // A harmless rollback may have left a gap, which a peer would mistake for another one.
            file.incarnations = Incarnations::default();
            file.incarnations.begin(file.incarnation);
        })
    }

    /// Makes the node a learner if the store ends before its end mark, or the mark is unreadable. A
    /// store from a release without end marks is trusted.
    pub fn check_end_mark(&mut self, last_commit: u64, mark: MarkState) -> Result<(), StoreError> {
        let why = match mark {
            _ if !self.file.marked => return Ok(()),
            MarkState::At(number) if number <= last_commit => return Ok(()),
            MarkState::At(number) => format!(
                "its commit log is truncated: the store ends at commit {last_commit}, but the node \
                 had acknowledged commit {number}"
            ),
            MarkState::Missing => "store.end, which records its last commit, is missing".to_owned(),
            MarkState::Damaged => "store.end, which records its last commit, is damaged".to_owned(),
        };
        log::error!("this node may have lost data: {why}; copying from peers; check the disk");
        self.change(|file| {
            // Keep an earlier reason: a missing store also fails this check.
            let why = file.learner.take().unwrap_or(why);
            record_loss(file, &why);
        })
    }

    /// Returns the newest data format version that all nodes are known to support.
    #[must_use]
    pub fn data_format(&self) -> u32 {
        self.file.contents
    }

    /// Persists that all nodes support this data format version.
    pub fn allow_data_format(&mut self, version: u32) -> Result<(), StoreError> {
        self.change(|file| {
            file.contents = file.contents.max(version);
            if version >= JOB_LEASES_FORMAT {
                file.format = DIRECTORY_FORMAT_MAX;
            }
        })
    }

    /// Returns the stored ring map, if the ring has changed or this node has joined it.
    pub fn ring(&self) -> Result<Option<Ring>, StoreError> {
        self.file.decode_ring(&self.location.path())
    }

    /// Persists a ring map.
    pub fn store_ring(&mut self, ring: &Ring) -> Result<(), StoreError> {
        let nibbles = ring.encode().into_iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
        let text = nibbles.filter_map(|nibble| char::from_digit(nibble.into(), 16)).collect();
        self.change(|file| file.ring = Some(text))
    }

    /// Persists that the store has an end mark from now on.
    pub fn enable_end_mark(&mut self) -> Result<(), StoreError> {
        self.change(|file| file.marked = true)
    }

    /// Makes the learner an admitted member, once its catch-up is complete and durable.
    pub fn end_learning(&mut self) -> Result<(), StoreError> {
        self.change(|file| {
            file.learner = None;
            file.member = true;
        })
    }

    /// Marks the store as damaged. The next start sets it aside, and the node becomes a learner.
    pub fn mark_damaged(&mut self, what: &str) -> Result<(), StoreError> {
        self.change(|file| file.damaged = Some(what.to_owned()))
    }

    /// Clears the damage mark after the store was set aside, and makes the node a learner.
    pub(super) fn damage_set_aside(&mut self, why: String) -> Result<(), StoreError> {
        self.change(|file| {
            file.damaged = None;
            record_loss(file, &why);
        })
    }

    /// Persists that the commits of all earlier incarnations are synced.
    pub fn synced(&mut self) -> Result<(), StoreError> {
        let unsynced = self.durability == Durability::Os;
        self.change(|file| file.unsynced = unsynced)
    }

    /// Marks the shutdown as clean. Call this only after the last commit and
    /// [`settle`](super::Store::settle).
    pub fn stop_clean(&mut self) -> Result<(), StoreError> {
        self.change(|file| file.clean = true)
    }

    /// Persists a peer's store id and incarnation, unless they are already known.
    pub fn meet(&mut self, peer: NodeId, store: u64, incarnation: u64) -> Result<(), StoreError> {
        let mut incarnations =
            self.peer(peer).unwrap_or_else(|| PeerIncarnations::new(store, incarnation));
        incarnations.observe(store, incarnation);
        self.change(|file| set_peer(file, peer, &incarnations))
    }

    /// Merges another node's records of peers into this node's, and persists them.
    pub fn inherit(&mut self, peers: Vec<(NodeId, PeerIncarnations)>) -> Result<(), StoreError> {
        let known = self.peers();
        self.change(|file| {
            for (peer, inherited) in peers {
                let mut merged = known.get(&peer).unwrap_or(&inherited).clone();
                merged.merge(inherited);
                if known.get(&peer) != Some(&merged) {
                    set_peer(file, peer, &merged);
                }
            }
        })
    }

    /// Marks this directory as an older copy. The node next starts as a learner with a new store
    /// id, because peers no longer accept the current one.
    pub fn report_older_copy(
        &mut self,
        past: PeerRecollection,
        why: &str,
    ) -> Result<(), StoreError> {
        let store = Hex(self.location.next_store(self.file.store.0)?);
        self.rolled_back = true;
        self.change(|file| {
            file.store = store;
            file.incarnation = file.incarnation.max(past.incarnation);
            record_loss(file, why);
        })
    }

    /// Ensures that the next incarnation exceeds `incarnation`.
    pub fn raise_incarnation(&mut self, incarnation: u64) -> Result<(), StoreError> {
        self.change(|file| file.incarnation = file.incarnation.max(incarnation))
    }

    /// Persists a change before applying it in memory. Writes nothing if nothing changes.
    fn change(&mut self, edit: impl FnOnce(&mut IdentityFile)) -> Result<(), StoreError> {
        let mut file = self.file.clone();
        edit(&mut file);
        if file != self.file {
            self.location.save(&file)?;
            self.file = file;
        }
        Ok(())
    }
}

fn fresh(store: u64, expected: &ExpectedIdentity) -> IdentityFile {
    IdentityFile {
        format: DIRECTORY_FORMAT,
        store: Hex(store),
        node: expected.node.0,
        cluster: Hex(expected.cluster),
        strategy: expected.strategy.clone(),
        founding: StoredFounding { is_blank: true, ..StoredFounding::default() },
        losses: LossNotices::default(),
        incarnation: 0,
        incarnations: Incarnations::default(),
        boot: String::new(),
        unsynced: false,
        clean: true,
        member: false,
        marked: false,
        contents: 0,
        learner: None,
        begun: false,
        learned_from: Vec::new(),
        damaged: None,
        ring: None,
        peers: Vec::new(),
    }
}

fn set_peer(file: &mut IdentityFile, peer: NodeId, incarnations: &PeerIncarnations) {
    file.peers.retain(|other| other.node != peer.0);
    file.peers.push(Peer::new(peer, incarnations));
    file.peers.sort_by_key(|peer| peer.node);
}

/// Makes the node a learner, because acknowledged data may be lost.
pub(super) fn record_loss(file: &mut IdentityFile, why: &str) {
    file.learner = Some(why.to_owned());
    file.begun = false;
    // Clear the history of incarnations, which serves to detect rollbacks. After a data loss it
    // cannot be compared with what the peers remember.
    file.incarnations = Incarnations::default();
}

fn check_owner(
    location: &IdentityLocation,
    file: &IdentityFile,
    expected: &ExpectedIdentity,
) -> Result<(), StoreError> {
    let differs = |what, found: String, expected: String| {
        if found == expected {
            Ok(())
        } else {
            Err(StoreError::Foreign { path: location.path(), what, found, expected })
        }
    };
    differs("node", file.node.to_string(), expected.node.to_string())?;
    if file.ring.is_some() {
        // The map has the nodes and the number of replicas, so the configuration may list others.
        let kind = |strategy: &str| strategy.split(',').next().unwrap_or_default().to_owned();
        return differs("strategy", kind(&file.strategy), kind(&expected.strategy));
    }
    differs("strategy", file.strategy.clone(), expected.strategy.clone())?;
    // Checked last: a different strategy also changes the digest, but has a clearer error.
    differs("cluster", file.cluster.to_string(), Hex(expected.cluster).to_string())
}

/// Returns the host's boot id, or "" if unavailable. Every start then counts as a reboot.
#[must_use]
pub fn boot_id() -> String {
    simpledynamo_base::platform::boot_id().unwrap_or_default()
}
