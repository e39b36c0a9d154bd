//! Watching an entity: its newest state, again and again.
//!
//! A node looks when news come that the entity was stored anew, and now and then in case one was lost. Each look is a read
//! like any other, and comes after the one before. So no state is older than one that was seen.

use super::{Failed, Ring, asker::KeyAsker};
use simpledynamo_actors::{
    entity::{self, Entity},
    messages::{NodeHandle, TellAll},
    replica::watchers::AWAITED_FOR,
};
use simpledynamo_data::entity::{SeenState, state};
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

/// The first and the longest pause between two looks where no news come.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// What an entity is like, as often as that changes.
pub struct EntityWatch<E> {
    states: watch::Receiver<Option<SeenState>>,
    /// The node, or the guest, lives as long as somebody watches.
    _ring: Ring,
    of: PhantomData<fn(E)>,
}

impl<E: Entity> EntityWatch<E> {
    pub(super) fn new(ring: Ring) -> (EntityWatch<E>, Watching) {
        let (tell, states) = watch::channel(None);
        (EntityWatch { states, _ring: ring, of: PhantomData }, Watching { tell, version: None })
    }

    /// Waits until the entity has another state than the one that was returned last, and returns the newest. The first call
    /// returns what the entity is like now. States that follow each other quickly are left out, never the last one.
    ///
    /// While too few nodes live to read the entity, it waits. It may be dropped and called again, as in `tokio::select!`.
    ///
    /// # Errors
    /// The node has ended, or the state was written by a newer version of this type.
    pub async fn changed(&mut self) -> Result<E, Failed> {
        let ended = |_| Failed::NotHandled("the node has ended".to_owned());
        self.states.changed().await.map_err(ended)?;
        let seen = self.states.borrow_and_update().clone();
        seen.map_or_else(
            || Ok(E::default()),
            |seen| entity::state(&seen).map_err(Failed::NotHandled),
        )
    }
}

/// Where the states go that somebody watches for.
pub(super) struct Watching {
    tell: watch::Sender<Option<SeenState>>,
    /// The version that was seen last.
    pub(super) version: Option<u64>,
}

impl Watching {
    /// Takes in what a look has found. A write that leaves the state as it was is no news.
    pub(super) fn found(&mut self, reply: &Value) {
        let Some(found) = SeenState::read(reply) else { return };
        self.version = Some(found.version);
        self.tell.send_if_modified(|last| {
            let is_new = last
                .as_ref()
                .is_none_or(|last| (last.form, &last.state) != (found.form, &found.state));
            if is_new {
                *last = Some(found);
            }
            is_new
        });
    }

    /// Returns once nobody watches any more.
    pub(super) async fn is_over(&self) {
        self.tell.closed().await;
    }
}

/// Watches from a node until nobody wants to know.
pub(super) async fn watch(node: NodeHandle, asker: KeyAsker, key: Key, mut watching: Watching) {
    let mut news = node.news.subscribe();
    let (mut asked, mut pause) = (None, PAUSES.0);
    loop {
        if asked.is_none_or(|asked: Instant| asked.elapsed() > AWAITED_FOR / 2) {
            asked = Some(Instant::now());
            let (name, body) = (Value::from(&key[..]), Value::from(&b""[..]));
            let awaited = News { topic: Topic::Awaited, name, body };
            // Err: nobody listens here.
            let _ = node.news.send(awaited.clone());
            node.tell_all.do_send(TellAll(awaited));
        }
        // Where it cannot be read, it may be a moment later.
        if let Ok(Reply::Bulk(found)) = asker.ask(&key, state(&key, watching.version)).await {
            watching.found(&found);
            pause = PAUSES.0;
        }
        tokio::select! {
            () = watching.is_over() => return,
            told = timeout(pause, written(&mut news, &key)) => {
                pause = if told.is_ok() { PAUSES.0 } else { (pause * 2).min(PAUSES.1) };
            }
        }
    }
}

/// Waits until some node tells that it has stored the key anew.
async fn written(news: &mut Receiver<News>, key: &Key) {
    loop {
        match news.recv().await {
            Ok(News { topic: Topic::Written, name, .. }) if name[..] == key[..] => return,
            Ok(_) => {}
            // What is gone may have been about this key.
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => sleep(PAUSES.1).await,
        }
    }
}
