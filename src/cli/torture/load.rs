//! Closed-loop clients, which run the harness's workload and record the history.
//!
//! Each client has one connection. It moves to the next node after a failure, and occasionally to a
//! random node, so that a recovered node gets clients again. A lost connection or a timeout is an
//! unknown outcome.

use super::{
    super::client::{Client, Reply as RespReply},
    TortureState,
    bank::classify_last,
    expected_errors::{FaultMark, LATE_REPLY},
    faults::FAULT_DURATION,
    large,
    slices::key,
};
use crate::processes::codec::{classify, to_args};
use simpledynamo_actors::harness::{Asker, Mix, Rng};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    command::{Command, Condition, Reply},
    record::Key,
};
use std::{io, rc::Rc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a client waits for a reply beyond the cluster's deadline.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// The pause after all nodes have refused a connection.
const PAUSE: Duration = Duration::from_millis(20);
/// After each operation, a client moves to a random node with a chance of one in this number.
const CHANGE_ONE_IN: u64 = 200;

pub(super) struct LoadClient {
    asker: Asker,
    node: usize,
    shared: Rc<TortureState>,
    connection: Option<Client>,
    rng: Rng,
}

impl LoadClient {
    pub(super) fn new(id: u32, shared: Rc<TortureState>) -> LoadClient {
        let rng = Rng::new(shared.seed, u64::from(id) + 1);
        let node = usize::try_from(id).unwrap_or(0) % shared.cluster.nodes.len();
        LoadClient { asker: Asker::new(id), node, shared, connection: None, rng }
    }

    pub(super) async fn work(mut self) {
        let mix = Mix::default();
        while self.shared.running() && self.connected().await {
            let slice = self.shared.slices.borrow_mut().begin();
            let index = usize::try_from(self.rng.below(self.shared.keys as u64)).unwrap_or(0);
            let (key, counts) = key(slice, index);
            let command = self.asker.command(&key, counts, &mix, &mut self.rng);
            let command = large::adapt(index, command);
            let operation = match self.lost(&key, &command) {
                Some(lost) => lost,
                None => self.execute(key, command).await,
            };
            self.asker.saw(&operation.key, &operation.outcome);
            let noted = self.shared.slices.borrow_mut().end(slice, operation);
            if let Err(failure) = noted {
                self.shared.fail(failure);
            }
            self.maybe_move();
        }
    }

    /// `--lose-one-in`: fakes an acknowledged write that was never sent.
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

    pub(super) fn go_to(&mut self, node: usize) {
        self.node = node % self.shared.cluster.nodes.len();
        self.connection = None;
    }

    /// Connects, to another node if necessary. Returns `false` if the run has failed meanwhile.
    pub(super) async fn connected(&mut self) -> bool {
        let shared = Rc::clone(&self.shared);

        let mut refused = 0;
        while self.connection.is_none() {
            if shared.has_failed() {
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

    /// Runs one operation on the current connection, and updates the statistics.
    pub(super) async fn execute(&mut self, key: Key, command: Command) -> Operation {
        let shared = Rc::clone(&self.shared);
        let before = shared.faults.borrow().mark();
        let (began, call) = (Instant::now(), shared.now());
        let answer = match to_args(&key, &command) {
            Ok(args) => {
                let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                self.send(&args, self.reply_timeout()).await
            }
            Err(error) => Err(error),
        };
        let at = shared.now();
        let (outcome, error) = classify(answer);
        let disturbed = shared.faults.borrow().disturbed(self.node, before);
        let coordinator = shared.coordinator(&key);
        shared.stats.borrow_mut().operation(coordinator, &outcome, began.elapsed(), disturbed);
        self.handle_error(&outcome, error, !command.is_read(), (before, began));
        let returned = (outcome != Outcome::Unknown).then_some(at);
        Operation { client: self.asker.id, key, command, call, returned, outcome }
    }

    /// Sends commands in one pipeline. Only the first error is counted, because it may cause others.
    pub(super) async fn pipeline(&mut self, commands: Vec<(Key, Command)>) -> Vec<Operation> {
        let start = (self.shared.faults.borrow().mark(), Instant::now());
        let call = self.shared.now();
        let limit = self.reply_timeout() + FAULT_DURATION.end;
        let Some(connection) = &mut self.connection else { return Vec::new() };
        let all: Vec<_> =
            commands.iter().flat_map(|(key, command)| to_args(key, command)).collect();
        let all = all.iter().map(|args| Vec::from_iter(args.iter().map(Vec::as_slice)));
        let mut failure = connection.send_all(all, limit).await.err();
        let mut operations = Vec::new();
        let mut first_error = None;
        for (key, command) in commands {
            let answer = match failure.take() {
                Some(error) => Err(error),
                None => connection.read_reply(limit).await,
            };
            failure = answer.as_ref().err().map(|error| error.kind().into());
            let (outcome, error) = classify(answer);
            first_error = first_error.or(error.map(|error| (outcome.clone(), error)));
            let returned = Some(self.shared.now());
            operations.push(Operation {
                client: self.asker.id,
                key,
                command,
                call,
                returned,
                outcome,
            });
        }
        if let Some((outcome, error)) = first_error {
            self.handle_error(&outcome, Some(error), true, start);
        }
        operations
    }

    fn reply_timeout(&self) -> Duration {
        self.shared.cluster.deadline + TIMEOUT_MARGIN
    }

    async fn send(&mut self, args: &[&[u8]], reply_timeout: Duration) -> io::Result<RespReply> {
        match &mut self.connection {
            Some(client) => client.call(args, reply_timeout).await,
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Records `error`, if any, and moves to the next node unless the command got a result.
    fn handle_error(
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
        self.shared.stats.borrow_mut().error(error, expected);
    }

    /// Sends a command that is not part of the history; only its errors are counted. The timeout
    /// exceeds the longest fault, to distinguish a late reply from a missing one.
    pub(super) async fn request(&mut self, args: &[&str]) -> Outcome {
        let (before, began) = (self.shared.faults.borrow().mark(), Instant::now());
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let (outcome, error) =
            classify_last(self.send(&args, self.reply_timeout() + FAULT_DURATION.end).await);
        if error.is_none() && began.elapsed() > self.reply_timeout() {
            self.count(LATE_REPLY.to_owned(), true, (before, began));
        }
        self.handle_error(&outcome, error, true, (before, began));
        outcome
    }

    /// Sends a command for which an error reply is the correct result.
    pub(super) async fn request_expecting_error(
        &mut self,
        args: &[&str],
        timeout: Duration,
    ) -> Outcome {
        let start = (self.shared.faults.borrow().mark(), Instant::now());
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let (outcome, error) = classify(self.send(&args, timeout).await);
        if !matches!(outcome, Outcome::Reply(_)) {
            self.handle_error(&outcome, error, true, start);
        }
        outcome
    }

    pub(super) fn maybe_move(&mut self) {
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

    /// Closes the connection, which discards an open transaction.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }

    pub(super) fn shared(&self) -> Rc<TortureState> {
        Rc::clone(&self.shared)
    }
}
