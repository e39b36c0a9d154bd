//! Watches: each replica of a watched entity notifies the watchers when it stores a new state. In a
//! large ring it does the same for the keys on which clients are blocked.
//!
//! The writer thread collects the changed keys, and a task sends the notifications in batches. An
//! entity that changes a thousand times a second thus causes at most about 200 notifications a
//! second.

use crate::{
    membership::Membership,
    messages::{self, Broadcast},
};
use actix::Addr;
use parking_lot::Mutex;
use simpledynamo_protocol::{
    clients::interests::WATCHED_KEYS_MAX,
    message::{News, Topic},
    record::{Key, Record, Value},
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

/// The keys that any node watches. Cheap to clone, and usable from any thread.
#[derive(Clone, Default)]
pub(crate) struct WatchedKeys(Arc<WatchTable>);

#[derive(Default)]
struct WatchTable {
    /// Whether any key may be watched. If not, writes skip the lock.
    any: AtomicBool,
    /// The end of each watch, and whether it covers values other than entities.
    keys: Mutex<BTreeMap<Key, (Instant, bool)>>,
    written: Mutex<BTreeSet<Key>>,
    changed: Notify,
}

/// Notifies the watchers on this node and on its peers.
#[derive(Clone)]
pub(crate) struct WatchNotifier {
    pub(crate) watched: WatchedKeys,
    pub(crate) notifications: broadcast::Sender<News>,
    pub(crate) membership: Addr<Membership>,
}

impl WatchedKeys {
    /// Whether a change of `key` needs a notification.
    pub(crate) fn covers(&self, key: &Key, old: Option<&Record>, new: Option<&Record>) -> bool {
        let is_entity = || new.or(old).is_some_and(|record| record.datum.is_entity());
        self.0.any.load(Relaxed)
            && self.0.keys.lock().get(key).is_some_and(|(_, all)| *all || is_entity())
    }

    /// Schedules the notifications for a commit that reads can see.
    pub(crate) fn written(&self, keys: Vec<Key>) {
        if !keys.is_empty() {
            self.0.written.lock().extend(keys);
            self.0.changed.notify_one();
        }
    }

    pub(crate) fn watch(&self, key: Key, covers_all_types: bool) {
        let (now, mut keys) = (Instant::now(), self.0.keys.lock());
        if keys.len() < WATCHED_KEYS_MAX || keys.contains_key(&key) {
            let watch = keys.entry(key).or_insert((now, false));
            *watch = (now + WATCH_TTL, watch.1 || covers_all_types);
        }
        self.0.any.store(true, Relaxed);
    }

    fn expire(&self) {
        let mut keys = self.0.keys.lock();
        keys.retain(|_, (until, _)| *until > Instant::now());
        self.0.any.store(!keys.is_empty(), Relaxed);
    }
}

impl WatchNotifier {
    pub(crate) async fn run(self) {
        let mut heard = self.notifications.subscribe();
        let mut expired_at = Instant::now();
        loop {
            tokio::select! {
                notifications = heard.recv() => match notifications {
                    // Only an `Awaited` notification with an empty body asks to watch an entity.
                    // One with a body comes from a blocking command.
                    Ok(News { topic: Topic::Awaited, name, body }) if body.is_empty() => {
                        self.watched.watch(Key::from(&name[..]), false);
                    }
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
                () = self.watched.0.changed.notified() => {
                    let written = std::mem::take(&mut *self.watched.0.written.lock());
                    written.iter().for_each(|key| self.notify(key));
                    sleep(PAUSE).await;
                }
            }
            if expired_at.elapsed() > WATCH_TTL {
                self.watched.expire();
                expired_at = Instant::now();
            }
        }
    }

    /// Notifies the watchers of a key that it may have changed, or a worker that a job is due.
    pub(crate) fn notify(&self, key: &Key) {
        self.membership.do_send(messages::Notify(self.notify_locally(key)));
    }

    /// Like [`WatchNotifier::notify`], but reaches every node.
    pub(crate) fn broadcast(&self, key: &Key) {
        self.membership.do_send(Broadcast(self.notify_locally(key)));
    }

    fn notify_locally(&self, key: &Key) -> News {
        let body = Value::from(&b""[..]);
        let news = News { topic: Topic::Written, name: Value::from(&key[..]), body };
        // `Err`: there is no local subscriber.
        let _ = self.notifications.send(news.clone());
        news
    }
}
