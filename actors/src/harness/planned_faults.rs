//! Planned faults: reports each fault that a test has asked for and that never fired.

use super::{Failure, Sim, World, events::Pattern};
use std::{
    io::{self, Write},
    panic::Location,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// A flag that a fault sets when it fires.
#[derive(Clone, Debug, Default)]
pub(super) struct Fired(Arc<AtomicBool>);

impl Fired {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The consequence of a fault that never fires.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Strictness {
    /// For the swarm, whose faults are random and which counts them itself.
    #[default]
    Ignore,
    Warn,
    Fail,
}

struct PlannedFault {
    what: String,
    call: &'static Location<'static>,
    fired: Fired,
    /// A fault at an event is required in every mode.
    pattern: Option<Pattern>,
}

#[derive(Default)]
pub(super) struct PlannedFaults {
    pub(super) strictness: Strictness,
    faults: Vec<PlannedFault>,
}

impl PlannedFaults {
    /// Adds a fault. `what` is the report in case it does not fire.
    #[track_caller]
    pub(super) fn add(&mut self, what: impl FnOnce() -> String) -> Fired {
        if self.strictness == Strictness::Ignore {
            Fired::default()
        } else {
            self.push(what(), None)
        }
    }

    #[track_caller]
    pub(super) fn require(&mut self, what: String, pattern: Pattern) -> Fired {
        self.push(what, Some(pattern))
    }

    #[track_caller]
    fn push(&mut self, what: String, pattern: Option<Pattern>) -> Fired {
        let fired = Fired::default();
        let call = Location::caller();
        self.faults.push(PlannedFault { what, call, fired: fired.clone(), pattern });
        fired
    }

    pub(super) fn count(&self) -> usize {
        self.faults.len()
    }

    /// The fault that the caller's line has added since there were `count` faults.
    #[track_caller]
    pub(super) fn added_since(&self, count: usize) -> Option<Fired> {
        let call = Location::caller();
        self.faults.iter().skip(count).find(|it| it.call == call).map(|it| it.fired.clone())
    }
}

impl World {
    /// Like [`Sim::strict`], for a borrowed cluster.
    pub fn set_strict(&mut self) {
        self.planned.strictness = Strictness::Fail;
    }

    /// Whether [strict mode](Sim::strict) is on.
    #[doc(hidden)]
    #[must_use]
    pub fn is_strict(&self) -> bool {
        self.planned.strictness == Strictness::Fail
    }
}

impl Sim {
    /// Turns on strict mode, in which a fault that never fires fails the run instead of printing a
    /// warning. [`Sim::heal_and_settle`] returns the failure, or else the cluster's drop panics.
    #[must_use]
    pub fn strict(mut self) -> Sim {
        self.set_strict();
        self
    }

    /// Reports the faults that have not fired since the last check.
    pub(super) fn check_faults(&mut self) -> Result<(), Failure> {
        let mut errors = Vec::new();
        let mut patterns = Vec::new();
        let mut faults = std::mem::take(&mut self.planned.faults);
        faults.retain(|fault| !fault.fired.is_set());
        faults.dedup_by_key(|fault| fault.call);
        for PlannedFault { what, call, pattern, .. } in faults {
            let line = format!("the fault at {call} never fired: {what}");
            if pattern.is_some() || self.planned.strictness == Strictness::Fail {
                errors.push(line);
                patterns.extend(pattern);
            } else {
                // The test runner would hide the output of `eprintln!` in a test that passes.
                let _ = writeln!(io::stderr(), "warning: seed {}: {line}", self.seed());
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(self.failure_at(&errors.join("\n"), &patterns)) }
    }
}
