//! Actor construction: builds each actor and background task of a node from its dependencies.

use super::{
    addresses::{Addresses, Contexts},
    state::NodeState,
    workers::ShardParts,
};
use crate::{
    backup::{SnapshotDeps, SnapshotService},
    bridge::BridgeHandle,
    broken::{Rule, is_broken},
    common::{
        context::NodeContext,
        ordered_watch::OrderedWatch,
        shards::{HEARTBEAT_INTERVAL, Heartbeat, ShardIndex},
        silent_peers::{self, PeerEvent},
    },
    coordinator::CoordinatorDeps,
    detector::{Detector, DetectorDeps},
    entity::{
        outbox::{Delegation, Outbox, RepeatedCalls, Replicas},
        supervision::quarantine::QuarantineSync,
    },
    flow::{CommandLog, Recorder},
    membership::{Membership, MembershipDeps, StatusExchange},
    messages::{
        ClientLinks, DelegationRequest, Delegator, FromNode, Liveness, PageDeps, TransactionDeps,
    },
    notifier::Notifier,
    pages::{PageService, PageServiceDeps, WalkDeps, Walker},
    remote::RemoteService,
    replica::{
        Mover, MoverDeps, Queue, Replica, ReplicaHandle, Shared,
        anti_entropy::{AntiEntropy, AntiEntropyDeps},
        change_feed::ChangeFeed,
        prune::prune_after_changes,
        timer_index::refill_on_demand,
        watchers::WatchNotifier,
    },
    ring::{RingDeps, RingService},
    router::{
        Router, RouterPart,
        scan::{self, Scan, ScanDeps},
    },
    settings::{Replication, Settings},
    transaction::{Initiator, LeaseManager, NodeLinks, Transactions},
};
use futures::future::{FutureExt, join3};
use simpledynamo_protocol::{
    clients::feed::FeedSubscribers,
    message::{RpcId, callers},
    pages::PageAccess,
    register::{catchup::CatchUp, sweep::Sweep},
    ring::NodeId,
    transaction::leases::NodeLeases,
};
use std::{rc::Rc, sync::Arc};
use tokio::{sync::mpsc, task::JoinSet};

/// See [`PageDeps::inline_fetches`].
const INLINE_FETCHES_MAX: usize = 48;

pub(super) struct Node {
    pub(super) state: NodeState,
    pub(super) clients: ClientLinks,
    pub(super) addresses: Addresses,
    pub(super) replica: ReplicaHandle,
    /// The writer's published state.
    pub(super) shared: Arc<Shared>,
    pub(super) bridge: BridgeHandle,
    pub(super) recorder: Recorder,
    pub(super) commands: CommandLog,
    pub(super) remote: Rc<RemoteService>,
    pub(super) delegator: Delegator,
}

/// The channels on which the dispatcher and the executors pass messages to tasks.
pub(super) struct TaskInboxes {
    pub(super) subscriptions: mpsc::Receiver<NodeId>,
    pub(super) deliveries: mpsc::Receiver<FromNode>,
    pub(super) delegations: mpsc::Receiver<DelegationRequest>,
}

impl Node {
    pub(super) fn start_actors(&self, contexts: Contexts) {
        if self.state.settings.workers == 0 {
            contexts.router.run(self.router());
        }
        contexts.replica.run(
            Replica::new(self.replica.clone())
                .with_groups(self.state.settings.ring.groups(), self.state.pages.clone()),
        );
        contexts.detector.run(self.detector());
        contexts.anti_entropy.run(self.anti_entropy());
        contexts.scan.run(self.scan());
        contexts.leases.run(self.lease_manager());
        contexts.pages.run(self.page_service());
        contexts.snapshots.run(self.snapshot_service());
        contexts.mover.run(self.mover());
        contexts.ring.run(self.ring_service());
        contexts.membership.run(self.membership());
        contexts.notifier.run(self.notifier());
    }

