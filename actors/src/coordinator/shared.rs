//! What the coordinators of one router share, and what the router sees of each without asking it.

use crate::{common::shards::Share, coordinator::cache::KnownCache, settings::Settings};
use simpledynamo_protocol::{
    message::{Ask, askers},
    record::{Key, dedup::Watermarks},
    register::proposer::{Config, Known},
    ring::Ring,
    time::Time,
};
use std::cell::{Cell, RefCell};

/// Request time-outs after which a round is given up. Any two of three replicas end a round early,
/// so only an overload or a double failure makes it wait. Under an overload a further round would
/// only add to it.
const ROUND: u32 = 5;

/// What the coordinators of one router share.
pub(crate) struct CoordinatorShared {
    ring: Ring,
    /// Without replicas.
    config: Config,
    /// Was never used before.
    next_ask: Cell<Ask>,
    routers: u64,
    pub(crate) known: RefCell<KnownCache>,
    pub(crate) watermarks: RefCell<Watermarks>,
    /// True while no peer is suspected.
    pub(crate) calm: Cell<bool>,
    /// No coordinator wants to be woken earlier.
    pub(crate) first_wake: Cell<Option<Time>>,
}

impl CoordinatorShared {
    pub(crate) fn new(settings: &Settings, incarnation: u64, share: Share) -> CoordinatorShared {
        let config = Config {
            me: settings.me,
            replicas: Vec::new(),
            read_quorum: settings.read_quorum,
            write_quorum: settings.write_quorum,
            round_timeout: settings.request_timeout * ROUND,
            value_bytes_max: settings.limits.value_bytes,
            entities: settings.entities,
            contended: false,
        };
        let asker = askers::FIRST_COORDINATOR + share.index as u64;
        CoordinatorShared {
            ring: settings.ring.clone(),
            config,
            next_ask: Cell::new(Ask { incarnation, asker, n: 0 }),
            routers: share.of as u64,
            known: RefCell::new(KnownCache::one_of(share.of)),
            watermarks: RefCell::default(),
            calm: Cell::new(true),
            first_wake: Cell::new(None),
        }
    }

    /// What a proposer for the key is made of. A ballot that is known leaves the cache, so no two proposers have it.
    pub(super) fn hand_out(&self, key: &Key) -> (Config, Known, Ask) {
        let config = Config { replicas: self.ring.replicas_of_key(key).to_vec(), ..self.config };
        let ask = self.next_ask.get();
        self.next_ask.set(Ask { asker: ask.asker + self.routers, ..ask });
        (config, self.known.borrow_mut().take(key), ask)
    }

    /// A coordinator wants to be woken at this time.
    pub(crate) fn wake_by(&self, at: Time) {
        self.first_wake.set(Some(self.first_wake.get().map_or(at, |first| first.min(at))));
    }
}

/// What a router sees of one coordinator.
#[derive(Default)]
pub(crate) struct DoorSign {
    /// Requests and answers in its mailbox.
    pub(crate) unread: Cell<usize>,
    /// When it wants to be woken. `None`: no request waits and no round is under way.
    pub(crate) wake_at: Cell<Option<Time>>,
}

impl DoorSign {
    /// Whether the coordinator does nothing until the router sends it a request.
    pub(crate) fn is_idle(&self) -> bool {
        self.unread.get() == 0 && self.wake_at.get().is_none()
    }
}
