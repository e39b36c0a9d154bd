//! Entity watches: each replica of a watched entity notifies the watchers when it stores a new state.
//! In a large ring it does the same for the keys on which clients are blocked.
//!
//! The writer thread collects the changed keys, and a task sends the notifications in batches. An
//! entity that changes a thousand times a second thus causes at most about 200 notifications a
//! second.

use crate::messages::{Broadcast, OfferJob, RouteNotification, SendToPeers};
use actix::Recipient;
use parking_lot::Mutex;
use simpledynamo_data::entity::topics::is_topic;
use simpledynamo_protocol::{
    message::{News, Topic},
    record::{Key, Record, Value},
    ring::NodeId,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{
        Notify,
        broadcast::{self, error::RecvError},
    },
    time::{Instant, sleep},
};

pub use simpledynamo_protocol::clients::interests::WATCH_TTL;

/// The pause between two batches of notifications.
const PAUSE: Duration = Duration::from_millis(5);
/// The most watched keys. Watchers of further keys rely on polling.
const KEYS_MAX: usize = 100_000;

/// The keys that any node watches. Cheap to clone, and usable from any thread.
#[derive(Clone, Default)]
pub(crate) struct WatchedKeys(Arc<WatchTable>);

#[derive(Default)]
struct WatchTable {
    /// Whether any key may be watched. If not, writes skip the lock.
    any: AtomicBool,
    keys: Mutex<BTreeMap<Key, Instant>>,
    /// Like `any` and `keys`, for the keys on which clients are blocked.
    any_awaited: AtomicBool,
    awaited: Mutex<BTreeSet<Key>>,
    written: Mutex<BTreeSet<Key>>,
    changed: Notify,
}

/// Notifies the watchers on this node and on its peers.
#[derive(Clone)]
pub(crate) struct WatchNotifier {
    pub(crate) watched: WatchedKeys,
    pub(crate) notifications: broadcast::Sender<News>,
    pub(crate) route: Recipient<RouteNotification>,
    pub(crate) offer: Recipient<OfferJob>,
    pub(crate) broadcast: Recipient<Broadcast>,
    pub(crate) send: Recipient<SendToPeers>,
}

impl WatchedKeys {
    /// Schedules the notifications for a commit. Reads must be able to see it already.
    pub(crate) fn committed<'a>(
        &self,
        changes: impl Iterator<Item = (&'a Key, Option<&'a Record>, Option<&'a Record>)>,
    ) {
        if !self.0.any.load(Relaxed) && !self.0.any_awaited.load(Relaxed) {
            return;
        }
        for (key, old, new) in changes {
            let is_entity = new.or(old).is_some_and(|record| record.datum.is_entity());
            let is_watched = (is_entity || is_topic(key)) && self.0.keys.lock().contains_key(key);
            let has_changed = || old.map(|it| &it.datum) != new.map(|it| &it.datum);
            if is_watched || (self.0.awaited.lock().contains(key) && has_changed()) {
                self.0.written.lock().insert(key.clone());
                self.0.changed.notify_one();
            }
        }
    }

    pub(super) fn has_awaited(&self) -> bool {
        self.0.any_awaited.load(Relaxed)
    }

    /// Like [`WatchedKeys::committed`], for a member of a key group.
    pub(super) fn member_changed(&self, key: &Key) {
        if self.0.awaited.lock().contains(key) {
            self.0.written.lock().insert(key.clone());
            self.0.changed.notify_one();
        }
    }

    pub(crate) fn add_awaited(&self, key: Key) {
        self.0.awaited.lock().insert(key);
        self.0.any_awaited.store(true, Relaxed);
    }

    pub(crate) fn remove_awaited(&self, keys: &[Key]) {
        let mut awaited = self.0.awaited.lock();
        for key in keys {
            awaited.remove(key);
        }
        self.0.any_awaited.store(!awaited.is_empty(), Relaxed);
    }

    fn watch(&self, key: Key) {
        let (now, mut keys) = (Instant::now(), self.0.keys.lock());
        if keys.len() < KEYS_MAX || keys.contains_key(&key) {
            keys.insert(key, now + WATCH_TTL);
        }
        self.0.any.store(true, Relaxed);
    }

    fn expire(&self) {
        let mut keys = self.0.keys.lock();
        keys.retain(|_, until| *until > Instant::now());
        self.0.any.store(!keys.is_empty(), Relaxed);
    }
}

impl WatchNotifier {
    pub(crate) async fn run(self) {
        let mut heard = self.notifications.subscribe();
        let mut expired_at = Instant::now();
        loop {
            tokio::select! {
                            // A random choice would make a simulation irreproducible.
                            biased;
                            notifications = heard.recv() => match notifications {
                                // Only an `Awaited` notification with an empty body asks to watch an entity.
                                // One with a body comes from a blocking command, which for a topic cannot
            // rely on the writer's notification.
                                Ok(News { topic: Topic::Awaited, name, body }) if body.is_empty() || is_topic(&name) => {
                                    self.watched.watch(Key::from(&name[..]));
                                }
                                Ok(_) | Err(RecvError::Lagged(_)) => {}
                                Err(RecvError::Closed) => return,
                            },
                            () = self.watched.0.changed.notified() => {
                                let written = std::mem::take(&mut *self.watched.0.written.lock());
                                for key in &written {
                                    self.route.do_send(RouteNotification(self.notify_locally(key)));
                                }
                                sleep(PAUSE).await;
                            }
                        }
            if expired_at.elapsed() > WATCH_TTL {
                self.watched.expire();
                expired_at = Instant::now();
            }
        }
    }

    /// Asks a key's replicas to notify this node of its changes, for [`WATCH_TTL`].
    pub(crate) fn watch(&self, key: &Key) {
        let body = Value::from(&b""[..]);
        let news = News { topic: Topic::Awaited, name: Value::from(&key[..]), body };
        // `Err`: there is no local subscriber.
        let _ = self.notifications.send(news.clone());
        self.route.do_send(RouteNotification(news));
    }

    /// Notifies all nodes that a key may have changed.
    pub(crate) fn broadcast(&self, key: &Key) {
        self.broadcast.do_send(Broadcast(self.notify_locally(key)));
    }

    /// Offers a job to the worker of a node, or else of all nodes.
    pub(crate) fn offer_job(&self, key: &Key, me: NodeId, worker: Option<NodeId>) {
        if let Some(worker) = worker {
            return self.notify_node(written(key), me, worker);
        }
        self.notify_locally(key);
        self.offer.do_send(OfferJob(key.clone()));
    }

    pub(crate) fn notify_node(&self, news: News, me: NodeId, node: NodeId) {
        if node == me {
            // `Err`: there is no local subscriber.
            let _ = self.notifications.send(news);
        } else {
            self.send.do_send(SendToPeers(vec![node], news.into()));
        }
    }

    fn notify_locally(&self, key: &Key) -> News {
        let news = written(key);
        // `Err`: there is no local subscriber.
        let _ = self.notifications.send(news.clone());
        news
    }
}

fn written(key: &Key) -> News {
    News { topic: Topic::Written, name: Value::from(&key[..]), body: Value::from(&b""[..]) }
}
