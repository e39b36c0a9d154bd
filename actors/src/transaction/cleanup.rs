//! Cleanup: removes the commit markers and refusals of finished transactions from their keys.

use super::Making;
use simpledynamo_data::value::{Key, intent::TxnId};
use simpledynamo_protocol::transaction::{self, REMEMBERED, Registers};
use std::{rc::Rc, time::Duration};

/// For so long marks are gathered, to be removed from a key by one write.
const MARKS_GATHERED: Duration = Duration::from_millis(100);
/// Commit markers and refusals that wait for their removal. The sweep finds further ones later.
const TO_FORGET_MAX: usize = 65_536;

impl Making {
    pub(super) fn forget_later(self: &Rc<Self>, run: TxnId, keys: Vec<Key>) {
        let mut scheduled = self.to_forget.borrow_mut();
        let mut marks: Vec<_> = keys.into_iter().map(|key| (key, run)).collect();
        marks.retain(|mark| scheduled.len() < TO_FORGET_MAX && scheduled.insert(mark.clone()));
        if marks.is_empty() {
            return;
        }
        let shared = self.clone();
        tokio::task::spawn_local(async move {
            // Twice the time, since a helper may come late.
            tokio::time::sleep(2 * REMEMBERED).await;
            shared.clone().forget(marks.clone()).await;
            let mut scheduled = shared.to_forget.borrow_mut();
            for mark in &marks {
                scheduled.remove(mark);
            }
        });
    }

    pub(super) fn forget_soon(self: &Rc<Self>, run: TxnId, keys: &[Key]) {
        let mut marks = self.marks.borrow_mut();
        let is_first = marks.is_empty();
        marks.extend(keys.iter().map(|key| (key.clone(), run)));
        if is_first {
            let shared = self.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(MARKS_GATHERED).await;
                let marks = shared.marks.take();
                shared.forget(marks).await;
            });
        }
    }

    /// Removes marks, for as long as some of their keys do not answer and might.
    async fn forget(self: Rc<Self>, marks: Vec<(Key, TxnId)>) {
        let way = self.way(false, REMEMBERED);
        let (mut left, mut tries) = (marks, 0);
        while !left.is_empty() && way.pause(tries).await {
            left = transaction::forget(&way, left).await;
            tries += 1;
        }
    }
}
