//! Singletons: remote actors that run at one elected node.
//!
//! The candidates and proxies of a node are tasks of its main thread, so a busy actor delays no
//! renewal of its lease.

mod address;
mod candidate;
mod proxy;
#[cfg(test)]
mod tests;

pub use address::SingletonAddr;
pub(super) use candidate::{Candidacy, Term};

use crate::api::{Ring, requests::ApiRequest};
use proxy::ProxyCall;
use simpledynamo_actors::{
    common::log_limit::LogLimiter, execution::Executor, messages::NodeHandle,
};
use simpledynamo_data::value::database::is_reserved;
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::{JoinHandle, spawn_local},
    time::timeout,
};

/// How long a shutdown waits for the release of leases, which would otherwise expire soon.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) enum SingletonRequest {
    Call(String, Box<ProxyCall>),
    /// Ends all candidacies of the node. The sender is dropped afterwards.
    Release(oneshot::Sender<()>),
}

/// The singletons' part of one node.
pub(crate) struct Singletons {
    node: NodeHandle,
    executor: Executor,
    candidates: RefCell<Vec<JoinHandle<()>>>,
    proxies: RefCell<BTreeMap<String, mpsc::UnboundedSender<ProxyCall>>>,
    is_stopping: Cell<bool>,
    log_limiter: LogLimiter,
}

impl Singletons {
    pub(crate) fn new(node: &NodeHandle, executor: &Executor) -> Rc<Singletons> {
        Rc::new(Singletons {
            node: node.clone(),
            // Overload must not prevent a failover. Each task has at most two commands in flight.
            executor: executor.clone().admitted(),
            candidates: RefCell::default(),
            proxies: RefCell::default(),
            is_stopping: Cell::new(false),
            log_limiter: LogLimiter::default(),
        })
    }

    pub(crate) async fn answer(self: &Rc<Self>, request: SingletonRequest) {
        match request {
            SingletonRequest::Call(name, call) => self.forward(name, *call),
            SingletonRequest::Release(done) => {
                self.is_stopping.set(true);
                let released = futures::future::join_all(self.candidates.take());
                let _ = timeout(RELEASE_TIMEOUT, released).await;
                drop(done);
            }
        }
    }

    fn forward(self: &Rc<Self>, name: String, call: ProxyCall) {
        let mut proxies = self.proxies.borrow_mut();
        let queue = proxies.entry(name).or_insert_with_key(|name| {
            let (queue, calls) = mpsc::unbounded_channel();
            spawn_local(proxy::run(self.clone(), name.clone(), calls));
            queue
        });
        // A proxy removes its entry before it ends.
        let _ = queue.send(call);
    }

    async fn execute(&self, (key, command): (Key, Command)) -> Option<Reply> {
        let outcome = self.executor.execute_on_key(&key, command).await;
        // The lease register is left out, because it is unavailable whenever a node starts.
        if let Err(error) = &outcome
            && !is_reserved(&key)
        {
            let why = error.text();
            self.log_limiter.warn(|| format!("the token key {key} is unavailable: {why}"));
        }
        outcome.ok().map(Reply::from)
    }
}

impl Ring {
    /// Hands this node's singletons over to the other candidates, before a shutdown.
    pub(crate) async fn release_singletons(&self) {
        let (done, released) = oneshot::channel();
        if self.requests().send(ApiRequest::Singleton(SingletonRequest::Release(done))).is_ok() {
            let _ = released.await;
        }
    }

    /// Returns a handle whose writes do not depend on the fencing token of a
    /// [singleton](crate::Joining::singleton). They cost less, but a deposed instance can make them.
    #[must_use]
    pub fn unfenced(&self) -> Ring {
        Ring { fence: None, ..self.clone() }
    }
}
