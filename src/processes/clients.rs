//! Clients of real processes. Each runs one operation at a time, at a random available node, and
//! records the outcome in the history.
//!
//! If the node was killed during an operation, the history just gets an unknown outcome. Any other
//! failure is also listed in `Cluster::refused`.

use super::{
    codec::{classify, to_args},
    stalls::StallDetector,
};
use crate::{
    config::Cluster,
    local::client::{Client, Reply as RespReply},
};
use simpledynamo_actors::harness::{Asker, Mix, Rng};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    command::{Command, Reply},
    record::Key,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io,
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::time::{Instant, sleep};

/// The reply timeout: longer than a node's deadline plus any pause.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client sleeps if no node is available.
const PAUSE: Duration = Duration::from_millis(5);
/// The length limit of the lists of refused operations.
const REFUSED_MAX: usize = 20;

/// A node's state as the clients see it.
#[derive(Default)]
pub(super) struct Availability {
    /// Whether clients may use the node. Set once it serves, and cleared before it is killed.
    pub(super) open: Cell<bool>,
    /// Incremented before each kill.
    pub(super) kills: Cell<u32>,
    /// Whether the node's process is running and not paused.
    pub(super) awake: Cell<bool>,
}

/// The state that all clients of a run share. They all run on one thread.
pub(super) struct ClientsState {
    pub(super) cluster: Rc<Cluster>,
    pub(super) availability: Vec<Availability>,
    start: Instant,
    /// The number of completed operations.
    pub(super) ended: Cell<u64>,
    pub(super) operations: RefCell<Vec<Operation>>,
    pub(super) refused: RefCell<Vec<String>>,
    pub(super) refused_outside_stalls: RefCell<Vec<String>>,
    pub(super) stalls: Rc<StallDetector>,
}

impl ClientsState {
    pub(super) fn new(cluster: Rc<Cluster>, stalls: Rc<StallDetector>) -> ClientsState {
        ClientsState {
            availability: cluster.nodes.iter().map(|_| Availability::default()).collect(),
            cluster,
            start: Instant::now(),
            ended: Cell::new(0),
            operations: RefCell::default(),
            refused: RefCell::default(),
            refused_outside_stalls: RefCell::default(),
            stalls,
        }
    }

    /// Returns the microseconds since the start of the run.
    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Adds a started operation to the history, and returns its index.
    fn begin(&self, operation: Operation) -> usize {
        let mut operations = self.operations.borrow_mut();
        operations.push(operation);
        operations.len() - 1
    }

    fn end(&self, index: usize, outcome: &Outcome) {
        let now = self.now();
        if let Some(operation) = self.operations.borrow_mut().get_mut(index) {
            operation.returned = (*outcome != Outcome::Unknown).then_some(now);
            operation.outcome = outcome.clone();
        }
    }

    pub(super) fn is_awake(&self, node: usize) -> bool {
        self.availability.get(node).is_some_and(|state| state.awake.get())
    }

    pub(super) fn is_open(&self, node: usize) -> bool {
        self.availability.get(node).is_some_and(|state| state.open.get())
    }

    pub(super) fn kills(&self, node: usize) -> u32 {
        self.availability.get(node).map_or(0, |state| state.kills.get())
    }

    fn refuse(&self, node: usize, what: &str, stalled: bool) {
        let Some(node) = self.cluster.nodes.get(node) else { return };
        let note = |list: &RefCell<Vec<String>>| {
            if list.borrow().len() < REFUSED_MAX {
                list.borrow_mut().push(format!("{}: {what}", node.id));
            }
        };
        note(&self.refused);
        if !stalled {
            note(&self.refused_outside_stalls);
        }
    }

    fn open(&self) -> Vec<usize> {
        (0..self.availability.len()).filter(|node| self.is_open(*node)).collect()
    }
}

/// One connection per node, each with the node's kill count at the time of connecting.
#[derive(Default)]
pub(super) struct Connections(BTreeMap<usize, (Client, u32)>);

impl Connections {
    /// Returns the connection to a node, and reconnects if the node was killed since.
    async fn to(&mut self, node: usize, shared: &ClientsState) -> io::Result<&mut Client> {
        let kills = shared.kills(node);
        let old = self.0.remove(&node).filter(|(_, of)| *of == kills);
        let client = match old {
            Some((client, _)) => client,
            None => {
                let password = shared.cluster.password.as_ref().map(|it| it.0.as_str());
                let node_config = shared.cluster.nodes.get(node).ok_or(io::ErrorKind::NotFound)?;
                Client::connect_within(node_config, password, REPLY_TIMEOUT).await?
            }
        };
        Ok(&mut self.0.entry(node).or_insert((client, kills)).0)
    }

    /// Sends a command that is not part of the history.
    pub(super) async fn call(
        &mut self,
        node: usize,
        shared: &ClientsState,
        args: &[&[u8]],
    ) -> io::Result<RespReply> {
        let client = self.to(node, shared).await?;
        let answer = client.call(args, REPLY_TIMEOUT).await;
        if answer.is_err() {
            self.0.remove(&node);
        }
        answer
    }

