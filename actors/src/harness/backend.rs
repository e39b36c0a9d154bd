//! Implements [`Cluster`] for [`Sim`]: clients, single operations, and inspection of nodes.

use super::{
    Client, Clients, Cluster, Failure, Held, Id, Mix, Pairs, Sim, World, ms, node::ProcessState,
};
use crate::messages::{
    AskStatus, Completed, Execute, LocalPage, NodeHandle, ScanPage, Status, Verdict,
};
use simpledynamo_protocol::{
    checker::history::{History, Operation, Outcome},
    command::{Command, Reply},
    record::{Key, Record},
    ring::NodeId,
};
use std::{
    cell::RefCell, collections::BTreeMap, future::Future, rc::Rc, sync::Arc, time::Duration,
};
use tokio::sync::oneshot;

/// How often an operation is tried while a transaction locks its key.
const TRIES_MAX: usize = 400;
/// The simulated time after which clients count as stuck. Far above any deadline.
const CLIENT_TIMEOUT: Duration = Duration::from_mins(20);
/// The simulated time within which a node must answer [`Sim::inside`].
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The page size of listings.
const ROWS: u32 = 1_000;

impl Sim {
    /// Prepares `count` clients, which send each operation to a random node.
    pub fn clients(&mut self, count: u32) -> Clients<'_, Sim> {
        Cluster::clients(self, count)
    }

    /// Returns a client for single operations at one node.
    pub fn client(&mut self, node: impl Id) -> Client<'_, Sim> {
        let node = self.checked_id(node);
        Cluster::client(self, node)
    }

    /// Sends one operation without waiting for its outcome, which [`Cluster::finish`] collects.
    ///
    /// # Panics
    /// If the node is unknown or down.
    pub fn submit(&mut self, node: impl Id, key: &str, command: Command) {
        let id = self.checked_id(node);
        let now = self.now();
        let World { nodes, clients, .. } = &mut self.world;
        let Some(node) = nodes.get(&id).filter(|node| node.serves()) else {
            panic!("{id} is down")
        };
        let number = clients.add_client();
        clients.submit(number, node, key.into(), command, now);
    }

    /// Returns the status of each running node, except those that are starting or paused.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    pub fn statuses(&mut self) -> Result<BTreeMap<NodeId, Status>, Failure> {
        let result: Rc<RefCell<BTreeMap<NodeId, Status>>> = Rc::default();
        let mut queried = 0;
        for node in self.world.nodes.values().filter(|node| !node.paused) {
            let Some(handle) = node.handle() else { continue };
            let (result, id) = (result.clone(), node.id());
            queried += 1;
            node.spawn(async move {
                if let Ok(status) = handle.status.send(AskStatus).await {
                    result.borrow_mut().insert(id, status);
                }
            });
        }
        let all = result.clone();
        self.run(Duration::from_secs(1), |_| all.borrow().len() == queried)?;
        Ok(result.take())
    }

    /// Returns why the node has stopped itself, or `None` if it has not.
    #[must_use]
    pub fn ended(&self, node: impl Id) -> Option<String> {
        match self.nodes.get(&self.checked_id(node))?.state() {
            ProcessState::Failed(why, _) => Some(why),
            ProcessState::Down | ProcessState::Starting | ProcessState::Running(..) => None,
        }
    }

    /// Returns the record of a key on a node's disk, even if the node is down.
    #[must_use]
    pub fn stored(&self, node: impl Id, key: &str) -> Option<Record> {
        self.stored_key(node, &key.into())
    }

    /// Like `stored`, for any key.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_key(&self, node: impl Id, key: &Key) -> Option<Record> {
        let rows = self.nodes.get(&self.checked_id(node))?.disk.rows();
        rows.into_iter().find(|(of, _)| of == key).map(|(_, record)| record)
    }

    /// Runs one operation without recording it in the history.
    #[doc(hidden)]
    pub fn ask_key(
        &mut self,
        node: NodeId,
        key: Key,
        command: Command,
    ) -> Result<Outcome, Failure> {
        let Some(node) = self.world.nodes.get(&node).filter(|node| node.serves()) else {
            return Ok(Outcome::Unknown);
        };
        let (reply, mut end) = oneshot::channel();
        node.execute(Execute { key, command, keep: false, reply });
        let mut outcome = None;
        let node = node.id();
        let until = self.elapsed() + self.config.deadline;
        self.run(CLIENT_TIMEOUT, |world| {
            outcome = match end.try_recv() {
                Ok(Completed { verdict: Verdict::Reply(reply), .. }) if reply.is_unsupported() => {
                    Some(Outcome::NotApplied)
                }
                Ok(Completed { verdict: Verdict::Reply(reply), .. }) => Some(Outcome::Reply(reply)),
                Ok(Completed {
                    verdict: Verdict::NotApplied(_) | Verdict::DiskFull(_), ..
                }) => Some(Outcome::NotApplied),
                Ok(Completed { verdict: Verdict::Unknown, .. })
                | Err(oneshot::error::TryRecvError::Closed) => Some(Outcome::Unknown),
                Err(oneshot::error::TryRecvError::Empty) => (world.elapsed() >= until
                    && world.stays_paused(node))
                .then_some(Outcome::Unknown),
            };
            outcome.is_some()
        })?;
        outcome.ok_or_else(|| self.failure("an operation never ends"))
    }

    /// Runs `query` inside a node, with the handle that its front ends use. Started clients
    /// continue meanwhile.
    ///
    /// # Errors
    /// The node is down or does not answer, or the run has failed.
    pub fn inside<T: 'static, F: Future<Output = Option<T>> + 'static>(
        &mut self,
        node: NodeId,
        query: impl FnOnce(NodeHandle) -> F,
    ) -> Result<T, Failure> {
        let result: Rc<RefCell<Option<T>>> = Rc::default();
        let running = self.world.nodes.get(&node).and_then(|node| Some((node, node.handle()?)));
        let Some((process, handle)) = running else {
            return Err(self.failure(&format!("{node} is down")));
        };
        let (query, answer) = (query(handle), result.clone());
        process.spawn(async move {
            let found = query.await;
            *answer.borrow_mut() = found;
        });
        self.run(ANSWER_TIMEOUT, |_| result.borrow().is_some())?;
        let result = result.borrow_mut().take();
        result.ok_or_else(|| self.failure(&format!("{node} does not answer")))
    }
}

