//! Leftovers in the simulator: the messages and jobs that remain at the end of a run.
//!
//! A timer that renews itself may cause further ones for ever, so all timers stop first.

use super::{
    Failure, Sim, World,
    entities::{POLL_INTERVAL, SKIP_MIN},
    ms,
};
use simpledynamo_data::{
    entity::jobs,
    types::{StoredEntity, entity::StoredJob},
};
use simpledynamo_protocol::{
    record::{Datum, Key, Record},
    time::WallMillis,
};
use std::{collections::BTreeSet, time::Duration};

/// With the default policy, a cancelled try can hold its job for less than this.
const CANCELLATION_TIME: Duration = Duration::from_secs(45);

struct Leftover {
    /// 0 if it is being worked on.
    due: WallMillis,
    description: String,
}

fn job_leftover(key: &[u8], due: Option<WallMillis>, state: String) -> Leftover {
    let (name, id) = jobs::names(key).unwrap_or_default();
    let name = name.trim_start_matches(jobs::NAME_PREFIX);
    let description = format!("the job {name:?} of {} {state}", jobs::sender(id));
    Leftover { due: due.unwrap_or(0), description }
}

fn leftovers_at(key: &Key, stored: &StoredEntity) -> Vec<Leftover> {
    if jobs::is_job(key) {
        let Some(job) = StoredJob::of(stored) else { return Vec::new() };
        let mut state = match job.due() {
            Some(_) => format!("waits for try {}", job.tries + 1),
            None => format!("runs try {}", job.tries),
        };
        if !job.last_error.is_empty() {
            state += &format!(", after the error: {}", String::from_utf8_lossy(&job.last_error));
        }
        return vec![job_leftover(key, job.due(), state)];
    }
    let claims = stored.claims.iter().map(|it| job_leftover(&it.key, None, "runs try 1".into()));
    let messages = stored.outbox_heads().map(|(_, outgoing)| {
        let [message, to] = [&outgoing.message, &outgoing.to].map(|it| Key::from(&it[..]));
        let description = format!("{key} has a message {message} for {to}");
        Leftover { due: outgoing.not_before, description }
    });
    claims.chain(messages).collect()
}

impl World {
    /// The leftovers at all replicas, because a write that only some have may not be chosen yet.
    fn leftovers(&self) -> Vec<Leftover> {
        let mut leftovers = Vec::new();
        for (key, Record { datum, .. }) in self.remaining().flat_map(|node| node.disk.rows()) {
            let (key, datum) = (&key, &datum);
            if let Some(stored) = StoredEntity::without_tables(datum).filter(|it| !it.is_paused) {
                leftovers.extend(leftovers_at(key, &stored));
            }
            // The work may be on its way from one key to another.
            if let Datum::Locked(locked) = datum
                && locked.intents.iter().any(|intent| !intent.finished && intent.write.is_some())
            {
                let description = format!("a transaction writes {key}");
                leftovers.push(Leftover { due: 0, description });
            }
        }
        leftovers
    }
}

impl Sim {
    /// Stops all timers for good, and lets the cluster finish its messages and jobs, for a little
    /// more than `limit`. The wall clocks skip their backoffs. Describes those that remain.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    #[doc(hidden)]
    pub fn finish_leftovers(&mut self, limit: Duration) -> Result<BTreeSet<String>, Failure> {
        self.event_log.borrow_mut().has_stopped_timers = true;
        let until = self.elapsed().saturating_add(limit).saturating_add(CANCELLATION_TIME);
        loop {
            self.advance(POLL_INTERVAL)?;
            let leftovers = self.leftovers();
            let due = leftovers.iter().map(|leftover| leftover.due).min();
            let Some(due) = due.filter(|_| self.elapsed() < until) else {
                return Ok(leftovers.into_iter().map(|leftover| leftover.description).collect());
            };
            if let idle @ SKIP_MIN.. = due.saturating_sub(self.latest_wall()) {
                self.clock().advance(ms(idle));
            }
        }
    }
}
