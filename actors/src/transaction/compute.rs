//! Script limits: where a transaction's commands execute, and for how long.
//!
//! Commands first execute on the node's thread, with a small budget. A script that exceeds it
//! leaves its batch, and restarts on a blocking thread with the full budget.

use super::driver::TxnDriver;
use simpledynamo_data::commands::execution::{STEPS_INLINE, STEPS_OFFLOADED};
use simpledynamo_protocol::transaction::{TxnOutput, TxnWork};
use std::time::Duration;
use tokio::time::Instant;

/// The most long scripts that run at the same time. Each can take a core and about 250 MiB.
pub(super) const LONG_SCRIPTS_MAX: usize = 2;
/// The time limit for all executions of one transaction together. A script is executed again when
/// it uses an undeclared key.
pub(super) const COMPUTE_MAX: Duration = Duration::from_secs(15);
/// A batch lets the thread's other tasks run after computing for this long.
const YIELD_AFTER: Duration = Duration::from_millis(2);

impl TxnDriver {
    pub(super) async fn compute_within_limits(&self, work: TxnWork) -> TxnOutput {
        if self.computed.get() > COMPUTE_MAX {
            // The time limit is exceeded. A budget of 0 steps makes any script fail, while other
            // commands use no steps and still run.
            return work.compute(0);
        }
        if self.unyielded.get() >= YIELD_AFTER {
            self.unyielded.set(Duration::ZERO);
            tokio::task::yield_now().await;
        }
        let began = Instant::now();
        let done = work.compute(STEPS_INLINE);
        self.unyielded.set(self.unyielded.get() + began.elapsed());
        if !work.is_alone {
            return done;
        }
        self.computed.set(self.computed.get() + began.elapsed());
        if !done.exceeded_steps() {
            return done;
        }
        // Entity handlers do not count toward the limit on concurrent long scripts: each has its
        // own thread and time limit, so the blocking thread only waits for it.
        let is_entity = work.request.is_for_entity();
        let _permit = if is_entity { None } else { self.shared.long_scripts.acquire().await.ok() };
        let began = Instant::now();
        let alone = tokio::task::spawn_blocking(move || work.compute(STEPS_OFFLOADED)).await;
        if !is_entity {
            self.computed.set(self.computed.get() + began.elapsed());
        }
        alone.unwrap_or(done)
    }
}
