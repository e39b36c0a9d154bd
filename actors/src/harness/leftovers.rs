//! Leftovers in the simulator: the messages and jobs that remain at the end of a run.
//!
//! A timer that renews itself may cause further ones for ever. So the present ones must end while the
//! timers run, and without the timers, the work must not go on renewing itself.

use super::{
    Failure, Sim, World,
    entities::{POLL_INTERVAL, SKIP_MIN, is_being_written},
    ms,
};
use simpledynamo_data::{
    entity::{jobs, subscriptions},
    types::{StoredEntity, entity::StoredJob},
};
use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// With the default policy, a cancelled try can hold its job for less than this.
const CANCELLATION_TIME: Duration = Duration::from_secs(45);

/// Which leftovers count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftoverScope {
    /// All messages and jobs.
    All,
    /// Only the jobs for which a node has a function, because other work may await a program.
    RunnableJobs,
}

/// A job has one identity as an outgoing message, as a claim and under its key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum LeftoverId {
    Job(Key),
    /// Has the message's span.
    Message(u64),
    /// Has the subscriber, and the sum of its positions.
    Backlog(Key, u64),
    Transaction(Key),
}

struct Leftover {
    /// 0 if it is being worked on.
    due: WallMillis,
    description: String,
}

type Leftovers = BTreeMap<LeftoverId, Leftover>;

fn job_leftover(key: &[u8], due: Option<WallMillis>, state: &str) -> (LeftoverId, Leftover) {
    let (name, id) = jobs::names(key).unwrap_or_default();
    let name = name.trim_start_matches(jobs::NAME_PREFIX);
    let description = format!("the job {name:?} of {} {state}", jobs::sender(id));
    (LeftoverId::Job(key.into()), Leftover { due: due.unwrap_or(0), description })
}

fn leftovers_at(key: &Key, stored: &StoredEntity) -> Vec<(LeftoverId, Leftover)> {
    if jobs::is_job(key) {
        let Some(job) = StoredJob::of(stored) else { return Vec::new() };
        let mut state = match job.due() {
            Some(_) => format!("waits for try {}", job.tries + 1),
            None => format!("runs try {}", job.tries),
        };
        if !job.last_error.is_empty() {
            state += &format!(", after the error: {}", String::from_utf8_lossy(&job.last_error));
        }
        return vec![job_leftover(key, job.due(), &state)];
    }
    let claims = stored.claims.iter().map(|it| job_leftover(&it.key, None, "runs try 1"));
    let messages = stored.outbox_heads().map(|(_, outgoing)| {
        if jobs::is_job(&outgoing.to) {
            return job_leftover(&outgoing.to, None, "has a message in the outbox");
        }
        let [message, to] = [&outgoing.message, &outgoing.to].map(|it| Key::from(&it[..]));
        let description = format!("{key} has a message {message} for {to}");
        let leftover = Leftover { due: outgoing.not_before, description };
        (LeftoverId::Message(outgoing.delivery.span.0), leftover)
    });
    claims.chain(messages).collect()
}

fn describe(leftovers: Leftovers) -> BTreeSet<String> {
    leftovers.into_values().map(|leftover| leftover.description).collect()
}

impl World {
    /// The leftovers at all replicas, because a write that only some have may not be chosen yet.
    fn leftovers(&self, scope: LeftoverScope) -> Leftovers {
        let mut all = Leftovers::new();
        for (key, record) in self.remaining().flat_map(|node| node.disk.rows()) {
            let datum = &record.datum;
            if let Some(stored) = StoredEntity::without_tables(datum).filter(|it| !it.is_paused) {
                all.extend(leftovers_at(&key, &stored));
            }
            if self.has_backlog(datum) {
                let positions = subscriptions::of(datum).into_iter().map(|(_, it)| it.position);
                let description = format!("{key} is behind its topic");
                let id = LeftoverId::Backlog(key.clone(), positions.fold(0, u64::wrapping_add));
                all.insert(id, Leftover { due: 0, description });
            }
            // The work may be on its way from one key to another.
            if is_being_written(datum) {
                let description = format!("a transaction writes {key}");
                all.insert(LeftoverId::Transaction(key), Leftover { due: 0, description });
            }
        }
        if scope == LeftoverScope::RunnableJobs {
            all.retain(|id, _| matches!(id, LeftoverId::Job(key) if self.has_function_for(key)));
        }
        all
    }

    fn has_function_for(&self, job: &Key) -> bool {
        let (name, _) = jobs::names(job).unwrap_or_default();
        let mut nodes = self.remaining().filter_map(|node| node.handle());
        nodes.any(|node| node.metrics.job_names.lock().iter().any(|it| it == name))
    }
}

impl Sim {
    /// Lets the cluster finish its messages and jobs, and describes those that do not end. Each of
    /// its two phases takes at most a little more than `limit`. No timer fires afterwards.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    #[doc(hidden)]
    pub fn finish_leftovers(
        &mut self,
        scope: LeftoverScope,
        limit: Duration,
    ) -> Result<BTreeSet<String>, Failure> {
        let limit = limit.saturating_add(CANCELLATION_TIME);
        let unfinished = self.finish_present_work(scope, limit)?;
        if !unfinished.is_empty() {
            return Ok(describe(unfinished));
        }
        self.event_log.borrow_mut().has_stopped_timers = true;
        let halfway = self.await_quiet(scope, limit / 2)?;
        if halfway.is_empty() {
            return Ok(BTreeSet::new());
        }
        // Older work may need a timer to end.
        let mut last = self.await_quiet(scope, limit / 2)?;
        last.retain(|id, _| !halfway.contains_key(id));
        Ok(describe(last))
    }

    /// The wall clocks skip the backoffs of that work.
    fn finish_present_work(
        &mut self,
        scope: LeftoverScope,
        limit: Duration,
    ) -> Result<Leftovers, Failure> {
        let until = self.elapsed().saturating_add(limit);
        let mut left = self.leftovers(scope);
        while let Some(due) = left.values().map(|leftover| leftover.due).min()
            && self.elapsed() < until
        {
            if let idle @ SKIP_MIN.. = due.saturating_sub(self.latest_wall()) {
                self.clock().advance(ms(idle));
            }
            self.advance(POLL_INTERVAL)?;
            let earlier = std::mem::replace(&mut left, self.leftovers(scope));
            left.retain(|id, _| earlier.contains_key(id));
        }
        Ok(left)
    }

    fn await_quiet(&mut self, scope: LeftoverScope, limit: Duration) -> Result<Leftovers, Failure> {
        let until = self.elapsed().saturating_add(limit);
        loop {
            self.advance(POLL_INTERVAL)?;
            let left = self.leftovers(scope);
            if left.is_empty() || self.elapsed() >= until {
                return Ok(left);
            }
        }
    }
}
