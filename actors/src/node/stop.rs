//! Node shutdown, and the report of a fatal error.

use super::{addresses::Addresses, workers::Threads};
use crate::{
    bridge::BridgeHandle,
    flow::{self, Recorder},
    messages::AdoptRing,
    replica::Close,
    storage::{
        CachedStore, Identity, Store,
        fatal::{Fatal, StopReason},
    },
};
use actix::Recipient;
use simpledynamo_protocol::ring::NodeId;
use std::{
    sync::{Arc, Mutex, PoisonError},
    thread::JoinHandle,
};
use tokio::{sync::watch, task::JoinSet};

pub struct Stopper {
    pub(super) bridge: BridgeHandle,
    pub(super) fatal: Fatal,
    pub(super) addresses: Addresses,
    pub(super) threads: Option<Threads>,
    pub(super) writer: Option<JoinHandle<()>>,
    pub(super) store: Arc<CachedStore<Arc<dyn Store>>>,
    pub(super) failed: watch::Receiver<Option<StopReason>>,
    pub(super) identity: Arc<Mutex<Identity>>,
    pub(super) recorder: Recorder,
    pub(super) flow_writer: Option<JoinHandle<()>>,
    /// The background tasks: the outbox and the watch notifications of entities, and the walker of
    /// pages. Dropping the set ends them.
    pub(super) tasks: JoinSet<()>,
}

impl Stopper {
    /// Waits for a fatal error, and returns its description.
    pub async fn failed(&mut self) -> String {
        match self.failed.wait_for(Option::is_some).await {
            Ok(failure) => failure.as_ref().map(|end| end.why.clone()).unwrap_or_default(),
            Err(_) => "the node has ended".to_owned(),
        }
    }

    /// Whether a restart can fix the fatal error.
    #[must_use]
    pub fn may_start_again(&self) -> bool {
        self.failed.borrow().as_ref().is_some_and(|end| end.again)
    }

    #[must_use]
    pub fn bridge(&self) -> BridgeHandle {
        self.bridge.clone()
    }

    #[must_use]
    pub fn adopt_ring(&self) -> Recipient<AdoptRing> {
        self.addresses.ring.clone().recipient()
    }

    #[must_use]
    pub fn fatal(&self) -> Fatal {
        self.fatal.clone()
    }

    /// Shuts down cleanly: closes the bridge, commits the queued work, and records the clean stop.
    pub async fn stop(mut self) {
        self.tasks.abort_all();
        self.bridge.stop();
        self.addresses.replica.do_send(Close);
        for shard in self.addresses.shards.iter() {
            shard.replica.do_send(Close);
        }
        if let Some(writer) = self.writer.take() {
            // `Err`: the thread panicked, which the panic hook has logged.
            let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        }
        if let Some(threads) = self.threads {
            threads.end().await;
        }
        let reader = self.recorder.reader();
        self.recorder.node_event(flow::Event::Stop, NodeId(0), |_| {});
        reader.close();
        if let Some(writer) = self.flow_writer.take() {
            // `Err`: the thread panicked, which the panic hook has logged.
            let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        }
        let store = self.store.clone();
        match tokio::task::spawn_blocking(log::inherit(move || store.settle())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                return log::warn!("the last writes could not be synced: {error}");
            }
            // The task panicked, which the panic hook has logged.
            Err(_) => return,
        }
        let noted = self.identity.lock().unwrap_or_else(PoisonError::into_inner).stop_clean();
        if let Err(error) = noted {
            log::warn!("the clean shutdown could not be recorded: {error}");
        }
    }
}
