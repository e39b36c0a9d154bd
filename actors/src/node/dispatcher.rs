//! The door: takes in what peers send and hands it to the actor it is for.

use super::Addresses;
use crate::{
    bridge::{Inbound, PeerIdentity},
    common::{peer_status::PeerStatuses, shards::Shards},
    flow::{Cause, Recorder},
    messages::{FromNode, Heard, MessageBatcher, Met, Probed},
    replica::Front,
    storage::{Identity, fatal::Fatal},
};
use simpledynamo_protocol::{
    message::{Actor, Message, News},
    node::incarnation::Past,
    ring::NodeId,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::broadcast;

/// Takes in what peers send and hands it to the actor it is for.
pub(super) struct Door {
    pub(super) addresses: Addresses,
    pub(super) routers: Shards<MessageBatcher>,
    /// The replica's front for this thread.
    pub(super) replica: Front,
    /// Whether keys are spread over threads. Each thread answers the queries for its own keys then.
    pub(super) spread: bool,
    pub(super) identity: Arc<Mutex<Identity>>,
    /// The last commit of the store when this life began.
    pub(super) commits: u64,
    pub(super) peers: PeerStatuses,
    pub(super) news: broadcast::Sender<News>,
    pub(super) fatal: Fatal,
    pub(super) recorder: Recorder,
}

impl Door {
    fn for_replica(&self, from: NodeId, message: Message, cause: Cause) {
        match &message {
            Message::Query(query) if self.spread => {
                let shard = self.addresses.shards.of(&query.key);
                return shard.replica.do_send(FromNode { from, message, cause });
            }
            // Routers go by it, too.
            Message::Announce(_) => {
                self.routers.tell(FromNode { from, message: message.clone(), cause });
            }
            _ => {}
        }
        self.replica.take(from, message, cause);
    }

    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inbound for Door {
    fn deliver(&self, from: NodeId, message: Message, cause: Cause) {
        let addresses = &self.addresses;
        match message.receiver() {
            Actor::Router | Actor::Coordinator => {
                self.routers.tell(FromNode { from, message, cause });
            }
            Actor::Replica => self.for_replica(from, message, cause),
            Actor::Detector => match message {
                Message::Probe(probe) => {
                    addresses.detector.do_send(Probed { node: from, probe, cause });
                }
                _ => addresses.detector.do_send(Heard { node: from }),
            },
            Actor::Sync => addresses.sync.do_send(FromNode { from, message, cause }),
            Actor::Scan => addresses.scan.do_send(FromNode { from, message, cause }),
            Actor::Membership => {
                addresses.membership.do_send(FromNode { from, message, cause });
            }
            Actor::Flow => {
                if let Message::Keep(keep) = message {
                    let since = self.recorder.now().saturating_sub(u64::from(keep.ago) * 1_000);
                    self.recorder.keep(keep.op, &keep.key, since);
                }
            }
            Actor::Client => {
                if let Message::News(news) = message {
                    // Without clients here nobody listens.
                    drop(self.news.send(news));
                }
            }
        }
    }

    fn met(&self, peer: PeerIdentity) {
        self.addresses.membership.do_send(Met(peer));
    }

    fn admitted(&self, peer: PeerIdentity) {
        let met = self.identity().meet(peer.id, peer.store, peer.incarnation);
        if let Err(error) = met {
            self.fatal.store(&error);
        }
    }

    fn past(&self, peer: NodeId, store: u64) -> Past {
        let Some(lives) = self.identity().peer(peer) else { return Past::default() };
        let told = self.peers.of(peer).map(|known| known.condition);
        let told = told.filter(|it| (it.store, it.incarnation) == (store, lives.life));
        lives.past(store, told.map_or(0, |condition| condition.commits))
    }

    fn has_forgotten(&self, peer: PeerIdentity, past: Past) -> bool {
        #[cfg(feature = "broken-rules")]
        if crate::broken::is_broken(crate::broken::Rule::LivesCompared) {
            return false;
        }
        let forgotten = self.identity().has_forgotten(past, self.commits);
        if forgotten {
            self.fatal.fall_behind(peer.id, past);
        }
        forgotten
    }

    fn later_life(&self, peer: PeerIdentity) -> Option<u64> {
        self.identity().peer(peer.id)?.later_than(peer.store, peer.incarnation)
    }
}
