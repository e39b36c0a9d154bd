//! Who this node is across restarts, and whether it can prove that it kept all it acknowledged.
//!
//! A replica that forgets an acknowledged record breaks the quorum. So a node must know when it may
//! have forgotten one. It is then a **learner**, which copies before it votes. That is so if
//! - its store was damaged or is gone,
//! - its store ends before its end mark, or the mark is gone,
//! - it ran with unsynced commits, did not stop in order, and the machine has been started since,
//! - its directory is new although its peers know it under another store id (they tell it),
//! - its directory is an older copy: a peer remembers [more](simpledynamo_protocol::node::incarnation) than it does.
//!
//! The name of this life, `incarnation`, is durable before it is used. A directory of another node, cluster or strategy
//! is refused.
//!
//! Caveat: every change rewrites the file with two syncs, a few milliseconds; all are rare (a start,
//! an admission, a peer's start), none belongs in a request's way.

use super::{
    Mark, Place, StoreError,
    identity_file::{Content, FORMAT, FORMAT_AT_REST, Hex, Peer},
};
use crate::settings::Durability;
use simpledynamo_protocol::{
    node::incarnation::{Incarnations, Past, PeerIncarnations, next_name},
    ring::NodeId,
};
use std::{collections::BTreeMap, fs};

/// What the configuration says of this node, and what the machine says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expected {
    /// Who.
    pub node: NodeId,
    /// Digest of ids, strategy and quorums.
    pub cluster: u64,
    /// Replication and quorums as a person reads them: `quorum, 3 replicas, read 2, write 2`.
    pub strategy: String,
    /// When a write will count as kept.
    pub durability: Durability,
    /// The machine's boot, from [`boot_id`]; empty where it cannot be told.
    pub boot: String,
    /// The time, Unix microseconds: the name of this life is made of it. A node that lost its directory
    /// must not begin again with small names.
    pub now: u64,
    /// Random, for the same name.
    pub salt: u64,
}

/// A node's durable identity. What the getters say is on the disk.
#[derive(Debug)]
pub struct Identity {
    place: Place,
    content: Content,
    durability: Durability,
    new: bool,
    in_order: bool,
    /// This directory turned out to be an older copy in this life.
    behind: bool,
}

impl Identity {
    /// Reads the identity, or makes one where there is none, checks it and counts this start.
    ///
    /// # Errors
    /// [`StoreError::Foreign`] for another's directory, [`StoreError::Corrupt`], or the operating
    /// system's.
    pub fn open(place: Place, expected: &Expected) -> Result<Identity, StoreError> {
        let old = place.load()?;
        let new = old.is_none();
        let mut content = match old {
            Some(content) => content,
            None => fresh(place.fresh_store()?, expected),
        };
        let before = content.incarnation;
        check_owner(&place, &content, expected)?;
        let unsynced = content.unsynced && !content.clean;
        let same_boot = !expected.boot.is_empty() && content.boot == expected.boot;
        if unsynced && !same_boot {
            lost(&mut content, "it ran with durability = \"os\" and the machine went down");
        } else if content.lives.is_empty() && !new {
            content.lives.begin(before);
        }
        // What an earlier life left unsynced stays so until someone syncs: see `synced`.
        content.unsynced = (unsynced && same_boot) || expected.durability == Durability::Os;
        let in_order = std::mem::replace(&mut content.clean, false);
        content.boot.clone_from(&expected.boot);
        content.format = FORMAT;
        content.incarnation = next_name(before, expected.now, expected.salt);
        content.lives.begin(content.incarnation);
        place.save(&content)?;
        Ok(Identity {
            place,
            content,
            durability: expected.durability,
            new,
            in_order,
            behind: false,
        })
    }

