//! Awaited work in the simulator: the messages, timers and jobs that wait for a program which no
//! node runs.

use super::{Failure, Sim, ms};
use crate::common::awaited::REPORTED_FOR;
use std::collections::{BTreeMap, BTreeSet};

impl Sim {
    fn reported_work(&mut self) -> Result<Vec<String>, Failure> {
        let mut messages = BTreeMap::new();
        let mut functions = BTreeSet::new();
        let mut due = BTreeSet::new();
        let serving = self.remaining().filter(|node| node.serves() && !node.paused);
        for node in Vec::from_iter(serving.map(|node| node.id())) {
            // Only a task of the node sees its clock.
            let (awaited, names, waiting) = self.inside(node, async |node| {
                let names = node.metrics.job_names.lock().clone();
                Some((node.metrics.awaited_messages.current(), names, (node.waiting)()))
            })?;
            messages.extend(awaited);
            functions.extend(names);
            due.extend(waiting.into_keys());
        }
        let messages = messages.into_iter().map(|(message, entity)| {
            format!("{entity} has a message of type {message}, which no node can handle")
        });
        let jobs = due.iter().filter_map(|kind| kind.strip_prefix("@job/"));
        let jobs = jobs.filter(|name| !functions.contains(*name));
        let jobs =
            jobs.map(|name| format!("a job named {name:?} is due, and no node has its function"));
        Ok(messages.chain(jobs).collect())
    }

    /// Describes the work that waits for a program. If there is any, the cluster first runs until an
    /// outdated report would have ended.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    #[doc(hidden)]
    pub fn awaited_work(&mut self) -> Result<Vec<String>, Failure> {
        let until = self.elapsed() + REPORTED_FOR;
        loop {
            let work = self.reported_work()?;
            if work.is_empty() || self.elapsed() > until {
                return Ok(work);
            }
            self.advance(ms(1_000))?;
        }
    }
}
