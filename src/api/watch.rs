//! Entity watches: deliver an entity's latest state whenever it changes.
//!
//! A node reads the entity after each write notification, and also polls in case a notification was
//! lost. The reads are linearizable and sequential, so a watcher never sees an older state after a
//! newer one.

use super::requests::ApiRequest;
use super::{Failed, Ring};
use simpledynamo_actors::execution::Executor;
use simpledynamo_actors::{
    entity::{self, Entity},
    messages::{NodeHandle, RouteNotification},
    replica::watchers::WATCH_TTL,
};
use simpledynamo_data::entity::{EntitySnapshot, state};
use simpledynamo_protocol::{
    command::Reply,
    message::{News, Topic},
    record::{Key, Value},
};
use std::{marker::PhantomData, time::Duration};
use tokio::{
    sync::{
        broadcast::{Receiver, error::RecvError},
        watch,
    },
    time::{Instant, sleep, timeout},
};

/// The shortest and the longest pause between reads while no write notification arrives.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The latest state of a watched key. The channel closes when the node stops.
pub(super) type States = watch::Receiver<Option<EntitySnapshot>>;

pub(super) fn start(ring: &Ring, key: Key) -> States {
    let (states_tx, states) = watch::channel(None);
    let _ =
        ring.link.requests.send(ApiRequest::Watch(key, WatchSender { states_tx, version: None }));
    states
}

/// A subscription to an entity's state, returned by [`EntityRef::watch`](super::EntityRef::watch).
pub struct EntityWatch<E> {
    states: States,
    /// Keeps the node or client running.
    _ring: Ring,
    of: PhantomData<fn(E)>,
}

impl<E: Entity> EntityWatch<E> {
    pub(super) fn new(ring: Ring, key: Key) -> EntityWatch<E> {
        EntityWatch { states: start(&ring, key), _ring: ring, of: PhantomData }
    }

    /// Waits until the state differs from the one returned last, and returns the latest state. The
    /// first call returns the current state. Intermediate states may be skipped, but never the
    /// latest.
    ///
    /// While no quorum is available, the call waits. It is cancel safe, so it can be used in
    /// `tokio::select!`.
    ///
    /// # Errors
    /// The node has stopped, or a newer version of the entity type wrote the state.
    pub async fn changed(&mut self) -> Result<E, Failed> {
        self.states.changed().await.map_err(|_| Failed::node_ended())?;
        let seen = self.states.borrow_and_update().clone();
        seen.map_or_else(|| Ok(E::default()), |seen| entity::state(&seen).map_err(Failed::other))
    }
}

/// The sending half of an [`EntityWatch`].
pub(crate) struct WatchSender {
    states_tx: watch::Sender<Option<EntitySnapshot>>,
    pub(super) version: Option<u64>,
}

impl WatchSender {
    /// Publishes the result of a read, unless the state is unchanged.
    pub(super) fn publish(&mut self, reply: &Value) {
        let Some(found) = EntitySnapshot::read(reply) else { return };
        self.version = Some(found.version);
        self.states_tx.send_if_modified(|last| {
            let is_new = last.as_ref().is_none_or(|last| {
                (last.type_version, &last.state) != (found.type_version, &found.state)
            });
            if is_new {
                *last = Some(found);
            }
            is_new
        });
    }

    /// Resolves when the [`EntityWatch`] is dropped.
    pub(super) async fn closed(&self) {
        self.states_tx.closed().await;
    }
}

/// Runs a watch on the embedded node until the [`EntityWatch`] is dropped.
pub(super) async fn watch(node: NodeHandle, executor: Executor, key: Key, mut sender: WatchSender) {
    let mut notifications = node.notifications.subscribe();
    let (mut announced, mut pause) = (None, POLL_INTERVALS.0);
    loop {
        // Under a new ring map, the key may have other replicas.
        let epoch = node.ring.current.get().epoch();
        let is_old = |(at, known): (Instant, u64)| at.elapsed() > WATCH_TTL / 2 || known != epoch;
        if announced.is_none_or(is_old) {
            announced = Some((Instant::now(), epoch));
            let (name, body) = (Value::from(&key[..]), Value::from(&b""[..]));
            let awaited = News { topic: Topic::Awaited, name, body };
            // There may be no local subscriber.
            let _ = node.notifications.send(awaited.clone());
            node.notify.do_send(RouteNotification(awaited));
        }
        // A failed read is retried in the next iteration.
        if let Ok(Reply::Bulk(found)) =
            executor.execute_on_key(&key, state(&key, sender.version)).await.map(Reply::from)
        {
            sender.publish(&found);
            pause = POLL_INTERVALS.0;
        }
        tokio::select! {
            // A random choice would make a simulation irreproducible.
            biased;
            () = sender.closed() => return,
            notified = timeout(pause, written(&mut notifications, &key)) => {
                pause = if notified.is_ok() { POLL_INTERVALS.0 } else { (pause * 2).min(POLL_INTERVALS.1) };
            }
        }
    }
}

async fn written(notifications: &mut Receiver<News>, key: &Key) {
    loop {
        match notifications.recv().await {
            Ok(News { topic: Topic::Written, name, .. }) if name[..] == key[..] => return,
            Ok(_) => {}
            // A dropped notification may have been for this key.
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => sleep(POLL_INTERVALS.1).await,
        }
    }
}
