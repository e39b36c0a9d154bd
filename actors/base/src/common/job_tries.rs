//! The tries of a node's job worker, from which its status and metrics follow.

use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::collections::BTreeMap;

/// A try is overdue after this many milliseconds, unless tries of its name usually take longer.
const OVERDUE_AFTER_MIN: u64 = 30_000;
/// A try is overdue once it has taken this many times as long as any successful one.
const OVERDUE_FACTOR: u64 = 3;

/// The tries of one job name, since the node's start.
#[derive(Debug, Default)]
pub struct JobTries {
    running: BTreeMap<Key, RunningTry>,
    /// The number of failed jobs by the Unix second in which their backoff ends.
    backoffs: BTreeMap<u64, u64>,
    longest_success: u64,
    pub succeeded: u64,
    pub failed: u64,
    /// The job threads that these jobs have blocked for a second or more.
    pub blocked_threads: u64,
}

#[derive(Clone, Copy, Debug)]
struct RunningTry {
    began: WallMillis,
    is_retry: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum TryEnd {
    Succeeded,
    /// Has the end of the backoff, unless the job is a dead letter.
    Failed(Option<WallMillis>),
    Interrupted,
}

impl JobTries {
    pub fn begin(&mut self, now: WallMillis, job: &Key, attempt: u64) {
        self.running.insert(job.clone(), RunningTry { began: now, is_retry: attempt > 1 });
    }

    pub fn end(&mut self, now: WallMillis, job: &Key, end: TryEnd) {
        let took = self.running.remove(job).map_or(0, |it| now.saturating_sub(it.began));
        while let Some(ended) = self.backoffs.first_entry().filter(|it| *it.key() < now / 1_000) {
            ended.remove();
        }
        match end {
            TryEnd::Succeeded => {
                self.succeeded += 1;
                self.longest_success = self.longest_success.max(took);
            }
            TryEnd::Failed(retry) => {
                self.failed += 1;
                if let Some(at) = retry {
                    *self.backoffs.entry(at.div_ceil(1_000)).or_default() += 1;
                }
            }
            TryEnd::Interrupted => {}
        }
    }

    #[must_use]
    pub fn running(&self) -> u64 {
        self.running.len() as u64
    }

    /// The jobs in a backoff, and the running retries.
    #[must_use]
    pub fn failing(&self, now: WallMillis) -> u64 {
        let waiting: u64 = self.backoffs.range(now / 1_000 + 1..).map(|(_, count)| count).sum();
        waiting + self.running.values().filter(|it| it.is_retry).count() as u64
    }

    /// The milliseconds after which a try counts as unusually long.
    #[must_use]
    pub fn overdue_after(&self) -> u64 {
        OVERDUE_AFTER_MIN.max(self.longest_success.saturating_mul(OVERDUE_FACTOR))
    }

    /// The milliseconds for which each running try has run.
    pub fn ages(&self, now: WallMillis) -> impl Iterator<Item = u64> {
        self.running.values().map(move |it| now.saturating_sub(it.began))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_fails_until_a_retry_succeeds_and_long_successes_raise_the_limit() {
        let (mut tries, job) = (JobTries::default(), Key::from("a"));
        tries.begin(1_000, &job, 1);
        assert_eq!((tries.running(), tries.failing(1_000)), (1, 0));
        tries.end(1_100, &job, TryEnd::Failed(Some(5_000)));
        assert_eq!([4_999, 5_000].map(|now| tries.failing(now)), [1, 0]);
        tries.begin(5_000, &job, 2);
        assert_eq!((tries.failing(6_000), tries.overdue_after()), (1, 30_000));
        tries.end(65_000, &job, TryEnd::Succeeded);
        assert_eq!((tries.failing(65_000), tries.overdue_after()), (0, 180_000));
        assert!(tries.backoffs.is_empty());
    }
}