    pub(super) fn start_tasks(&self, inboxes: TaskInboxes) -> JoinSet<()> {
        let notifier = WatchNotifier {
            watched: self.state.watched.clone(),
            notifications: self.state.notifications.clone(),
            route: self.addresses.notifier.clone().recipient(),
            offer: self.addresses.notifier.clone().recipient(),
            broadcast: self.addresses.notifier.clone().recipient(),
            send: self.addresses.notifier.clone().recipient(),
        };
        let outbox = self.outbox(notifier.clone());
        let quarantine = quarantine(&outbox);
        let mut tasks = JoinSet::new();
        tasks.spawn_local(outbox.run(inboxes.deliveries, inboxes.delegations));
        tasks.spawn_local(quarantine.run());
        tasks.spawn_local(notifier.run());
        let peer_bytes = self.state.settings.limits.peer_bytes;
        self.bridge.sender().links().meter(peer_bytes, &self.state.context.metrics.memory);
        let prune = prune_after_changes(self.context().ring, self.addresses.replica.clone());
        let replica = self.addresses.replica.clone().recipient();
        let refill = refill_on_demand(self.state.due.clone(), replica);
        // A further task could change the schedules of recorded simulation seeds.
        tasks.spawn_local(join3(prune, self.remote.clone().run(), refill).map(drop));
        tasks.spawn_local(self.change_feed(inboxes.subscriptions).run());
        tasks.spawn_local(self.walker().run());
        tasks
    }

    fn context(&self) -> NodeContext {
        self.state.context.clone()
    }

    fn first_rpc(&self, caller: u64) -> RpcId {
        RpcId { incarnation: self.state.context.incarnation, caller, n: 0 }
    }

    /// Creates the single router of a node without workers.
    fn router(&self) -> Router {
        let NodeState { settings, full_disks, peers, pages, .. } = self.state.clone();
        let deps = CoordinatorDeps {
            node: self.context(),
            router: self.addresses.shards.of(&[]).batcher.clone(),
            replica: self.replica.clone(),
            bridge: self.bridge.sender(),
            recorder: self.recorder.clone(),
            pages: PageAccess::new(pages),
        };
        let submissions = self.addresses.shards.of(&[]).submissions.clone();
        let part = RouterPart {
            shard_index: ShardIndex::ALL,
            heartbeat: None,
            full_disks,
            peers,
            submissions,
        };
        Router::new(settings, part, deps, self.addresses.detector.clone())
    }

    pub(super) fn transaction_deps(&self) -> TransactionDeps {
        TransactionDeps {
            execute: self.addresses.executors(),
            leases: self.addresses.leases.clone().recipient(),
            deadline: self.state.settings.deadline,
            requests: self.state.settings.limits.requests,
            spans: self.recorder.spans().clone(),
            claimer: Some(self.state.context.claims.claimer()),
            pages: Some(PageDeps {
                store: self.state.pages.clone(),
                fetch: self.addresses.pages.clone().recipient(),
                keep: self.addresses.pages.clone().recipient(),
                memory_bytes: self.state.settings.limits.command_bytes(),
                inline_fetches: INLINE_FETCHES_MAX,
                groups: self.state.settings.ring.groups().clone(),
            }),
        }
    }

    fn transactions(&self, initiator: Initiator) -> Transactions {
        let NodeContext { me, clock, admission, ring, metrics, expirations, .. } = self.context();
        let node = NodeLinks {
            expirations,
            metrics,
            ring: Some(ring),
            deps: self.transaction_deps(),
            routers: self.addresses.submissions(),
            admission,
            log: self.commands.clone(),
            delegator: self.delegator.clone(),
        };
        Transactions::new(me, node, clock, initiator)
    }

    fn lease_manager(&self) -> LeaseManager {
        let Settings { me, ring, request_timeout, .. } = &self.state.settings;
        let first_id = self.first_rpc(callers::LEASES);
        let leases = NodeLeases::new(*me, ring.nodes().collect(), *request_timeout, first_id);
        LeaseManager::new(leases, self.context(), self.bridge.sender(), *request_timeout)
    }

    fn page_service(&self) -> PageService {
        let Settings { request_timeout, deadline, .. } = self.state.settings;
        let NodeState { context: node, pages: cache, walks, .. } = self.state.clone();
        let bridge = self.bridge.sender();
        let deps = PageServiceDeps { node, request_timeout, deadline, bridge, cache, walks };
        PageService::new(deps, self.first_rpc(callers::PAGES))
    }

    fn snapshot_service(&self) -> SnapshotService {
        SnapshotService::new(SnapshotDeps {
            node: self.context(),
            settings: self.state.settings.clone(),
            bridge: self.bridge.sender(),
            replica: self.replica.clone(),
            space: self.state.full_disks.own().clone(),
            fatal: self.state.fatal.clone(),
        })
    }