    /// Runs one operation and records it. Returns the outcome and the error text, if any. An `Err`
    /// means that nothing was sent.
    pub(super) async fn execute(
        &mut self,
        client: u32,
        node: usize,
        shared: &ClientsState,
        (key, command): (Key, Command),
    ) -> io::Result<(Outcome, Option<String>)> {
        let args = to_args(&key, &command)?;
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        self.to(node, shared).await?;
        let index = shared.begin(Operation {
            client,
            key,
            command,
            call: shared.now(),
            returned: None,
            outcome: Outcome::Unknown,
        });
        let (outcome, error) = classify(self.call(node, shared, &args).await);
        shared.end(index, &outcome);
        Ok((outcome, error))
    }
}

/// The state of a group of clients that started together.
pub(super) struct ClientGroup {
    pub(super) shared: Rc<ClientsState>,
    pub(super) mix: Mix,
    /// The number of operations that may still start.
    pub(super) left: Cell<u64>,
    pub(super) in_flight: Cell<u64>,
}

fn wall_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Runs one client until its group has no operations left.
pub(super) async fn work(group: Rc<ClientGroup>, mut asker: Asker, mut rng: Rng) {
    let mut connections = Connections::default();
    loop {
        sleep(group.mix.pause(&mut rng)).await;
        if group.left.get() == 0 {
            return;
        }
        let shared = &group.shared;
        let Some(node) = rng.pick(&shared.open()).copied() else {
            sleep(PAUSE).await;
            continue;
        };
        let kills = shared.kills(node);
        // Failures count only while the node is alive. It is marked unavailable before it is
        // killed, so this check cannot miss a kill.
        let is_alive = || shared.kills(node) == kills && shared.is_open(node);
        let began = Instant::now();
        let stalled = || shared.stalls.stalled_since(began);
        if let Err(error) = connections.to(node, shared).await {
            if is_alive() {
                shared.refuse(node, &format!("cannot be reached: {error}"), stalled());
            }
            continue;
        }
        // The group may have ended while this client was connecting.
        let Some(left) = group.left.get().checked_sub(1) else { return };
        group.left.set(left);
        group.in_flight.set(group.in_flight.get() + 1);
        let (key, command) = asker.next(&group.mix, wall_millis(), &mut rng);
        let request = (key.clone(), command.clone());
        match connections.execute(asker.id, node, shared, request).await {
            Ok((outcome, error)) => {
                asker.saw(&key, &outcome);
                let replied =
                    matches!(&outcome, Outcome::Reply(it) if !matches!(it, Reply::Error(_)));
                if !replied && is_alive() {
                    let why = error.unwrap_or_else(|| outcome.to_string());
                    // A stall of the host can excuse a missing reply, but never a wrong one.
                    let stalled = !matches!(outcome, Outcome::Reply(_)) && stalled();
                    shared.refuse(node, &format!("{command} of {key} → {why}"), stalled);
                }
            }
            // The client connects again if its node was killed while it connected.
            Err(error) if !is_alive() && error.kind() != io::ErrorKind::Unsupported => {}
            Err(error) => shared.refuse(node, &format!("{command} of {key}: {error}"), false),
        }
        group.in_flight.set(group.in_flight.get() - 1);
        shared.ended.set(shared.ended.get() + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_server::{cluster_of, serve};
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    };
    use tokio::sync::Notify;

    /// Runs one client for one operation, and calls `interfere` while it connects. Later
    /// connections fail.
    async fn while_connecting(interfere: impl FnOnce(&ClientGroup)) -> Rc<ClientsState> {
        let has_connected = Arc::new(AtomicBool::new(false));
        let connecting = Arc::new(Notify::new());
        let ended = Arc::new(Notify::new());
        let signals = (connecting.clone(), ended.clone());
        let node = serve(move |words| {
            let (connecting, ended) = signals.clone();
            let has_connected = has_connected.clone();
            async move {
                if words[0] != "PING" {
                    return "$-1\r\n";
                }
                if has_connected.swap(true, Relaxed) {
                    return "no reply of the protocol\r\n";
                }
                connecting.notify_one();
                ended.notified().await;
                "+PONG\r\n"
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let stalls = Rc::new(StallDetector::start(dir.path()).unwrap());
        let shared = Rc::new(ClientsState::new(Rc::new(cluster_of(&[node.await])), stalls));
        shared.availability[0].open.set(true);
        let group = Rc::new(ClientGroup {
            shared: shared.clone(),
            mix: Mix::default(),
            left: Cell::new(1),
            in_flight: Cell::new(0),
        });
        let end = async {
            connecting.notified().await;
            interfere(&group);
            ended.notify_one();
        };
        tokio::join!(work(group.clone(), Asker::new(0), Rng::new(1, 0)), end);
        shared
    }

    #[tokio::test]
    async fn a_client_that_connects_while_its_group_ends_sends_nothing() {
        assert_eq!(while_connecting(|group| group.left.set(0)).await.ended.get(), 0);
    }

    #[tokio::test]
    async fn a_kill_while_a_client_connects_is_no_refusal() {
        let shared = while_connecting(|group| group.shared.availability[0].kills.set(1)).await;
        assert_eq!((shared.ended.get(), shared.operations.borrow().len()), (1, 0));
        assert_eq!(*shared.refused.borrow(), [""; 0]);
    }
}
