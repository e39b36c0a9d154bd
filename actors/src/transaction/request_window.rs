//! Request window: the limit on the requests that one command has in flight. It bounds the bytes of
//! the values that those carry between nodes.

use crate::common::admission::AdmissionControl;
use simpledynamo_protocol::transaction::limits::BATCH_KEYS_MAX;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestWindow {
    Full,
    /// For a command that does not know the size of its keys' values.
    Narrow,
    /// For a write without a read, whose rounds may carry the old values. The window is widened
    /// while its requests end quickly, which shows that the values are small. It then stays narrow
    /// after slow ones, because their ends may come in a burst.
    Probing,
    Widened,
}

impl RequestWindow {
    pub(crate) fn requests(self) -> usize {
        match self {
            RequestWindow::Full => BATCH_KEYS_MAX,
            RequestWindow::Narrow | RequestWindow::Probing => 64,
            RequestWindow::Widened => 256,
        }
    }
}

/// Measures the time in which as many requests end as a narrow window has.
pub(crate) struct WindowProbe {
    began: Instant,
    ended: usize,
}

impl WindowProbe {
    pub(crate) fn start() -> WindowProbe {
        WindowProbe { began: Instant::now(), ended: 0 }
    }

    /// Returns the next window, once so many requests have `ended` in all.
    pub(crate) fn adjust(
        &mut self,
        window: RequestWindow,
        ended: usize,
        node: &AdmissionControl,
    ) -> RequestWindow {
        let is_fixed = matches!(window, RequestWindow::Full | RequestWindow::Narrow);
        if is_fixed || ended < self.ended + RequestWindow::Narrow.requests() {
            return window;
        }
        let is_quick = self.began.elapsed() < 2 * node.latency_range().saturated();
        *self = WindowProbe { ended, ..WindowProbe::start() };
        match window {
            _ if is_quick => RequestWindow::Widened,
            RequestWindow::Widened => RequestWindow::Narrow,
            _ => window,
        }
    }
}
