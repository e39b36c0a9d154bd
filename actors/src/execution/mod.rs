//! The executor: runs the [`Route`] that the planner has chosen, on the router and on transactions.
//!
//! The Redis server, the entity API, the outbox and simulated clients all execute their commands
//! here. Every route on keys passes admission once. Keyspace events and statistics follow from its
//! outcome in one place, whatever the route.

mod batch;
mod caller;
mod conditions;
mod connection;
mod delegation;
mod guard;
mod multi_key;
mod request;
mod single_key;

pub use caller::Caller;
pub use connection::{CONCURRENT_WINDOW, CommandState, Connection};
pub use guard::StartGuard;
pub use multi_key::{KEYS_IN_FLIGHT, too_long};

use crate::{
    broken::{Rule, is_broken},
    common::{admission::Permit, clock::Clock},
    flow::{BatchTrace, CommandTrace},
    messages::errors,
    transaction::{
        ABANDONED, CANCELLED, Cancellation, RunPause, Transactions, TransactionsInner, TxnDriver,
    },
};
use conditions::NodeConditions;
use simpledynamo_data::{
    commands::execution::{Execution, Stop},
    dispatch::{events, script::ListingRequest},
    frame::Frame,
    operation::{Command, Context},
    value::Key,
};
use simpledynamo_protocol::{
    execution::{Body, DataCommand, Route, key_batch, plan, read_in_order},
    message::Reason,
    outcome::{CommandError, Outcome, Refusal, UNREADABLE},
    overload::admission::Demand,
    ring::NodeId,
};
use std::{rc::Rc, slice};

/// How many patterns one script may list keys for, with `KEYS` or `SCAN`.
const LISTINGS_MAX: usize = 1_024;

/// Executes commands on behalf of one caller. Cheap to clone, and confined to the node's thread.
#[derive(Clone)]
pub struct Executor {
    node: Rc<TransactionsInner>,
    caller: Rc<dyn Caller>,
    is_admitted: bool,
    guard: Option<Rc<dyn StartGuard>>,
    has_ended: Option<Cancellation>,
    run_pause: RunPause,
}

impl Executor {
    pub fn new(transactions: &Transactions, caller: impl Caller + 'static) -> Executor {
        Executor {
            node: Rc::clone(&transactions.0),
            caller: Rc::new(caller),
            is_admitted: false,
            guard: None,
            has_ended: None,
            run_pause: RunPause::default(),
        }
    }

    /// Returns an executor for commands that continue admitted work.
    #[must_use]
    pub fn admitted(self) -> Executor {
        Executor { is_admitted: true, ..self }
    }

    /// Returns an executor whose commands start only while their guard is open.
    #[must_use]
    pub fn guarded(self, guard: Option<Rc<dyn StartGuard>>) -> Executor {
        Executor { guard, ..self }
    }

    /// Waits until the guard is open, and returns an executor for a command of several writes, which
    /// must not stop halfway.
    pub async fn started(self) -> Outcome<Executor> {
        if let Some(guard) = self.guard.as_ref().filter(|guard| !guard.is_open()) {
            guard.opened().await?;
        }
        Ok(self.guarded(None))
    }

    /// Returns an executor whose commands fail with [`CANCELLED`] if `has_ended` holds after a wait.
    #[must_use]
    pub fn unless(self, has_ended: impl Fn() -> bool + 'static) -> Executor {
        Executor { has_ended: Some(Rc::new(has_ended)), ..self }
    }

    fn has_ended(&self) -> bool {
        self.has_ended.as_ref().is_some_and(|has_ended| has_ended())
    }

    /// Whether a command that has waited must be withdrawn.
    fn is_cancelled(&self) -> bool {
        let is_closed = self.guard.as_ref().is_some_and(|guard| !guard.is_open());
        self.has_ended() || (is_closed && !is_broken(Rule::GuardAfterWait))
    }

    /// The same test for the transaction queue, unless it is always false.
    fn cancellation(&self) -> Option<Cancellation> {
        let Some(guard) = self.guard.clone() else { return self.has_ended.clone() };
        let has_ended = self.has_ended.clone();
        Some(Rc::new(move || !guard.is_open() || has_ended.as_ref().is_some_and(|it| it())))
    }

    /// The guard, if the command may outlive its deadline.
    fn follower(&self) -> Option<&Rc<dyn StartGuard>> {
        self.guard.as_ref().filter(|guard| guard.may_follow())
    }

    /// Admits a read of so many keys, and returns the driver for its steps.
    async fn admit_read(
        &self,
        keys: usize,
        first: Option<&Key>,
        trace: BatchTrace,
    ) -> Result<(TxnDriver, Permit), Refusal> {
        if self.spend_allowance(keys)
            && let Some(permit) = self.node.admit_light(Demand { keys, is_write: false }, first)
        {
            return Ok((self.node.traced_driver(keys, trace), permit));
        }
        self.node.admit_read(keys, self.guard.is_some(), trace).await
    }

