//! The time-out of a status poll: long while the node may be only busy or distant, and short once
//! there is evidence that it is not running.

use crate::http::{STATUS_TIMEOUT_MAX, STATUS_TIMEOUT_MIN};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    io,
    pin::pin,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// How often a late poll is checked against the answers of the other nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A node that no peer hears gets this multiple of the time of the slowest answer.
const SLOWEST_MULTIPLE: u32 = 3;

/// Shared by the concurrent polls of all nodes.
pub(super) struct StatusTimeout {
    began: Instant,
    /// The time of the slowest answer so far.
    slowest: Cell<Option<Duration>>,
    /// The nodes that an answering peer hears.
    heard: RefCell<BTreeSet<u32>>,
}

impl StatusTimeout {
    pub(super) fn start() -> StatusTimeout {
        StatusTimeout { began: Instant::now(), slowest: Cell::new(None), heard: RefCell::default() }
    }

    /// Notes the answer of a node that hears these peers.
    pub(super) fn note_answer(&self, heard: &[u32]) {
        self.slowest.set(Some(self.began.elapsed()));
        self.heard.borrow_mut().extend(heard);
    }

    /// Awaits the poll of node `id`.
    pub(super) async fn wait<T>(
        &self,
        id: u32,
        is_paused: impl Fn() -> bool,
        poll: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut poll = pin!(poll);
        let mut span = STATUS_TIMEOUT_MIN;
        loop {
            if let Ok(answer) = timeout(span, &mut poll).await {
                return answer;
            }
            let limit = if is_paused() { STATUS_TIMEOUT_MIN } else { self.limit(id) };
            if self.began.elapsed() >= limit {
                let what = format!("no answer within {} ms", limit.as_millis());
                return Err(io::Error::new(io::ErrorKind::TimedOut, what));
            }
            span = CHECK_INTERVAL;
        }
    }

    fn limit(&self, id: u32) -> Duration {
        match self.slowest.get() {
            Some(slowest) if !self.heard.borrow().contains(&id) => {
                (slowest * SLOWEST_MULTIPLE).clamp(STATUS_TIMEOUT_MIN, STATUS_TIMEOUT_MAX)
            }
            Some(_) | None => STATUS_TIMEOUT_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join;
    use tokio::time::sleep;

    /// Polls two nodes in simulated time. Node 1 answers after `first` ms, and hears `heard`.
    /// Node 2 answers after `second` ms. Returns the error of node 2.
    async fn error(first: u64, heard: &[u32], second: u64, is_paused: bool) -> Option<String> {
        let limit = StatusTimeout::start();
        let first = async {
            sleep(Duration::from_millis(first)).await;
            limit.note_answer(heard);
        };
        let answer = async {
            sleep(Duration::from_millis(second)).await;
            Ok(())
        };
        let ((), second) = join(first, limit.wait(2, || is_paused, answer)).await;
        second.err().map(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_or_distant_node_is_awaited() {
        assert_eq!(error(1, &[2], 2_500, false).await, None, "a peer hears it");
        assert_eq!(error(400, &[], 1_000, false).await, None, "its peer is distant too");
        assert_eq!(error(2_600, &[], 2_500, false).await, None, "it is the first to answer");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_awaited_only_while_it_may_be_running() {
        assert_eq!(error(1, &[], 700, false).await.unwrap(), "no answer within 500 ms");
        assert_eq!(error(1, &[2], 700, true).await.unwrap(), "no answer within 500 ms");
        assert_eq!(error(1, &[2], 9_000, false).await.unwrap(), "no answer within 3000 ms");
    }
}
