//! Script limits: where a transaction's commands execute, and for how long.
//!
//! Commands first execute on the node's thread, with a small budget of steps and pages. One that
//! exceeds it leaves its batch, and restarts on a blocking thread with the full budget.

use super::{driver::TxnDriver, pages};
use simpledynamo_data::commands::execution::{STEPS_INLINE, STEPS_OFFLOADED};
use simpledynamo_protocol::transaction::{TxnOutput, TxnWork};
use std::time::Duration;
use tokio::time::Instant;

/// The most long scripts that run at the same time. Each can take a core and about 250 MiB.
pub(super) const LONG_SCRIPTS_MAX: usize = 2;
/// The steps for all executions of one transaction, in addition to [`REPETITIONS`] times those of the
/// longest. A script is executed again when it uses an undeclared key.
pub(super) const RESTART_STEPS: u64 = 5 * STEPS_OFFLOADED;
const REPETITIONS: u64 = 4;
/// A batch lets the thread's other tasks run after computing for this long.
const YIELD_AFTER: Duration = Duration::from_millis(2);

/// The work of a transaction's executions. It counts steps, which a busy host does not prolong.
#[derive(Clone, Copy, Default)]
pub(super) struct ScriptWork {
    pub(super) total: u64,
    pub(super) longest: u64,
}

impl ScriptWork {
    fn with(self, steps: u64) -> ScriptWork {
        ScriptWork { total: self.total + steps, longest: self.longest.max(steps) }
    }

    fn is_excessive(self) -> bool {
        self.total > RESTART_STEPS + REPETITIONS * self.longest
    }
}

impl TxnDriver {
    pub(super) async fn compute_within_limits(&self, work: TxnWork) -> TxnOutput {
        // Past the limit, a budget of 0 steps makes any script fail, while other commands use
        // no steps and still run.
        let is_late = self.computed.get().is_excessive();
        let (inline, offloaded) = if is_late { (0, 0) } else { (STEPS_INLINE, STEPS_OFFLOADED) };
        if self.unyielded.get() >= YIELD_AFTER {
            self.unyielded.set(Duration::ZERO);
            tokio::task::yield_now().await;
        }
        if let Some(deps) = &self.shared.deps.pages
            && work.request.is_script()
            && !self.has_prefetched.replace(true)
        {
            pages::prefetch(deps, &work).await;
        }
        let run = |source| {
            let began = Instant::now();
            let done = work.compute_with_pages(inline, source);
            self.unyielded.update(|spent| spent + began.elapsed());
            if work.is_alone {
                self.computed.update(|spent| spent.with(done.steps));
            }
            done
        };
        let done = match &self.shared.deps.pages {
            Some(deps) => pages::compute_inline(deps, |source| run(Some(source))).await,
            None => run(None),
        };
        if !work.is_alone || !done.exceeded_steps() || done.queries.values().any(Option::is_none) {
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

    async fn offload(&self, work: TxnWork, steps: u64) -> Option<TxnOutput> {
        // Entity handlers do not count toward the limit on concurrent long scripts: each has its
        // own thread and time limit, so the blocking thread only waits for it.
        let is_entity = work.request.is_for_entity();
        let _permit = if is_entity { None } else { self.shared.long_scripts.acquire().await.ok() };
        if let Some(front_end) = self.shared.front_end.get()
            && work.roots().next().is_some()
        {
            front_end.reply_space().await;
        }
        let deps = self.shared.deps.pages.clone();
        let alone = tokio::task::spawn_blocking(move || match deps {
            Some(deps) => pages::compute_blocking(deps, &work, steps),
            None => work.compute(steps),
        });
        let alone = alone.await.ok()?;
        if !is_entity {
            self.computed.update(|spent| spent.with(alone.steps));
        }
        Some(alone)
    }
}
