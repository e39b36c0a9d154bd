//! Entities that somebody watches, here or at another node. Each node that keeps a copy tells all others when it has
//! stored a new one.
//!
//! The writer thread notes what it commits, and a task of the node tells. What is noted while it tells goes out together, so
//! an entity that changes a thousand times a second costs no more than some two hundred messages.

use crate::messages::TellAll;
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

/// How long others are told of an entity unless somebody asks for it again.
pub const AWAITED_FOR: Duration = Duration::from_secs(60);
/// The pause after others were told.
const PAUSE: Duration = Duration::from_millis(5);
/// Keys that are known to be awaited. Whoever awaits more of them looks by himself.
const KEYS_MAX: usize = 100_000;

/// Entities that somebody watches; cheap to clone, for any thread.
#[derive(Clone, Default)]
pub(crate) struct WatchedKeys(Arc<Awaited>);

#[derive(Default)]
struct Awaited {
    /// Whether there may be any: so nobody else's write waits for the lock.
    any: AtomicBool,
    keys: Mutex<BTreeMap<Key, Instant>>,
    written: Mutex<BTreeSet<Key>>,
    changed: Notify,
}

/// What tells the watchers of one node, and those of all others.
#[derive(Clone)]
pub(crate) struct WatchNotifier {
    pub(crate) awaited: WatchedKeys,
    pub(crate) news: broadcast::Sender<News>,
    pub(crate) others: Recipient<TellAll>,
}

impl WatchedKeys {
    /// This node has stored a key anew.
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

    fn await_key(&self, key: Key) {
        let (now, mut keys) = (Instant::now(), self.0.keys.lock());
        if keys.len() < KEYS_MAX || keys.contains_key(&key) {
            keys.insert(key, now + AWAITED_FOR);
        }
        self.0.any.store(true, Relaxed);
    }

    /// Forgets those that nobody has asked for again.
    fn tidy(&self) {
        let mut keys = self.0.keys.lock();
        keys.retain(|_, until| *until > Instant::now());
        self.0.any.store(!keys.is_empty(), Relaxed);
    }
}

impl WatchNotifier {
    /// Tells for as long as the node lives.
    pub(crate) async fn run(self) {
        let mut heard = self.news.subscribe();
        let mut tidied = Instant::now();
        loop {
            tokio::select! {
                news = heard.recv() => match news {
                    // An announcement with a body is about a blocking command, not an entity.
                    Ok(News { topic: Topic::Awaited, name, body }) if body.is_empty() => {
                        self.awaited.await_key(Key::from(&name[..]));
                    }
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
                () = self.awaited.0.changed.notified() => {
                    let written = std::mem::take(&mut *self.awaited.0.written.lock());
                    written.iter().for_each(|key| self.tell(key));
                    sleep(PAUSE).await;
                }
            }
            if tidied.elapsed() > AWAITED_FOR {
                self.awaited.tidy();
                tidied = Instant::now();
            }
        }
    }

    /// Tells watchers, here and elsewhere, that a key is worth a look.
    pub(crate) fn tell(&self, key: &Key) {
        let body = Value::from(&b""[..]);
        let news = News { topic: Topic::Written, name: Value::from(&key[..]), body };
        // Err: nobody listens here.
        let _ = self.news.send(news.clone());
        self.others.do_send(TellAll(news));
    }
}
