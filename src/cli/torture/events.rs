//! Counts and violations of the clients outside the history: `startup`, `waiters`, `scripts` and
//! `drafts`.

use super::super::out;
use std::{cell::RefCell, collections::BTreeMap, io};

#[derive(Default)]
pub(super) struct ClientEvents {
    counts: RefCell<BTreeMap<&'static str, u64>>,
    violations: RefCell<Vec<String>>,
}

impl ClientEvents {
    pub(super) fn count(&self, event: &'static str) {
        *self.counts.borrow_mut().entry(event).or_default() += 1;
    }

    pub(super) fn violation(&self, text: String) {
        self.violations.borrow_mut().push(text);
    }

    pub(super) fn violations(&self) -> usize {
        self.violations.borrow().len()
    }

    pub(super) fn print(&self) -> io::Result<()> {
        out::line(format!("client faults {} violations", self.violations()))?;
        for (event, count) in self.counts.borrow().iter() {
            out::line(format!("  {count:>6} {event}"))?;
        }
        self.violations.borrow().iter().take(5).try_for_each(|one| out::line(format!("  {one}")))
    }
}
