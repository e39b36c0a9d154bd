//! Connections: runs the operations that a client's [`Pipeline`] starts.
//!
//! Operations are not spawned: the client's task polls them. A single-key command needs no future
//! and no allocation beyond its request, unless it waits for admission.

use super::{
    Executor, StartGuard, conditions::NodeConditions, guard::is_withdrawn, request::Request,
};
use crate::{
    broken::{Rule, is_broken},
    flow::CommandTrace,
};
use futures::{FutureExt, future::LocalBoxFuture};
use simpledynamo_protocol::{
    execution::{
        Body, Route,
        pipeline::{Operation, Pipeline, PipelineMode, Work},
        plan,
    },
    outcome::{CommandError, Outcome},
};
use std::{
    collections::VecDeque,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep};

/// The most unanswered commands of a concurrent pipeline, all of which may be in flight.
pub const CONCURRENT_WINDOW: usize = 128;
/// The same for an ordered pipeline. `MULTI` and its queued commands count too.
const ORDERED_WINDOW: usize = 512;
/// The limit on the values of a connection's unanswered commands.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The length of a suspension of batches, as a multiple of the shortest wait that causes it.
const UNBATCHED_WAITS: u32 = 8;
/// The pause between the tries of a patient command. Most refusals come only after a deadline.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

type Task = LocalBoxFuture<'static, Outcome>;

/// The caller's data about a command, and the executor's.
pub struct CommandState<T> {
    pub tag: T,
    /// The time of the execution, without the wait for earlier commands.
    pub took: Duration,
    bytes: usize,
    start: Option<Box<dyn FnOnce() -> Task>>,
    /// A command keeps its id if an operation returns it unexecuted.
    trace: Option<Box<CommandTrace>>,
    guard: Option<Rc<dyn StartGuard>>,
}

impl<T> CommandState<T> {
    fn new(tag: T, bytes: usize, guard: Option<Rc<dyn StartGuard>>) -> CommandState<T> {
        CommandState { tag, took: Duration::ZERO, bytes, start: None, trace: None, guard }
    }

    fn closed_guard(&self) -> Option<&Rc<dyn StartGuard>> {
        self.guard.as_ref().filter(|guard| !guard.is_open())
    }
}