    /// Whether this start made it.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.new
    }

    /// Whether the life before this one stopped in order, with everything synced; so it is said of a
    /// store that has none. After any other end a sync may have failed, and what this life reads may be
    /// in memory only.
    #[must_use]
    pub fn stopped_in_order(&self) -> bool {
        self.in_order
    }

    /// The store's id, random, made with the directory.
    #[must_use]
    pub fn store(&self) -> u64 {
        self.content.store.0
    }

    /// Who.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.content.node)
    }

    /// The name of this life, larger than that of every earlier one.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.content.incarnation
    }

    /// Whether the peers have welcomed this store: only then may its empty state count as a vote.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.content.member
    }

    /// Why it must copy its records before it votes; none where it need not.
    #[must_use]
    pub fn learner(&self) -> Option<&str> {
        self.content.learner.as_deref()
    }

    /// What was found wrong with the store and is not yet dealt with.
    #[must_use]
    pub fn damaged(&self) -> Option<&str> {
        self.content.damaged.as_deref()
    }

    /// What is remembered of the peers.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerIncarnations> {
        self.content.peers.iter().map(|peer| (NodeId(peer.node), peer.lives())).collect()
    }

    /// What is remembered of one peer.
    #[must_use]
    pub fn peer(&self, peer: NodeId) -> Option<PeerIncarnations> {
        self.content.peers.iter().find(|known| known.node == peer.0).map(Peer::lives)
    }

    /// Whether a peer remembers something that this directory has forgotten. `commits` is the store's last commit when
    /// this life began.
    #[must_use]
    pub fn has_forgotten(&self, past: Past, commits: u64) -> bool {
        let content = &self.content;
        // A learner that has not begun copies everything anyway. It still needs a store and a name that peers listen to.
        let copies_all = content.learner.is_some() && !content.begun;
        self.behind
            || past.replaced
            || past.incarnation > content.incarnation
            || !copies_all && content.lives.have_forgotten(past, commits)
    }

    /// The peers have welcomed this store.
    ///
    /// # Errors
    /// The operating system's; then nothing has changed. So for every change below.
    pub fn admit(&mut self) -> Result<(), StoreError> {
        self.change(|content| content.member = true)
    }

    /// This node must copy its records before it votes, in later lives too.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn start_learning(&mut self, why: &str) -> Result<(), StoreError> {
        self.change(|content| {
            if content.learner.is_none() {
                lost(content, why);
            }
        })
    }

    /// Whether an earlier life has begun to learn, and nothing was lost since.
    #[must_use]
    pub fn has_begun_learning(&self) -> bool {
        self.content.learner.is_some() && self.content.begun
    }

    /// The store no longer says anything that may have been overtaken while it was lost.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn begin_learning(&mut self) -> Result<(), StoreError> {
        self.change(|content| content.begun = true)
    }

    /// Compares the number of the store's last commit with the end mark. A store that ends before its
    /// mark has lost what it acknowledged, and a store without one cannot prove that it has not: this
    /// node must learn then. Stores of releases that wrote no mark are taken as they are.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn compare_end(&mut self, last_commit: u64, mark: Mark) -> Result<(), StoreError> {
        let why = match mark {
            _ if !self.content.marked => return Ok(()),
            Mark::At(number) if number <= last_commit => return Ok(()),
            Mark::At(number) => format!(
                "the end of its log is gone: its store ends with commit {last_commit}, and it had \
                 acknowledged commit {number}"
            ),
            Mark::Missing => {
                "the file store.end, which says how far its store goes, is gone".to_owned()
            }
            Mark::Damaged => {
                "the file store.end, which says how far its store goes, is damaged".to_owned()
            }
        };
        log::error!("{why}; its records are copied anew from peers; check the disk");
        self.change(|content| {
            // What was found first says more: a store that is gone has no end either.
            let why = content.learner.take().unwrap_or(why);
            lost(content, &why);
        })
    }

    /// The newest form of keys' contents that every node of the ring was known to read.
    #[must_use]
    pub fn contents(&self) -> u32 {
        self.content.contents
    }

    /// Every node of the ring reads contents of this form.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn allow_contents(&mut self, form: u32) -> Result<(), StoreError> {
        self.change(|content| content.contents = content.contents.max(form))
    }

    /// There is an end mark beside the store from now on.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn mark_kept(&mut self) -> Result<(), StoreError> {
        self.change(|content| content.marked = true)
    }

    /// Everything has been copied back, durably; this makes it a member too.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn end_learning(&mut self) -> Result<(), StoreError> {
        self.change(|content| {
            content.learner = None;
            content.member = true;
        })
    }

    /// The store reported damage. The next start sets it aside and is a learner's.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn mark_damaged(&mut self, what: &str) -> Result<(), StoreError> {
        self.change(|content| content.damaged = Some(what.to_owned()))
    }

    /// The damaged store has been set aside: what is left is a learner.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub(super) fn damage_set_aside(&mut self, why: String) -> Result<(), StoreError> {
        self.change(|content| {
            content.damaged = None;
            lost(content, &why);
        })
    }

    /// All that earlier lives committed has been synced.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn synced(&mut self) -> Result<(), StoreError> {
        let unsynced = self.durability == Durability::Os;
        self.change(|content| content.unsynced = unsynced)
    }

    /// The node stops in order. Only after the last commit and [`settle`](super::Store::settle).
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn stop_clean(&mut self) -> Result<(), StoreError> {
        self.change(|content| {
            content.clean = true;
            content.format = FORMAT_AT_REST;
        })
    }

    /// A peer was met in this life. Writes nothing where that is known.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn meet(&mut self, peer: NodeId, store: u64, incarnation: u64) -> Result<(), StoreError> {
        let mut lives =
            self.peer(peer).unwrap_or_else(|| PeerIncarnations::new(store, incarnation));
        lives.meet(store, incarnation);
        self.change(|content| {
            content.peers.retain(|other| other.node != peer.0);
            content.peers.push(Peer::new(peer, &lives));
            content.peers.sort_by_key(|peer| peer.node);
        })
    }

    /// This directory is an older copy, as a peer says. The next start is a learner's, under the name of another store:
    /// the peers do not listen to the present one any more.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn fall_behind(&mut self, past: Past, why: &str) -> Result<(), StoreError> {
        let store = Hex(self.place.next_store(self.content.store.0)?);
        self.behind = true;
        self.change(|content| {
            content.store = store;
            content.incarnation = content.incarnation.max(past.incarnation);
            lost(content, why);
        })
    }

    /// The next life gets a name above this one.
    ///
    /// # Errors
    /// See [`Identity::admit`].
    pub fn count_above(&mut self, incarnation: u64) -> Result<(), StoreError> {
        self.change(|content| content.incarnation = content.incarnation.max(incarnation))
    }

    /// Changes the file first, then what the getters say; writes nothing where nothing changes.
    fn change(&mut self, edit: impl FnOnce(&mut Content)) -> Result<(), StoreError> {
        let mut content = self.content.clone();
        edit(&mut content);
        if content != self.content {
            self.place.save(&content)?;
            self.content = content;
        }
        Ok(())
    }
}