/// Runs a command at `node`. Returns `None` if the node stops meanwhile.
async fn execute(node: &NodeHandle, key: Key, command: Command) -> Option<Completed> {
    let (reply, end) = oneshot::channel();
    node.execute.do_send(Execute { key, command, keep: false, reply });
    end.await.ok()
}

async fn local(node: NodeHandle) -> Option<Pairs> {
    let (mut pairs, mut from) = (Pairs::new(), Some(0));
    while let Some(at) = from {
        let page = node.local_page.send(LocalPage { from: at, rows: ROWS }).await.ok()?;
        for (key, record) in page.rows {
            if let Some(value) = record.datum.value() {
                pairs.insert(key.to_string(), value.to_string());
            }
        }
        from = page.next;
    }
    Some(pairs)
}

async fn all(node: NodeHandle) -> Option<Pairs> {
    let (mut pairs, mut from) = (Pairs::new(), Some(0));
    while let Some(at) = from {
        let page = node.scan.send(ScanPage::new(at, ROWS)).await.ok()?.ok()?;
        for key in page.keys {
            match execute(&node, key.clone(), Command::Get).await?.verdict {
                Verdict::Reply(Reply::Bulk(value)) => {
                    pairs.insert(key.to_string(), value.to_string());
                }
                // The key was deleted between the listing and the read.
                Verdict::Reply(_) => {}
                Verdict::NotApplied(_) | Verdict::DiskFull(_) | Verdict::Unknown => return None,
            }
        }
        from = page.next;
    }
    Some(pairs)
}

