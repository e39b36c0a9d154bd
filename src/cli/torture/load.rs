//! Clients that work in closed loops and record what they saw.
//!
//! Each is a task with one connection. It goes to the next node when it loses its connection or is
//! told that nothing could be done, and now and then to any node, so that all five have clients
//! again after a fault. A lost connection, or no answer in time, is an unknown outcome.
//!
//! What they ask is the harness's own mix: counters and texts, and every value written blindly is
//! written once only.

use super::{
    super::client::{Client, Reply as Answer},
    Shared,
    accounts::of_last,
    excuses::{FaultMark, LATE_REPLY},
    faults::LASTS,
    slices::key,
};
use crate::processes::words::{spell, understand};
use simpledynamo_actors::harness::{Asker, Mix, Rng};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    command::{Command, Condition, Reply},
    record::Key,
};
use std::{io, rc::Rc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a client waits for an answer beyond the cluster's deadline.
const SPARE: Duration = Duration::from_secs(1);
/// Pause after every node has refused a connection.
const PAUSE: Duration = Duration::from_millis(20);
/// A client changes its node once in so many operations.
const CHANGE_ONE_IN: u64 = 200;

/// A client.
pub(super) struct Worker {
    asker: Asker,
    node: usize,
    shared: Rc<Shared>,
    connection: Option<Client>,
    rng: Rng,
}

impl Worker {
    /// Client `id`, which begins at some node.
    pub(super) fn new(id: u32, shared: Rc<Shared>) -> Worker {
        let rng = Rng::new(shared.seed, u64::from(id) + 1);
        let node = usize::try_from(id).unwrap_or(0) % shared.cluster.nodes.len();
        Worker { asker: Asker::new(id), node, shared, connection: None, rng }
    }

    /// Works until it is told to stop.
    pub(super) async fn work(mut self) {
        let mix = Mix::default();
        while self.shared.running() && self.connected().await {
            let slice = self.shared.slices.borrow_mut().begin();
            let index = usize::try_from(self.rng.below(self.shared.keys as u64)).unwrap_or(0);
            let (key, counts) = key(slice, index);
            let command = self.asker.command(&key, counts, &mix, &mut self.rng);
            let operation = match self.lost(&key, &command) {
                Some(lost) => lost,
                None => self.perform(key, command).await,
            };
            self.asker.saw(&operation.key, &operation.outcome);
            let noted = self.shared.slices.borrow_mut().end(slice, operation);
            if let Err(failure) = noted {
                self.shared.fail(failure);
            }
            self.wander();
        }
    }

    /// A write that is acknowledged and never sent, where a test of the judge wants it so.
    fn lost(&mut self, key: &Key, command: &Command) -> Option<Operation> {
        let unconditional = matches!(command, Command::Set { condition: Condition::Always, .. });
        let one_in = self.shared.lose_one_in.filter(|_| unconditional)?;
        (self.rng.below(one_in) == 0).then(|| Operation {
            client: self.asker.id,
            key: key.clone(),
            command: command.clone(),
            call: self.shared.now(),
            returned: Some(self.shared.now()),
            outcome: Outcome::Reply(Reply::Ok),
        })
    }

    /// Talks to another node from now on.
    pub(super) fn go_to(&mut self, node: usize) {
        self.node = node % self.shared.cluster.nodes.len();
        self.connection = None;
    }

    /// Waits for a connection to a node, its own first; false where the run ends before.
    pub(super) async fn connected(&mut self) -> bool {
        let shared = Rc::clone(&self.shared);

        let mut refused = 0;
        while self.connection.is_none() {
            if shared.given_up() {
                return false;
            }
            let Some(node) = shared.cluster.nodes.get(self.node) else { return false };
            let (before, began) = (shared.faults.borrow().mark(), Instant::now());
            match Client::connect(node, shared.password()).await {
                Ok(client) => self.connection = Some(client),
                Err(error) => {
                    let disturbed = shared.faults.borrow().disturbed(self.node, before);
                    if !disturbed && !shared.stall_excuses(began) {
                        shared.unexpected(format!("node {} cannot be reached: {error}", node.id));
                    }
                    self.go_to(self.node + 1);
                    refused += 1;
                    if refused % shared.cluster.nodes.len() == 0 {
                        sleep(PAUSE).await;
                    }
                }
            }
        }
        true
    }

    /// Does one operation on the connection there is, and tells the figures.
    pub(super) async fn perform(&mut self, key: Key, command: Command) -> Operation {
        let shared = Rc::clone(&self.shared);
        let before = shared.faults.borrow().mark();
        let (began, call) = (Instant::now(), shared.now());
        let answer = match spell(&key, &command) {
            Ok(words) => {
                let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                self.send(&words, self.patience()).await
            }
            Err(error) => Err(error),
        };
        let at = shared.now();
        let (outcome, error) = understand(answer);
        let disturbed = shared.faults.borrow().disturbed(self.node, before);
        let coordinator = shared.coordinator(&key);
        shared.figures.borrow_mut().operation(coordinator, &outcome, began.elapsed(), disturbed);
        self.note(&outcome, error, !command.is_read(), (before, began));
        let returned = Some(at).filter(|_| outcome != Outcome::Unknown);
        Operation { client: self.asker.id, key, command, call, returned, outcome }
    }

    /// How long a reply may take.
    fn patience(&self) -> Duration {
        self.shared.cluster.deadline + SPARE
    }

    async fn send(&mut self, words: &[&[u8]], patience: Duration) -> io::Result<Answer> {
        match &mut self.connection {
            Some(client) => client.call(words, patience).await,
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Tells the figures of an error, and leaves a node that could not say what was done.
    fn note(
        &mut self,
        outcome: &Outcome,
        error: Option<String>,
        writes: bool,
        start: (FaultMark, Instant),
    ) {
        let Some(text) = error else { return };
        if matches!(outcome, Outcome::Reply(_)) {
            return self.shared.unexpected(text);
        }
        self.count(text, writes, start);
        self.go_to(self.node + 1);
    }

    fn count(&self, error: String, writes: bool, (before, began): (FaultMark, Instant)) {
        let faults = self.shared.faults.borrow();
        let explained =
            faults.explains(&error, self.node, before) || (writes && faults.blocks_writes(before));
        let expected = explained || self.shared.stall_excuses(began);
        self.shared.figures.borrow_mut().error(error, expected);
    }

    /// Asks for anything, as of a transaction; only errors are told to the figures. The client outwaits the
    /// longest fault, so that a late reply is told from a reply that never comes.
    pub(super) async fn ask(&mut self, words: &[&str]) -> Outcome {
        let (before, began) = (self.shared.faults.borrow().mark(), Instant::now());
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let (outcome, error) = of_last(self.send(&words, self.patience() + LASTS.end).await);
        if error.is_none() && began.elapsed() > self.patience() {
            self.count(LATE_REPLY.to_owned(), true, (before, began));
        }
        self.note(&outcome, error, true, (before, began));
        outcome
    }

    /// Sends a command for which an error reply is the correct result.
    pub(super) async fn ask_for_error(&mut self, words: &[&str], timeout: Duration) -> Outcome {
        let start = (self.shared.faults.borrow().mark(), Instant::now());
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let (outcome, error) = understand(self.send(&words, timeout).await);
        if !matches!(outcome, Outcome::Reply(_)) {
            self.note(&outcome, error, true, start);
        }
        outcome
    }

    /// Goes to any node, now and then.
    pub(super) fn wander(&mut self) {
        if self.below(CHANGE_ONE_IN) == 0 {
            self.go_to_any();
        }
    }

    pub(super) fn go_to_any(&mut self) {
        let node = self.below(self.shared.cluster.nodes.len() as u64);
        self.go_to(usize::try_from(node).unwrap_or(0));
    }

    pub(super) fn node(&self) -> usize {
        self.node
    }

    /// Leaves the connection, with whatever was begun on it.
    pub(super) fn hang_up(&mut self) {
        self.connection = None;
    }

    /// A random number below `end`.
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }

    /// The run.
    pub(super) fn shared(&self) -> Rc<Shared> {
        Rc::clone(&self.shared)
    }
}
