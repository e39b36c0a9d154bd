//! Client pause: the state of `CLIENT PAUSE`. It holds commands back before they start, also those
//! that were already waiting, and never interrupts one.

use std::{cell::Cell, time::Duration};
use tokio::{sync::Notify, time::Instant};

/// Longer pauses are capped at 100 years, because they would overflow `Instant`.
const PAUSE_MAX: Duration = Duration::from_hours(100 * 365 * 24);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseScope {
    Writes,
    All,
}

#[derive(Default)]
pub(crate) struct Pause {
    until: Cell<Option<(PauseScope, Instant)>>,
    changed: Notify,
}

impl Pause {
    pub(crate) fn current(&self) -> Option<(PauseScope, Instant)> {
        let pause = self.until.get()?;
        if pause.1 <= Instant::now() {
            self.until.set(None);
            return None;
        }
        Some(pause)
    }

    pub(crate) fn is_on(&self) -> bool {
        self.current().is_some()
    }

    /// Waits until the pause ends or changes.
    pub(crate) async fn changed(&self) {
        let Some((_, until)) = self.current() else { return };
        tokio::select! {
            () = self.changed.notified() => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }

    /// Starts a pause. If one is active, the later end and the wider scope apply.
    pub(crate) fn begin(&self, scope: PauseScope, time: Duration) {
        let until = Instant::now() + time.min(PAUSE_MAX);
        let (scope, until) = match self.current() {
            Some((before, end)) => (scope.max(before), until.max(end)),
            None => (scope, until),
        };
        self.until.set(Some((scope, until)));
        self.changed.notify_waiters();
    }

    pub(crate) fn end(&self) {
        self.until.set(None);
        self.changed.notify_waiters();
    }
}