    /// Charges new work to its client, and returns whether that client is light.
    fn spend_allowance(&self, keys: usize) -> bool {
        self.caller.allowance().is_some_and(|allowance| self.node.admission.spend(allowance, keys))
    }

    #[must_use]
    pub fn me(&self) -> NodeId {
        self.node.me
    }

    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.node.clock
    }

    #[must_use]
    pub fn context(&self) -> Context {
        let micros = self.node.clock.wall_micros();
        Context { wall: micros / 1_000, micros: micros % 1_000, ..self.caller.context() }
    }

    /// Executes a command. If the future is dropped, the command may or may not take effect.
    pub async fn execute(&self, command: DataCommand) -> Outcome {
        let Some(guard) = &self.guard else { return self.execute_once(&command).await };
        loop {
            if !guard.is_open() {
                guard.opened().await?;
                if self.has_ended() {
                    return Err(CANCELLED.into());
                }
            }
            let outcome = self.execute_once(&command).await;
            if !guard::is_withdrawn(&outcome) || self.has_ended() {
                return outcome;
            }
        }
    }

    async fn execute_once(&self, command: &DataCommand) -> Outcome {
        let conditions = NodeConditions { executor: self, may_lock: true };
        let route = plan(command, &[], &conditions);
        if let (Route::Single, Body::OnKey(key, operation)) = (route, &command.body) {
            let completed = self.request(key, operation, command.keep, None)?.await?;
            return match self.complete(command, completed) {
                Ok(outcome) => outcome,
                Err(continuation) => continuation.await,
            };
        }
        let trace = self.begin(command);
        Box::pin(self.run(route, slice::from_ref(command), &[trace]))
            .await
            .pop()
            .unwrap_or(Err(ABANDONED))
    }

    pub async fn execute_on_key(&self, key: &Key, command: Command) -> Outcome {
        let mut command = DataCommand::from(Body::OnKey(key.clone(), command));
        command.keep = self.caller.keeps_traces();
        self.execute(command).await
    }

    /// Gives an id to a client's command that is not one request to the router.
    fn begin(&self, command: &DataCommand) -> CommandTrace {
        match self.caller.is_client() {
            true => self.node.log.begin(command.name(), command.keys(), command.keep),
            false => CommandTrace::default(),
        }
    }

    /// Returns the outcomes of the first commands. The others were not executed.
    async fn run(
        &self,
        route: Route,
        commands: &[DataCommand],
        traces: &[CommandTrace],
    ) -> Vec<Outcome> {
        let (Some(first), Some(&trace)) = (commands.first(), traces.first()) else {
            return Vec::new();
        };
        let outcomes = match (route, &first.body) {
            (Route::Single, Body::OnKey(key, command)) => {
                vec![self.step(key, command, traces).await]
            }
            (Route::KeyBatch(count), Body::OnKey(key, _)) => {
                let Some(combined) = key_batch::combine(commands, self.node.random()) else {
                    return Vec::new();
                };
                key_batch::split(self.step(key, &combined, traces).await, count)
            }
            (Route::Snapshot(count), Body::OnKey(..)) => {
                let keys: Vec<_> = commands.iter().flat_map(DataCommand::keys).collect();
                let batch = self.node.log.batch(traces.iter().copied());
                match self.admit_read(count, keys.first().copied(), batch).await {
                    Ok(_) if self.is_cancelled() => vec![Err(CANCELLED.into())],
                    Ok((driver, _permit)) => {
                        // The reads may wait for locks, so the check follows them too.
                        let outcomes = read_in_order(&driver, &keys).await;
                        if self.is_cancelled() { vec![Err(CANCELLED.into())] } else { outcomes }
                    }
                    Err(text) => vec![Err(text.into()); count],
                }
            }
            (Route::Local, _) => vec![self.run_locally(first, trace).await],
            (Route::Snapshot(_) | Route::KeyByKey, Body::GetAll(_) | Body::CountAll(_)) => {
                vec![self.read_all(first, route, trace).await]
            }
            (Route::Batch(1) | Route::KeyByKey, Body::SetAll(..) | Body::DeleteAll(_)) => {
                vec![self.write_all(first, route, trace).await]
            }
            _ => {
                // Each command publishes its messages and its events before the next one does.
                let results = self.batch(route, commands, traces).await.into_iter().zip(commands);
                let outcomes =
                    results.map(|(result, command)| Ok(self.committed(command, result?)));
                return self.end_all(commands, traces, outcomes).await;
            }
        };
        // The queue counts transactions, because it decides whether they are a run.
        if !matches!(route, Route::Batch(_)) {
            self.node.metrics.routes.add(route, outcomes.len());
        }
        self.end_all(commands, traces, outcomes.into_iter()).await
    }

    async fn end_all(
        &self,
        commands: &[DataCommand],
        traces: &[CommandTrace],
        outcomes: impl ExactSizeIterator<Item = Outcome>,
    ) -> Vec<Outcome> {
        let count = outcomes.len();
        let mut ended = Vec::with_capacity(count);
        for (mut outcome, (command, trace)) in outcomes.zip(commands.iter().zip(traces)) {
            // A request for a listing ends its batch.
            if ended.len() + 1 == count && listing_request(&outcome).is_some() {
                outcome = Box::pin(self.supply_listings(command, *trace, outcome)).await;
            }
            ended.push(self.end(command, *trace, outcome));
        }
        ended
    }

    /// Executes a command that declares no key. A script may still turn out to need keys.
    async fn run_locally(&self, command: &DataCommand, trace: CommandTrace) -> Outcome {
        let Body::Call { args, database, .. } = command.body.clone() else { return Err(ABANDONED) };
        let mut exec =
            Execution::new(self.context(), self.node.random()).publishing().in_database(database);
        // The error of `changes` shows that a script inside the command has aborted the execution.
        let keys = match exec.execute(&args).and_then(|reply| exec.changes().map(|_| reply)) {
            Ok(reply) => {
                exec.published().iter().for_each(|message| self.caller.publish(message));
                return Ok(reply);
            }
            Err(Stop::Error(text)) => return Ok(Frame::Error(text)),
            Err(Stop::Unsupported) => {
                return Err("ERR this node does not support the command".into());
            }
            Err(Stop::Fetch(keys)) => keys,
            Err(Stop::Standalone | Stop::Pages(_)) => Vec::new(),
        };
        self.transact(&Body::Call { args, database, keys: keys.into() }.into(), trace).await
    }

    async fn transact(&self, command: &DataCommand, trace: CommandTrace) -> Outcome {
        let result = self.batch(Route::Batch(1), slice::from_ref(command), &[trace]).await.pop();
        Ok(self.committed(command, result.ok_or(ABANDONED)??))
    }

    /// Executes a script or a transaction again with each listing of keys that it requests.
    async fn supply_listings(
        &self,
        command: &DataCommand,
        trace: CommandTrace,
        mut outcome: Outcome,
    ) -> Outcome {
        let Some(mut args) = listing_request(&outcome).and_then(|_| command.script_args()) else {
            return outcome;
        };
        let mut listed_bytes = 0;
        for listings in 0.. {
            let Some(request) = listing_request(&outcome) else { break };
            if listings == LISTINGS_MAX {
                return Err(format!("ERR the script lists keys for more than {LISTINGS_MAX} patterns; the script had no effect").into());
            }
            args = request.answer(&self.caller.list(&request, &mut listed_bytes).await?, &args);
            let args = Rc::new(if command.has_events { events::wrap(&args) } else { args.clone() });
            let body = Body::Call { args, database: command.database(), keys: Rc::default() };
            outcome = self.run_locally(&body.into(), trace).await;
        }
        outcome
    }

    /// Concludes a command that has an id of its own.
    fn end(&self, command: &DataCommand, trace: CommandTrace, outcome: Outcome) -> Outcome {
        // A read cannot be repeated, because it could see the writes behind it in its batch.
        let outcome = self.conclude(command, certain(command.is_read(), outcome));
        if self.caller.is_client() {
            let reason =
                |it: &CommandError| if it.is_unknown() { "outcome unknown" } else { "not applied" };
            self.node.log.end(trace, outcome.as_ref().err().map(reason));
            self.caller.command_ended(trace.id());
        }
        outcome
    }

    /// Publishes a command's events, counts its lookup, and returns its client's reply.
    #[inline(always)]
    fn conclude(&self, command: &DataCommand, outcome: Outcome) -> Outcome {
        let mut reply = outcome?;
        if command.has_events && matches!(command.body, Body::OnKey(..) | Body::Call { .. }) {
            let (inner, events) = events::split(reply).ok_or(UNREADABLE)?;
            for event in &events {
                match event.publication() {
                    Some(message) => self.caller.publish(&message),
                    None => self.caller.publish_event(command.database(), event),
                }
            }
            reply = inner;
        }
        match (&command.body, &reply) {
            (Body::OnKey(_, command), _) => self.caller.looked_up(command, &reply),
            (Body::GetAll(_), Frame::Array(values)) => {
                values.iter().for_each(|value| self.caller.looked_up(&Command::Get, value));
            }
            (Body::CountAll(keys), Frame::Int(count)) => {
                let found = (0..).take(keys.len()).map(|at: i64| Frame::flag(at < *count));
                found.for_each(|reply| self.caller.looked_up(&Command::Exists, &reply));
            }
            _ => {}
        }
        Ok(command.shape.of(reply))
    }
}

/// Refuses a read whose outcome is unknown, because a read has no effect.
fn certain<T>(is_read: bool, outcome: Outcome<T>) -> Outcome<T> {
    match outcome {
        Err(CommandError::Unknown(_)) if is_read => {
            Err(errors::not_applied(None, Reason::NoQuorum).into())
        }
        outcome => outcome,
    }
}

fn listing_request(outcome: &Outcome) -> Option<ListingRequest> {
    ListingRequest::of(outcome.as_ref().ok()?)
}
