//! Entity watches: each replica of a watched entity notifies all nodes when it stores a new state.
//!
//! The writer thread collects the changed keys, and a task sends the notifications in batches. An
//! entity that changes a thousand times a second thus causes at most about 200 notifications a
//! second.

use crate::messages::Broadcast;
use actix::Recipient;
use parking_lot::Mutex;
use simpledynamo_protocol::{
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

/// A watch expires after this time unless it is renewed.
pub const WATCH_TTL: Duration = Duration::from_secs(60);
/// The pause between two batches of notifications.
const PAUSE: Duration = Duration::from_millis(5);
/// The most watched keys. Watchers of further keys rely on polling.
const KEYS_MAX: usize = 100_000;

/// The entities that any node watches. Cheap to clone, and usable from any thread.
#[derive(Clone, Default)]
pub(crate) struct WatchedKeys(Arc<WatchTable>);

#[derive(Default)]
struct WatchTable {
    /// Whether any key may be watched. If not, writes skip the lock.
    any: AtomicBool,
    keys: Mutex<BTreeMap<Key, Instant>>,
    written: Mutex<BTreeSet<Key>>,
    changed: Notify,
}

/// Notifies the watchers on this node and on all peers.
#[derive(Clone)]
pub(crate) struct WatchNotifier {
    pub(crate) watched: WatchedKeys,
    pub(crate) notifications: broadcast::Sender<News>,
    pub(crate) others: Recipient<Broadcast>,
}

impl WatchedKeys {
    /// Schedules a notification if `key` is watched. The writer calls it for each key of a commit.
    pub(crate) fn written(&self, key: &Key, old: Option<&Record>, new: Option<&Record>) {
        if !self.0.any.load(Relaxed) {
            return;
        }
        let is_entity = |record: &Record| record.datum.is_entity();
        if new.or(old).is_some_and(is_entity) && self.0.keys.lock().contains_key(key) {
            self.0.written.lock().insert(key.clone());
            self.0.changed.notify_one();
        }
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
                notifications = heard.recv() => match notifications {
                    // Only an `Awaited` notification with an empty body asks to watch an entity.
                    // One with a body comes from a blocking command.
                    Ok(News { topic: Topic::Awaited, name, body }) if body.is_empty() => {
                        self.watched.watch(Key::from(&name[..]));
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

    /// Notifies the watchers on all nodes that a key may have changed.
    pub(crate) fn notify(&self, key: &Key) {
        let body = Value::from(&b""[..]);
        let notifications = News { topic: Topic::Written, name: Value::from(&key[..]), body };
        // `Err`: there is no local subscriber.
        let _ = self.notifications.send(notifications.clone());
        self.others.do_send(Broadcast(notifications));
    }
}