fn fresh(store: u64, expected: &Expected) -> Content {
    Content {
        format: FORMAT,
        store: Hex(store),
        node: expected.node.0,
        cluster: Hex(expected.cluster),
        strategy: expected.strategy.clone(),
        incarnation: 0,
        lives: Incarnations::default(),
        boot: String::new(),
        unsynced: false,
        clean: true,
        member: false,
        marked: false,
        contents: 0,
        learner: None,
        begun: false,
        damaged: None,
        peers: Vec::new(),
    }
}

/// Something that this node acknowledged is gone.
pub(super) fn lost(content: &mut Content, why: &str) {
    content.learner = Some(why.to_owned());
    content.begun = false;
    // What peers remember of the lives so far is no longer comparable.
    content.lives = Incarnations::default();
}

fn check_owner(place: &Place, content: &Content, expected: &Expected) -> Result<(), StoreError> {
    let differs = |what, found: String, expected: String| {
        if found == expected {
            Ok(())
        } else {
            Err(StoreError::Foreign { path: place.path(), what, found, expected })
        }
    };
    differs("node", content.node.to_string(), expected.node.to_string())?;
    differs("strategy", content.strategy.clone(), expected.strategy.clone())?;
    // After the strategy, which is part of it and reads better.
    differs("cluster", content.cluster.to_string(), Hex(expected.cluster).to_string())
}

/// The id of the machine's present boot; empty where the system does not tell, which counts as
/// another one every time.
#[must_use]
pub fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    id.trim().to_owned()
}