    fn walker(&self) -> Walker {
        let deps = WalkDeps {
            node: self.context(),
            store: self.state.store.clone(),
            replica: self.addresses.replica.clone(),
            fetch: self.addresses.pages.clone().recipient(),
            space: self.state.full_disks.own().clone(),
            fatal: self.state.fatal.clone(),
            garbage_delay: self.state.garbage_delay,
            pace: std::cell::Cell::default(),
            window: Default::default(),
        };
        let chain_ring = self.state.has_chains().then(|| deps.node.ring.get());
        let transactions = self.transactions(Initiator::Recovery);
        let routers = self.addresses.submissions();
        Walker::new(deps, self.state.walks.clone(), chain_ring, routers, transactions)
    }

    fn outbox(&self, notifier: WatchNotifier) -> Outbox {
        let NodeContext { me, ring, clock, metrics, .. } = self.context();
        let NodeState { settings: Settings { entities, limits, .. }, due, .. } = self.state.clone();
        let transactions = self.transactions(Initiator::Outbox);
        let value_bytes_max = limits.inline_bytes();
        let spans = self.recorder.spans().clone();
        Outbox {
            me,
            replicas: Replicas {
                me,
                ring,
                suspected: OrderedWatch::new(self.state.suspected.subscribe()),
                detector: self.addresses.detector.clone().recipient(),
                request_timeout: self.state.settings.request_timeout,
                admission: transactions.admission().clone(),
            },
            store: self.addresses.replica.clone().recipient(),
            clock,
            due,
            transactions,
            entities,
            value_bytes_max,
            notifier,
            workers: self.state.job_workers.subscribe(),
            spans,
            metrics,
            log_limiter: Default::default(),
            peers: self.state.peers.clone(),
            forwarded: RepeatedCalls::new(self.bridge.sender(), self.first_rpc(callers::OUTBOX)),
            delegation: Delegation::new(self.bridge.sender(), self.first_rpc(callers::DELEGATION)),
            waits: Default::default(),
            postponements: Default::default(),
            availability: Default::default(),
            incarnation: self.state.context.incarnation,
            claims: self.state.context.claims.clone(),
            running: Default::default(),
        }
    }

    fn change_feed(&self, requests: mpsc::Receiver<NodeId>) -> ChangeFeed {
        let NodeContext { me, clock, incarnation, .. } = self.context();
        let queue = self.state.changes.clone();
        let subscribers = FeedSubscribers::new(incarnation);
        let local = self.clients.inbound.clone();
        ChangeFeed { me, clock, queue, subscribers, requests, bridge: self.bridge.sender(), local }
    }

