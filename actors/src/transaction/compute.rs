//! Script limits: where a transaction's commands execute, and for how long.
//!
//! Commands first execute on the node's thread, with a small budget of steps and pages. One that
//! exceeds it leaves its batch, and restarts on a blocking thread with the full budget. The command
//! of an entity stays in its batch, because every handler needs such a thread.

use super::{driver::TxnDriver, handler_lanes::LanePermit, pages};
use crate::common::handler_slots;
use nix::time::{ClockId, clock_gettime};
use simpledynamo_data::commands::{
    execution::{STEPS_INLINE, STEPS_OFFLOADED},
    interrupt::ScriptInterrupt,
    node_queries::NodeAnswers,
};
use simpledynamo_data::entity::Waiter;
use simpledynamo_protocol::transaction::{TxnOutput, TxnWork};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// The most long scripts that run at the same time. Each can take a core and about 250 MiB.
pub(super) const LONG_SCRIPTS_MAX: usize = 2;
/// The CPU time for all executions of one transaction, in addition to [`REPETITIONS`] times that of
/// the longest. A script is executed again when it uses an undeclared key.
pub(super) const COMPUTE_MAX: Duration = Duration::from_secs(15);
const REPETITIONS: u32 = 4;
/// A batch lets the thread's other tasks run after computing for this long.
const YIELD_AFTER: Duration = Duration::from_millis(2);

/// The CPU time of a transaction's executions. Wall time would refuse more on a busy host.
#[derive(Clone, Copy, Default)]
pub(super) struct ComputeTime {
    pub(super) total: Duration,
    pub(super) longest: Duration,
}

impl ComputeTime {
    fn with(self, took: Duration) -> ComputeTime {
        ComputeTime { total: self.total + took, longest: self.longest.max(took) }
    }

    fn is_excessive(self) -> bool {
        self.total > COMPUTE_MAX + REPETITIONS * self.longest
    }
}

/// The executions of a driver's transactions so far.
#[derive(Default)]
pub(super) struct ComputeState {
    /// Whether the batch has shrunk to its first transaction.
    pub(super) is_alone: Cell<bool>,
    /// The time spent executing a transaction alone, over all restarts.
    pub(super) spent: Cell<ComputeTime>,
    /// The time spent executing transactions since the task last yielded for that reason.
    unyielded: Cell<Duration>,
    has_prefetched: Cell<bool>,
    /// The first execution of handlers takes it, unless it has expired.
    pub(super) lane_permit: Option<Rc<Cell<Option<LanePermit>>>>,
    pub(super) interrupt: RefCell<Option<Arc<ScriptInterrupt>>>,
    pub(super) answers: Cell<Option<Arc<NodeAnswers>>>,
}

/// Runs an execution, and measures its CPU time.
fn timed(execute: impl FnOnce() -> TxnOutput) -> (TxnOutput, Duration) {
    let used =
        || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from);
    let before = used();
    (execute(), used().saturating_sub(before))
}

impl TxnDriver {
    pub(super) async fn compute_within_limits(&self, work: TxnWork) -> TxnOutput {
        // Past the limit, a budget of 0 steps makes any script fail, while other commands use
        // no steps and still run.
        let is_late = self.compute.spent.get().is_excessive();
        let (inline, offloaded) = if is_late { (0, 0) } else { (STEPS_INLINE, STEPS_OFFLOADED) };
        if self.compute.unyielded.get() >= YIELD_AFTER {
            self.compute.unyielded.set(Duration::ZERO);
            tokio::task::yield_now().await;
        }
        if let Some(deps) = &self.shared.deps.pages
            && work.request.is_script()
            && !self.compute.has_prefetched.replace(true)
        {
            pages::prefetch(deps, &work).await;
        }
        let run = |source| {
            let began = Instant::now();
            let execute = || work.compute_with_pages(inline, source);
            let (done, took) =
                if work.is_alone { timed(execute) } else { (execute(), Duration::ZERO) };
            self.compute.spent.update(|spent| spent.with(took));
            self.compute.unyielded.update(|spent| spent + began.elapsed());
            done
        };
        // The simulator records only the handlers that run on its own thread.
        let is_entity = work.request.is_for_entity();
        let is_limited = work.request.context.entities.waiter() != Waiter::Unlimited || !is_entity;
        let done = match &self.shared.deps.pages {
            Some(deps) => pages::compute_inline(deps, is_limited, |source| run(Some(source))).await,
            None => run(None),
        };
        let may_offload = work.is_alone || is_entity;
        if !may_offload || !done.exceeded_steps() || done.queries.values().any(Option::is_none) {
            return done;
        }
        let keys = work.roots().map(|(key, _)| key.clone()).collect();
        let alone = self.offload(work, offloaded);
        let alone = match &self.shared.deps.pages {
            Some(deps) => tokio::select! {
                biased;
                alone = alone => alone,
                never = pages::keep(deps, keys) => match never {},
            },
            None => alone.await,
        };
        alone.unwrap_or(done)
    }

    async fn offload(&self, mut work: TxnWork, steps: u64) -> Option<TxnOutput> {
        let since = Instant::now();
        let lane_permit = self.compute.lane_permit.as_ref().and_then(|it| it.take());
        // Entity handlers do not count toward the limit on long scripts, because they have slots.
        let is_entity = work.request.is_for_entity();
        work.interrupt = (!is_entity).then(|| self.allow_kill());
        let _permit = if is_entity { None } else { self.shared.long_scripts.acquire().await.ok() };
        if let Some(front_end) = self.shared.front_end.get()
            && work.roots().next().is_some()
        {
            front_end.reply_space().await;
        }
        let deps = self.shared.deps.pages.clone();
        // The wait must not use up a relative expiry. A long script keeps its start time.
        if !work.may_renew {
            work.wall += u64::try_from(since.elapsed().as_millis()).unwrap_or(0);
        }
        let execute = move || match deps {
            Some(deps) => pages::compute_blocking(deps, &work, steps),
            None => work.compute(steps),
        };
        let ((alone, took), slot_wait) =
            tokio::task::spawn_blocking(|| handler_slots::scope(|| timed(execute))).await.ok()?;
        if let Some(mut permit) = lane_permit {
            permit.slot_wait = slot_wait;
        }
        if !is_entity {
            self.compute.spent.update(|spent| spent.with(took));
        }
        Some(alone)
    }
}
