//! Actor addresses, which exist before the actors run.

use crate::{
    backup::SnapshotService,
    common::shards::Shards,
    detector::Detector,
    flow::Recorder,
    membership::Membership,
    messages::{Execute, MessageBatcher, Routers, Submission},
    notifier::Notifier,
    pages::PageService,
    replica::{LocalRecipients, Mover, Replica, anti_entropy::AntiEntropy},
    ring::RingService,
    router::{Router, scan::Scan},
    transaction::LeaseManager,
};
use actix::{Addr, AsyncContext, Context, Recipient};

/// The actors' contexts, before the actors run.
#[derive(Default)]
pub(super) struct Contexts {
    pub(super) router: Context<Router>,
    pub(super) replica: Context<Replica>,
    pub(super) detector: Context<Detector>,
    pub(super) membership: Context<Membership>,
    pub(super) notifier: Context<Notifier>,
    pub(super) anti_entropy: Context<AntiEntropy>,
    pub(super) scan: Context<Scan>,
    pub(super) leases: Context<LeaseManager>,
    pub(super) pages: Context<PageService>,
    pub(super) snapshots: Context<SnapshotService>,
    pub(super) ring: Context<RingService>,
    pub(super) mover: Context<Mover>,
}

impl Contexts {
    pub(super) fn addresses(&self, workers: Option<Shards<Shard>>) -> Addresses {
        let own = || Shard::new(self.router.address(), self.replica.address());
        Addresses {
            shards: workers.unwrap_or_else(|| own().into()),
            replica: self.replica.address(),
            detector: self.detector.address(),
            membership: self.membership.address(),
            notifier: self.notifier.address(),
            anti_entropy: self.anti_entropy.address(),
            scan: self.scan.address(),
            leases: self.leases.address(),
            pages: self.pages.address(),
            snapshots: self.snapshots.address(),
            ring: self.ring.address(),
            mover: self.mover.address(),
        }
    }
}

#[derive(Clone)]
pub(super) struct Shard {
    pub(super) router: Addr<Router>,
    pub(super) batcher: MessageBatcher,
    pub(super) submissions: MessageBatcher<Submission>,
    /// The shard's replica actor, which answers queries for the shard's keys.
    pub(super) replica: Addr<Replica>,
}

impl Shard {
    pub(super) fn new(router: Addr<Router>, replica: Addr<Replica>) -> Shard {
        let batcher = MessageBatcher::new(router.clone().recipient());
        Shard {
            batcher,
            submissions: MessageBatcher::new(router.clone().recipient()),
            router,
            replica,
        }
    }
}

#[derive(Clone)]
pub(super) struct Addresses {
    pub(super) shards: Shards<Shard>,
    /// The main replica, which sends committed answers and handles node-wide messages.
    pub(super) replica: Addr<Replica>,
    pub(super) detector: Addr<Detector>,
    pub(super) membership: Addr<Membership>,
    pub(super) notifier: Addr<Notifier>,
    pub(super) anti_entropy: Addr<AntiEntropy>,
    pub(super) scan: Addr<Scan>,
    pub(super) leases: Addr<LeaseManager>,
    pub(super) pages: Addr<PageService>,
    pub(super) snapshots: Addr<SnapshotService>,
    pub(super) ring: Addr<RingService>,
    pub(super) mover: Addr<Mover>,
}

impl Addresses {
    pub(super) fn locals(&self, recorder: &Recorder) -> LocalRecipients {
        LocalRecipients {
            routers: self.routers(),
            anti_entropy: self.anti_entropy.clone().recipient(),
            mover: self.mover.clone().recipient(),
            scan: self.scan.clone().recipient(),
            membership: self.membership.clone().recipient(),
            recorder: recorder.clone(),
        }
    }

    pub(super) fn routers(&self) -> Shards<MessageBatcher> {
        self.shards.map(|shard| shard.batcher.clone())
    }

    pub(super) fn submissions(&self) -> Routers {
        self.shards.map(|shard| shard.submissions.clone())
    }

    pub(super) fn executors(&self) -> Shards<Recipient<Execute>> {
        self.shards.map(|shard| shard.router.clone().recipient())
    }
}
