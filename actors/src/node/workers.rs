//! Threads of shards: how they come to run, and end.

use super::{Addresses, Shard};
use crate::{
    bridge::Links,
    common::{
        clock::Clock,
        metrics::Metrics,
        shards::{Pulse, Shards, Share},
        threads::claim_thread,
    },
    coordinator::CoordinatorDeps,
    flow::Twin,
    replica::{Front, Queue, Replica},
    router::{Router, RouterPart},
    settings::Settings,
    storage::{CachedStore, Store, fatal::Fatal, space::Shortage},
};
use actix::{Arbiter, AsyncContext, Context};
use std::{io, sync::Arc};
use tokio::sync::oneshot;

/// Where the actors of shards run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardPlace {
    /// Each on a thread of its own.
    Threads,
    /// On this thread: a simulation sees every message.
    #[cfg_attr(not(feature = "harness"), expect(dead_code, reason = "simulations only"))]
    Here,
}

/// What the actors of a shard are made of; any thread may make them.
#[derive(Clone)]
pub(super) struct ShardParts {
    pub(super) settings: Settings,
    pub(super) incarnation: u64,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) twin: Twin,
    pub(super) links: Links,
    pub(super) store: Arc<CachedStore<Arc<dyn Store>>>,
    pub(super) queue: Queue,
    pub(super) fatal: Fatal,
    pub(super) pulse: Arc<Pulse>,
    pub(super) shortage: Shortage,
    pub(super) addresses: Addresses,
}

/// The contexts of a shard's actors, before these run.
#[derive(Default)]
struct ShardContexts {
    router: Context<Router>,
    replica: Context<Replica>,
}

impl ShardContexts {
    fn shard(&self) -> Shard {
        Shard::new(self.router.address(), self.replica.address())
    }

    /// On the shard's own thread.
    fn run(self, share: Share, parts: ShardParts) {
        let router = self.shard().tray;
        let ShardParts { settings, incarnation, clock, metrics, store, queue, fatal, .. } = parts;
        let recorder = parts.twin.open();
        let bridge = parts.links.outlet(recorder.clone());
        let locals = parts.addresses.locals(&recorder);
        let (me, outlet) = (settings.me, bridge.clone());
        let replica = Front::new(me, store, queue, false, outlet, locals, fatal);
        self.replica.run(Replica::new(replica.clone()).apart());
        let ways = CoordinatorDeps { me, clock, router, replica, bridge, metrics, recorder };
        let part = RouterPart { share, pulse: Some(parts.pulse), shortage: parts.shortage };
        let detector = parts.addresses.detector;
        self.router.run(Router::new(settings, incarnation, part, ways, detector));
    }
}

/// Shards that have addresses and wait for what they are made of.
pub(super) struct WaitingShards {
    addresses: Shards<Shard>,
    parts: Vec<oneshot::Sender<ShardParts>>,
    threads: Threads,
}

impl WaitingShards {
    /// Prepares so many; none where there are to be none.
    ///
    /// # Errors
    /// The operating system's, where it gives no thread.
    pub(super) async fn prepare(
        count: usize,
        place: ShardPlace,
    ) -> io::Result<Option<WaitingShards>> {
        let (mut addresses, mut parts) = (Vec::new(), Vec::new());
        let mut threads = Threads::default();
        for index in 0..count {
            let share = Share { index, of: count };
            let (tell, told) = oneshot::channel();
            let (give, given) = oneshot::channel();
            let life = move || async move {
                claim_thread();
                let contexts = ShardContexts::default();
                // Err: this node is stopping.
                if tell.send(contexts.shard()).is_ok()
                    && let Ok(parts) = given.await
                {
                    contexts.run(share, parts);
                }
            };
            match place {
                ShardPlace::Here => drop(actix::spawn(life())),
                ShardPlace::Threads => {
                    let arbiter = Arbiter::try_new()?;
                    arbiter.spawn_fn(|| drop(actix::spawn(life())));
                    threads.0.push(arbiter);
                }
            }
            addresses.push(told.await.map_err(|_| io::Error::other("a shard did not start"))?);
            parts.push(give);
        }
        let waiting = |addresses| WaitingShards { addresses, parts, threads };
        Ok(Shards::all(addresses).map(waiting))
    }

    /// Where they can be reached.
    pub(super) fn addresses(&self) -> Shards<Shard> {
        self.addresses.clone()
    }

    /// Lets them run; gives their threads.
    pub(super) fn run(self, parts: &ShardParts) -> Threads {
        for give in self.parts {
            // Err: this node is stopping.
            let _ = give.send(parts.clone());
        }
        self.threads
    }
}

/// The threads of shards; they end when this is dropped.
#[derive(Default)]
pub(super) struct Threads(Vec<Arbiter>);

impl Threads {
    /// Ends them and waits for it.
    pub(super) async fn end(mut self) {
        for thread in std::mem::take(&mut self.0) {
            thread.stop();
            // Err: it panicked, which the panic hook has told.
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        for thread in &self.0 {
            thread.stop();
        }
    }
}