enum Running {
    Request(Request),
    Steps(LocalBoxFuture<'static, Vec<Outcome>>, Instant),
    /// Waits for the guard of the first command, and may end with its refusal.
    Held(LocalBoxFuture<'static, Option<Outcome>>),
    /// Waits for the next try of an operation that an outage or an overload has refused.
    Paused(Pin<Box<Sleep>>),
}

impl Running {
    fn task(task: Task) -> Running {
        Running::Steps(Box::pin(task.map(|outcome| vec![outcome])), Instant::now())
    }

    /// Runs data commands. Those from the first withdrawn one on return to the pipeline.
    fn commands(outcomes: impl Future<Output = Vec<Outcome>> + 'static) -> Running {
        let executed = outcomes.map(|mut outcomes| {
            outcomes.truncate(outcomes.iter().position(is_withdrawn).unwrap_or(usize::MAX));
            outcomes
        });
        Running::Steps(Box::pin(executed), Instant::now())
    }
}

pub struct Connection<T> {
    pub pipeline: Pipeline<CommandState<T>>,
    executor: Executor,
    running: VecDeque<(Operation, Running)>,
    bytes: usize,
    /// Until then, single-key writes take no locks, because other clients have held up a batch.
    unbatched_until: Option<Instant>,
}

impl<T> Connection<T> {
    #[must_use]
    pub fn new(executor: Executor) -> Connection<T> {
        let mut pipeline = Pipeline::default();
        if is_broken(Rule::OneOperationInFlight) {
            pipeline.mode = PipelineMode::Concurrent;
        }
        Connection { pipeline, executor, running: VecDeque::new(), bytes: 0, unbatched_until: None }
    }

    /// Whether another command may be pushed.
    pub fn has_capacity(&self) -> bool {
        let has_slot = match self.pipeline.mode {
            PipelineMode::Ordered => self.pipeline.len() < ORDERED_WINDOW,
            PipelineMode::Concurrent => {
                self.pipeline.len() < CONCURRENT_WINDOW && !self.awaits_turn()
            }
        };
        has_slot && self.bytes < BYTES_MAX && !self.pipeline.ends_with_barrier()
    }

    /// Whether other work waits for admission while this connection has commands in flight.
    pub fn awaits_turn(&self) -> bool {
        self.pipeline.has_unfinished() && self.executor.node.admission.has_waiters()
    }

    /// Adds a data command or an immediate reply. An ordered command starts at the next poll, so that
    /// the commands behind it can share its route.
    #[inline(always)]
    pub fn push(&mut self, work: Work, guard: Option<Rc<dyn StartGuard>>, tag: T) {
        let (bytes, is_on_key) = match &work {
            Work::Data(command) => (command.size(), matches!(command.body, Body::OnKey(..))),
            _ => (0, false),
        };
        self.bytes += bytes;
        self.pipeline.push(work, CommandState::new(tag, bytes, guard));
        if is_on_key && self.pipeline.mode == PipelineMode::Concurrent {
            self.start_operations();
        }
    }

    /// Adds a task or a message of `bytes` bytes. `start` is called at its turn.
    pub fn push_task(
        &mut self,
        work: Work,
        bytes: usize,
        start: Box<dyn FnOnce() -> Task>,
        guard: Option<Rc<dyn StartGuard>>,
        tag: T,
    ) {
        self.bytes += bytes;
        self.pipeline.push(
            work,
            CommandState { start: Some(start), ..CommandState::new(tag, bytes, guard) },
        );
        self.start_operations();
    }

    /// Drops the last command, which must be a task.
    pub fn cancel_last(&mut self) {
        let cancelled = self.pipeline.cancel_last();
        self.running.retain(|(operation, _)| Some(operation.id) != cancelled);
    }

    /// Passes the outcomes to `reply` in order, until it returns false. `Ready` after any progress.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut reply: impl FnMut(Outcome, CommandState<T>) -> bool,
    ) -> Poll<()> {
        let mut has_progressed = false;
        loop {
            has_progressed |= !self.running.is_empty() && self.poll_running(cx);
            while let Some((outcome, ended)) = self.pipeline.pop() {
                has_progressed = true;
                self.bytes -= ended.bytes;
                if !reply(outcome, ended) {
                    return Poll::Ready(());
                }
            }
            // The caller first adds its buffered commands, which can then join the next operation.
            if has_progressed {
                return Poll::Ready(());
            }
            let was_full = self.pipeline.ends_with_barrier();
            if !self.pipeline.has_waiting() || !self.start_operations() {
                return Poll::Pending;
            }
            has_progressed = was_full && !self.pipeline.ends_with_barrier();
        }
    }

    /// Returns whether any operation has started.
    fn start_operations(&mut self) -> bool {
        let Connection { pipeline, executor, running, .. } = self;
        self.unbatched_until.take_if(|until| *until <= Instant::now());
        // A concurrent pipeline needs no locks to be fast.
        let may_lock = pipeline.mode == PipelineMode::Ordered && self.unbatched_until.is_none();
        let node = NodeConditions { executor, may_lock };
        let before = running.len();
        let may_join = |state: &CommandState<T>| state.closed_guard().is_none();
        while let Some(operation) =
            pipeline.start_next(may_join, |first, behind| plan(first, behind, &node))
        {
            running.push_back((operation, start(executor, pipeline, operation)));
        }
        running.len() > before
    }

    /// Returns whether any operation has ended.
    fn poll_running(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.running.len();
        let mut oldest_pending = u64::MAX;
        let mut at = 0;
        while let Some((operation, running)) = self.running.get_mut(at) {
            let operation = *operation;
            match running {
                // The reply has to wait anyway, and no other command waits for it.
                Running::Request(Request::Sent(_))
                    if operation.id > oldest_pending && !self.pipeline.has_waiting() => {}
                Running::Request(request) => {
                    if let Poll::Ready(end) = request.poll_unpin(cx) {
                        let Ok(completed) = end else {
                            self.finish(at, None);
                            continue;
                        };
                        let slot = self.pipeline.first_of(operation);
                        let Some((Work::Data(command), tag)) =
                            slot.map(|it| (&it.work, &mut it.tag))
                        else {
                            break;
                        };
                        tag.took = completed.as_ref().map_or(Duration::ZERO, |it| it.took);
                        let executor = self.executor.clone().guarded(tag.guard.clone());
                        match executor.complete(command, completed) {
                            Ok(outcome) => self.finish_or_pause(at, [outcome]),
                            Err(rest) => *running = Running::commands(rest.map(|it| vec![it])),
                        }
                        continue;
                    }
                }
                Running::Held(refusal) => {
                    if let Poll::Ready(refusal) = refusal.poll_unpin(cx) {
                        self.finish(at, refusal);
                        continue;
                    }
                }
                Running::Steps(work, since) => {
                    if let Poll::Ready(outcomes) = work.poll_unpin(cx) {
                        let took = since.elapsed();
                        self.pipeline
                            .members(operation)
                            .take(outcomes.len())
                            .for_each(|it| it.tag.took += took);
                        if matches!(operation.route, Some(Route::Batch(2..) | Route::Run(_))) {
                            self.note_batch(&outcomes, took);
                        }
                        self.finish_or_pause(at, outcomes);
                        continue;
                    }
                }
                Running::Paused(pause) => {
                    if pause.poll_unpin(cx).is_ready() {
                        // The pipeline leaves out the commands whose guards have closed meanwhile.
                        if self
                            .pipeline
                            .members(operation)
                            .any(|it| it.tag.closed_guard().is_some())
                        {
                            self.finish(at, None);
                        } else {
                            *running = start(&self.executor, &mut self.pipeline, operation);
                        }
                        continue;
                    }
                }
            }
            oldest_pending = oldest_pending.min(operation.id);
            at += 1;
        }
        self.running.len() < before
    }

    /// Suspends batches after one has waited for keys that may be those of other clients.
    fn note_batch(&mut self, outcomes: &[Outcome], took: Duration) {
        let wait = self.executor.node.optional_wait(1);
        let has_shared_outage =
            || outcomes.iter().all(Result::is_ok) && !self.executor.caller.reaches_all_peers();
        if took >= wait && (outcomes.is_empty() || has_shared_outage()) {
            self.unbatched_until = Some(Instant::now() + UNBATCHED_WAITS * wait);
        }
    }

    /// Ends an operation, unless it had no effect and its first command waits for outages to end.
    #[inline]
    fn finish_or_pause(
        &mut self,
        at: usize,
        outcomes: impl AsRef<[Outcome]> + IntoIterator<Item = Outcome>,
    ) {
        let is_refused = |it: &Outcome| it.as_ref().is_err_and(CommandError::is_unavailable);
        if outcomes.as_ref().first().is_some_and(is_refused)
            && outcomes.as_ref().iter().all(is_refused)
            && let Some((operation, running)) = self.running.get_mut(at)
            && operation.route.is_some()
            && let Some(first) = self.pipeline.first_of(*operation)
            && first.tag.guard.as_ref().is_some_and(|guard| guard.is_patient())
        {
            *running = Running::Paused(Box::pin(sleep(RETRY_PAUSE)));
        } else {
            self.finish(at, outcomes);
        }
    }

    fn finish(&mut self, at: usize, outcomes: impl IntoIterator<Item = Outcome>) {
        let removed = if at == 0 { self.running.pop_front() } else { self.running.remove(at) };
        let Some((operation, _)) = removed else { return };
        let mode = self.pipeline.mode;
        if is_broken(Rule::RefusedBehindUnknown) {
            self.pipeline.mode = PipelineMode::Concurrent;
        }
        self.pipeline.finish(operation, outcomes);
        self.pipeline.mode = mode;
    }
}

fn start<T>(
    executor: &Executor,
    pipeline: &mut Pipeline<CommandState<T>>,
    operation: Operation,
) -> Running {
    if let Some(guard) = pipeline.first_of(operation).and_then(|it| it.tag.closed_guard().cloned())
    {
        pipeline.hold(operation);
        let refusal = async move { guard.opened().await.err().map(|why| Err(why.into())) };
        return Running::Held(Box::pin(refusal));
    }
    if let (Some(Route::Single), Some(slot)) = (operation.route, pipeline.first_of(operation))
        && let (Work::Data(command), None) = (&slot.work, &slot.tag.trace)
        && let Body::OnKey(key, operation) = &command.body
        && let executor = executor.clone().guarded(slot.tag.guard.clone())
        && let Ok(request) = executor.request(key, operation, command.keep, None)
    {
        return Running::Request(request);
    }
    let route = operation.route.unwrap_or(Route::Local);
    let mut commands = Vec::new();
    let mut traces = Vec::new();
    let mut guards = Vec::new();
    for slot in pipeline.members(operation) {
        if let Some(start) = slot.tag.start.take() {
            return Running::task(start());
        }
        let Work::Data(command) = &slot.work else { continue };
        traces.push(**slot.tag.trace.get_or_insert_with(|| Box::new(executor.begin(command))));
        commands.push(command.clone());
        guards.extend(slot.tag.guard.clone());
    }
    let guard = (!guards.is_empty()).then(|| Rc::new(guards) as Rc<dyn StartGuard>);
    let executor = executor.clone().guarded(guard);
    Running::commands(async move { executor.run(route, &commands, &traces).await })
}
