//! The monitor of a worker's threads: reports the jobs that block them, and buries one that crashes.

use super::{JobWorker, functions::JobFunction, threads::PING_INTERVAL};
use simpledynamo_actors::{
    entity::supervision::{CrashedJob, last_culprit},
    flow::SpanOutcome,
};
use simpledynamo_data::entity::{DeliveryReport, jobs};
use simpledynamo_protocol::record::Key;
use std::{rc::Rc, time::Duration};
use tokio::time::sleep;

/// The pause between tries to make a dead letter of a job that has crashed this process.
const BURY_RETRY_DELAY: Duration = Duration::from_millis(200);

impl JobWorker {
    pub(super) async fn monitor_threads(self: Rc<Self>) {
        let mut blockers = Vec::new();
        loop {
            sleep(PING_INTERVAL).await;
            if let Some(crashed) = CrashedJob::current() {
                // A try that began now would end with the process.
                self.capacity.close();
                let _ = self.crashed.set(crashed);
            }
            let current = Vec::from_iter(self.threads.ping().filter_map(|thread| thread.blocker()));
            if current != blockers {
                self.note_blockers(&current, &blockers);
                blockers = current;
            }
        }
    }

    fn note_blockers(&self, current: &[Key], earlier: &[Key]) {
        let new = current.iter().filter(|job| !earlier.contains(job));
        for (name, id) in new.filter_map(|job| jobs::names(job)) {
            self.log_limiter.warn(|| {
                format!(
                    "{}: the job \"{name}\" blocks a job thread; register it with `blocking_worker`",
                    id.escape_debug()
                )
            });
        }
        for (name, function) in self.functions.iter() {
            let is_named = |job: &&Key| jobs::names(job).is_some_and(|(other, _)| other == name);
            let count = current.iter().filter(is_named).count() as u64;
            self.with_tries(name, |tries, _| tries.blocked_threads = count);
            let needs_thread = matches!(function, JobFunction::Async(_));
            let is_blocked = needs_thread && current.len() == self.threads.count();
            self.change_slots(name, |slots| slots.is_blocked = is_blocked);
        }
    }

    /// Makes a dead letter of the job that has crashed this process, in case the previous
    /// incarnation could not.
    pub(super) async fn bury_culprit(self: Rc<Self>) {
        let Some(culprit) = last_culprit().filter(|it| jobs::is_job(it.key.as_bytes())) else {
            return;
        };
        let key = Key::from(culprit.key.as_str());
        let reason = format!("the job {}", culprit.reason);
        log::error!("{}: {reason}", culprit.key.escape_debug());
        let reply = loop {
            match self.executor.execute_on_key(&key, jobs::bury(&key, 0, &reason)).await {
                Ok(reply) => break reply,
                Err(_) => sleep(BURY_RETRY_DELAY).await,
            }
        };
        if let Some(DeliveryReport { letter, .. }) = DeliveryReport::read(reply) {
            let began = self.executor.clock().wall_micros();
            self.record(
                &key,
                (letter.span, letter.parent),
                began,
                (SpanOutcome::DeadLetter, reason),
            );
        }
    }
}