impl Cluster for Sim {
    type Later = World;

    fn seed(&self) -> u64 {
        Sim::seed(self)
    }

    #[track_caller]
    fn after(&mut self, span: Duration, what: impl FnOnce(&mut World) + 'static) {
        self.world.after(span, what);
    }

    fn advance(&mut self, span: Duration) -> Result<(), Failure> {
        Sim::advance(self, span)
    }

    fn until_serving(&mut self) -> Result<(), Failure> {
        Sim::until_serving(self)
    }

    fn heal_and_settle(&mut self) -> Result<(), Failure> {
        Sim::heal_and_settle(self)
    }

    fn begin(&mut self, clients: u32, mix: Mix, operations: u64) {
        let now = self.world.now();
        let world = &mut self.world;
        world.clients.begin(clients, mix, operations, now, &mut world.rng);
    }

    fn progress(&mut self, operations: u64) -> Result<(), Failure> {
        let goal = self.world.clients.ended.saturating_add(operations);
        if self.run(CLIENT_TIMEOUT, |world| world.clients.ended >= goal)? {
            Ok(())
        } else {
            Err(self.failure("an operation never ends"))
        }
    }

    fn finish(&mut self) -> Result<History, Failure> {
        self.world.clients.stop();
        if self.run(CLIENT_TIMEOUT, |world| {
            world.clients.awaited().all(|node| world.stays_paused(node))
        })? {
            Ok(Cluster::history(self))
        } else {
            Err(self.failure("an operation never ends"))
        }
    }

    fn history(&self) -> History {
        History {
            operations: self.world.clients.operations.clone(),
            entities: self.world.all_types,
            trace: self.entity_trace(self.world.all_types).map(Arc::new),
            replay: self.replay(),
        }
    }

    fn refused(&self) -> Vec<String> {
        self.world.clients.refused.clone()
    }

    fn ask(&mut self, node: NodeId, key: &str, command: Command) -> Result<Outcome, Failure> {
        let node = self.checked_id(node);
        let (key, call) = (Key::from(key), self.world.now());
        let command = self.world.clients.traced(command);
        let mut outcome = self.ask_key(node, key.clone(), command.clone())?;
        // Retries while a transaction locks the key, as a front end does.
        for _ in 0..TRIES_MAX {
            if !matches!(outcome, Outcome::Reply(Reply::Txn(_))) {
                break;
            }
            self.advance(ms(5))?;
            outcome = self.ask_key(node, key.clone(), command.clone())?;
        }
        let returned = (outcome != Outcome::Unknown).then(|| self.world.now());
        let recorded = outcome.clone();
        self.world.clients.targets.push(node);
        let done = Operation {
            client: Operation::SINGLE_CLIENT,
            key,
            command,
            call,
            returned,
            outcome: recorded,
        };
        self.world.clients.operations.push(done);
        Ok(outcome)
    }

    fn held(&mut self, node: impl Id, key: &str) -> Result<Option<Held>, Failure> {
        let node = self.checked_id(node);
        if !self.world.is_running(node) {
            return Ok(None);
        }
        let found = self.stored(node, key);
        Ok(found.map(|Record { stamp, datum, .. }| Held { value: datum.value().cloned(), stamp }))
    }

    fn local(&mut self, node: impl Id) -> Result<Pairs, Failure> {
        let node = self.checked_id(node);
        self.inside(node, local)
    }

    fn all(&mut self, node: impl Id) -> Result<Pairs, Failure> {
        let node = self.checked_id(node);
        self.inside(node, all)
    }

    fn holders(&mut self, key: &str) -> Result<Vec<NodeId>, Failure> {
        Ok(self.ring().replicas_of(key.as_bytes()))
    }

    fn explain(&mut self, failure: Failure) -> Failure {
        let replay = self.replay();
        if failure.text.contains(&replay) {
            return failure;
        }
        Failure { text: format!("{failure}\n{replay}") }
    }
}
