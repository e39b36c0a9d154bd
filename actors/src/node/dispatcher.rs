//! Dispatcher: routes each message from a peer to the local actor that handles it.

use super::{
    addresses::Addresses,
    claims::{ClaimCheck, own_claim},
};
use crate::{
    bridge::{
        Inbound, PeerIdentity,
        hello::{Claims, Refusal},
    },
    broken::{Rule, is_broken},
    common::{current_ring::CurrentRing, peer_status::PeerStatuses, shards::Shards},
    flow::{Cause, Recorder, is_observed},
    messages::{
        ClientLinks, FromNode, MessageBatcher, PeerConnected, ProbeAnswered, Probed, QueueReported,
    },
    pages::PageCache,
    remote::RemoteService,
    replica::ReplicaHandle,
    storage::{Identity, fatal::Fatal},
};
use simpledynamo_protocol::{
    message::{Actor, Envelope, Message, News, Topic},
    node::{founding::FoundingClaim, incarnation::PeerRecollection, release::ReleaseVerdict},
    ring::{NodeId, Ring},
};
use std::{
    rc::Rc,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio::sync::{broadcast, mpsc};

#[derive(Clone)]
pub(super) struct Dispatcher {
    pub(super) addresses: Addresses,
    pub(super) routers: Shards<MessageBatcher>,
    /// The main thread's replica handle.
    pub(super) replica: ReplicaHandle,
    /// Whether the node has workers, which then answer the queries for their own keys.
    pub(super) has_workers: bool,
    pub(super) identity: Arc<Mutex<Identity>>,
    /// The store's last commit number when this incarnation started.
    pub(super) commits: u64,
    pub(super) peers: PeerStatuses,
    pub(super) notifications: broadcast::Sender<News>,
    pub(super) me: NodeId,
    pub(super) ring: CurrentRing,
    pub(super) clients: ClientLinks,
    pub(super) fatal: Fatal,
    pub(super) recorder: Recorder,
    pub(super) pages: Arc<PageCache>,
    pub(super) remote: Rc<RemoteService>,
    pub(super) outbox: mpsc::Sender<FromNode>,
}

impl Dispatcher {
    /// The delivery point of peers' messages to the actors that do not have their own.
    #[cold]
    fn intercept(&self, from: NodeId, message: &Message, epoch: u64, cause: Cause) -> bool {
        let to = message.receiver();
        let delivery = FromNode { from, message: message.clone(), cause, epoch };
        !matches!(to, Actor::Router | Actor::Coordinator | Actor::Replica)
            && delivery.intercept(&self.recorder, to, self, |dispatcher, held| {
                dispatcher.deliver(held.from, held.message, held.epoch, held.cause);
            })
    }

    fn for_replica(&self, delivery: FromNode) {
        match &delivery.message {
            Message::Query(query) if self.has_workers => {
                let shard = self.addresses.shards.of(&query.key);
                return shard.replica.do_send(delivery);
            }
            // The routers need the new chain configuration too.
            Message::Announce(_) => {
                self.routers.deliver(FromNode { message: delivery.message.clone(), ..delivery });
            }
            _ => {}
        }
        self.replica.take(delivery);
    }

    /// A send fails if the front end is absent or behind. The sender tolerates the loss.
    fn for_clients(&self, from: NodeId, message: Message) {
        match message {
            Message::News(news @ News { topic: Topic::Awaited | Topic::Written, .. }) => {
                if news.topic == Topic::Awaited {
                    let (message, cause) = (news.clone().into(), Cause::NONE);
                    self.addresses.notifier.do_send(FromNode { from, message, cause, epoch: 0 });
                }
                drop(self.notifications.send(news));
            }
            Message::SubscribeChanges(_) => drop(self.clients.subscribe.try_send(from)),
            message => {
                drop(self.clients.inbound.send(Arc::new(Envelope { from, to: self.me, message })));
            }
        }
    }

    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inbound for Dispatcher {
    fn deliver(&self, from: NodeId, message: Message, epoch: u64, cause: Cause) {
        if is_observed() && self.intercept(from, &message, epoch, cause) {
            return;
        }
        let addresses = &self.addresses;
        match message.receiver() {
            Actor::Router | Actor::Coordinator => {
                self.routers.deliver(FromNode { from, message, cause, epoch });
            }
            Actor::Replica => self.for_replica(FromNode { from, message, cause, epoch }),
            Actor::Detector => match message {
                Message::Probe(probe) => {
                    addresses.detector.do_send(Probed { node: from, probe, cause });
                }
                Message::Alive(alive) => addresses.detector.do_send(ProbeAnswered(from, alive.rpc)),
                Message::QueueDelay(report) => {
                    addresses.detector.do_send(QueueReported(from, report))
                }
                _ => {}
            },
            Actor::Sync => addresses.anti_entropy.do_send(FromNode { from, message, cause, epoch }),
            Actor::Scan => addresses.scan.do_send(FromNode { from, message, cause, epoch }),
            Actor::Leases => addresses.leases.do_send(FromNode { from, message, cause, epoch }),
            Actor::Pages => addresses.pages.do_send(FromNode { from, message, cause, epoch }),
            Actor::Snapshots => {
                addresses.snapshots.do_send(FromNode { from, message, cause, epoch })
            }
            Actor::Ring => addresses.ring.do_send(FromNode { from, message, cause, epoch }),
            Actor::Mover => addresses.mover.do_send(FromNode { from, message, cause, epoch }),
            Actor::Membership => {
                if let Message::Greet(_) = message {
                    self.pages.clear();
                }
                addresses.membership.do_send(FromNode { from, message, cause, epoch });
            }
            Actor::Flow => {
                if let Message::Keep(keep) = message {
                    let since = self.recorder.now().saturating_sub(u64::from(keep.ago) * 1_000);
                    self.recorder.keep(keep.op, &keep.key, since);
                }
            }
            Actor::Client => match message {
                Message::RemoteCall(_) | Message::RemoteReply(_) => {
                    self.remote.receive(from, message, cause);
                }
                // The sender repeats its request if the channel is full.
                _ if message.outbox_key().is_some() => {
                    drop(self.outbox.try_send(FromNode { from, message, cause, epoch }));
                }
                _ => self.for_clients(from, message),
            },
        }
    }

    fn heard(&self, peer: NodeId) {
        self.peers.count_received(peer);
    }

    fn met(&self, peer: PeerIdentity) {
        self.addresses.membership.do_send(PeerConnected(peer));
        self.addresses.notifier.do_send(PeerConnected(peer));
    }

    fn admitted(&self, peer: PeerIdentity) {
        let met = self.identity().meet(peer.id, peer.store, peer.incarnation);
        if let Err(error) = met {
            self.fatal.store(&error);
        }
    }

    fn past(&self, peer: NodeId, store: u64) -> PeerRecollection {
        let Some(incarnations) = self.identity().peer(peer) else {
            return PeerRecollection::default();
        };
        let status = self.peers.of(peer).map(|status| status.status);
        let status = status
            .filter(|it| (it.store, it.incarnation) == (store, incarnations.latest_incarnation));
        incarnations.recollection(store, status.map_or(0, |condition| condition.commits))
    }

    fn has_forgotten(&self, peer: PeerIdentity, past: PeerRecollection) -> bool {
        if is_broken(Rule::LivesCompared) {
            return false;
        }
        let forgotten = self.identity().has_forgotten(past, self.commits);
        if forgotten {
            self.fatal.report_older_copy(peer.id, past);
        }
        forgotten
    }

    fn newer_incarnation(&self, peer: PeerIdentity) -> Option<u64> {
        self.identity().peer(peer.id)?.later_than(peer.store, peer.incarnation)
    }

    fn claim(&self, peer: PeerIdentity) -> FoundingClaim {
        let ring = self.ring.get();
        own_claim(&self.identity(), &self.peers, &ring, peer)
    }

    fn check_claims(&self, peer: PeerIdentity, claims: Claims) -> Result<(), Refusal> {
        let Dispatcher { identity, peers, fatal, .. } = self;
        ClaimCheck { identity, peers, fatal, ring: self.ring.get(), peer }.run(claims)
    }

    fn record_format(&self, peer: PeerIdentity, data_format: u32) {
        self.peers.releases().record(peer.id, peer.incarnation, data_format);
    }

    fn judge_release(&self, peer: PeerIdentity) -> ReleaseVerdict {
        let stored_format = self.identity().data_format();
        let ring = self.ring.get();
        self.peers.releases().judge(peer.id, peer.incarnation, self.me, &ring, stored_format)
    }

    fn ring(&self) -> Ring {
        self.ring.get()
    }

    fn lacks_ring_map(&self, peer: NodeId) {
        self.fatal.stop(&format!(
            "node {peer} knows this node as a member of a larger ring. If this is a new or restored \
             cluster, stop the nodes of the old one. If this node has lost its data, move its \
             directory away, and start it with --join and the client address of a running node"
        ));
    }
}