    fn heartbeat(&self) -> Arc<Heartbeat> {
        let heartbeat = Arc::new(Heartbeat::new(self.state.context.clock.clone()));
        let (beating, recorder) = (Arc::downgrade(&heartbeat), self.recorder.clone());
        actix::spawn(async move {
            while let Some(heartbeat) = beating.upgrade() {
                heartbeat.beat();
                recorder.turn();
                drop(heartbeat);
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        });
        heartbeat
    }

    pub(super) fn shard_parts(&self, queue: Queue) -> ShardParts {
        ShardParts {
            state: self.state.clone(),
            for_other_thread: self.recorder.for_other_thread(),
            links: self.bridge.sender().links(),
            queue,
            heartbeat: self.heartbeat(),
            addresses: self.addresses.clone(),
        }
    }

    fn detector(&self) -> Detector {
        let routers = self.addresses.shards.iter().map(|shard| shard.router.clone().recipient());
        let membership = self.addresses.membership.clone().recipient();
        let notifier = self.addresses.notifier.clone().recipient();
        let peers = self.state.peers.clone();
        let Settings { me, entities, .. } = self.state.settings;
        let deps = DetectorDeps {
            node: self.context(),
            bridge: self.bridge.sender(),
            has_chains: self.state.settings.replication == Replication::Chain,
            listeners: routers.chain([membership, notifier]).collect(),
            // A peer that has never answered has not been stopped by a message of this node.
            on_change: Box::new(move |peer, liveness| {
                let event = match liveness {
                    Liveness::Suspected => PeerEvent::Suspected,
                    Liveness::Trusted | Liveness::Me => PeerEvent::Answered,
                };
                if peers.of(peer).is_some() {
                    silent_peers::note(entities, (me, peer), event);
                }
            }),
            recorder: self.recorder.clone(),
        };
        Detector::new(deps, self.first_rpc(callers::DETECTOR))
    }

    fn membership(&self) -> Membership {
        let pages = self.state.pages.clone();
        let deps = MembershipDeps {
            node: self.context(),
            routers: self.addresses.shards.map(|shard| shard.router.clone()),
            replica: self.addresses.replica.clone(),
            anti_entropy: self.addresses.anti_entropy.clone(),
            mover: self.addresses.mover.clone(),
            due: self.state.due.clone(),
            bridge: self.bridge.clone(),
            recorder: self.recorder.clone(),
            shared: self.shared.clone(),
            space: self.state.full_disks.own().clone(),
            page_cache_bytes: Box::new(move || pages.bytes()),
            walks: self.state.walks.clone(),
        };
        let NodeState { context, settings, identity, fatal, peers, .. } = self.state.clone();
        let rpc = self.first_rpc(callers::PEER_STATUS);
        let exchange = StatusExchange::new(&settings, context.clock, rpc, peers);
        Membership::new(settings, identity, deps, fatal, exchange)
    }

    fn notifier(&self) -> Notifier {
        let NodeState { peers, watched, job_workers, suspected, due, .. } = self.state.clone();
        let bridge = self.bridge.clone();
        Notifier::new(self.context(), bridge, peers, watched, job_workers, suspected, due)
    }

    fn ring_service(&self) -> RingService {
        let deps = RingDeps {
            node: self.context(),
            settings: self.state.settings.clone(),
            identity: self.state.identity.clone(),
            bridge: self.bridge.clone(),
            routers: self.addresses.submissions(),
            replica: self.addresses.replica.clone(),
            mover: self.addresses.mover.clone(),
            peers: self.state.peers.clone(),
            space: self.state.full_disks.own().clone(),
            fatal: self.state.fatal.clone(),
            slot_bits: self.state.slot_bits,
        };
        RingService::new(deps, self.first_rpc(callers::RING))
    }

    fn mover(&self) -> Mover {
        let deps = MoverDeps {
            node: self.context(),
            routers: self.addresses.submissions(),
            replica: self.addresses.replica.clone(),
            bridge: self.bridge.sender(),
            space: self.state.full_disks.own().clone(),
            walks: self.state.walks.clone(),
        };
        Mover::new(deps, self.first_rpc(callers::MOVER))
    }

    fn anti_entropy(&self) -> AntiEntropy {
        let NodeState { context, settings, is_voter, .. } = &self.state;
        let ring = context.ring.get();
        let catch_up =
            CatchUp::new(context.me, ring.clone(), !is_voter, self.first_rpc(callers::CATCH_UP));
        let ages = (settings.tombstone_grace, settings.longest_lifetime());
        let has_chains = settings.replication == Replication::Chain;
        let sweep = Sweep::new(context.me, ring.clone(), ages, self.first_rpc(callers::SWEEP))
            .collecting_leftovers(has_chains && !is_broken(Rule::LeftoverTombstones));
        let deps = AntiEntropyDeps {
            sweep_index: self.state.sweep_index.clone(),
            shared: self.shared.clone(),
            node: self.context(),
            routers: self.addresses.submissions(),
            replica: self.addresses.replica.clone(),
            membership: self.addresses.membership.clone().recipient(),
            bridge: self.bridge.sender(),
            recorder: self.recorder.clone(),
            space: self.state.full_disks.own().clone(),
            transactions: self.transactions(Initiator::Recovery),
            walks: self.state.walks.clone(),
        };
        AntiEntropy::new(deps, catch_up, sweep, ring, self.state.has_chains())
    }

    fn scan(&self) -> Scan {
        let deps = ScanDeps {
            node: self.context(),
            routers: self.addresses.submissions(),
            replica: self.addresses.replica.clone(),
            bridge: self.bridge.sender(),
            transactions: self.transactions(Initiator::Recovery),
        };
        let Settings { mut read_quorum, mut write_quorum, deadline, .. } = self.state.settings;
        let has_chains = self.state.has_chains();
        if has_chains {
            // With chains, only the tail answers a listing.
            (read_quorum, write_quorum) = (1, 1);
        }
        let replicas = self.state.settings.ring.replicas();
        let config = scan::Config { replicas, read_quorum, write_quorum, has_chains, deadline };
        Scan::new(deps, config, self.first_rpc(callers::SCAN))
    }
}

fn quarantine(outbox: &Outbox) -> QuarantineSync {
    let Outbox { me, entities, value_bytes_max, .. } = *outbox;
    let (clock, notifier) = (outbox.clock.clone(), outbox.notifier.clone());
    let transactions = outbox.transactions.clone();
    QuarantineSync { me, clock, transactions, entities, value_bytes_max, notifier }
}
