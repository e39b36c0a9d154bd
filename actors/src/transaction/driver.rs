//! Transaction driver: gives the commit protocol access to keys, clocks and timers.

use super::TransactionsInner;
use crate::messages::{Completed, Execute, Verdict, errors};
use futures::future::join_all;
use simpledynamo_data::{
    operation::{Command, Reply},
    value::{Key, intent::TxnId},
};
use simpledynamo_protocol::{
    time::Now,
    transaction::{KeyAnswer, Registers, TxnOutput, TxnWork},
};
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// The longest backoff between two attempts, in milliseconds.
const PAUSE_MAX: u64 = 32;

/// Implements [`Registers`] for one transaction, and holds its deadline.
pub(super) struct TxnDriver {
    pub(super) shared: Rc<TransactionsInner>,
    keep: bool,
    until: Instant,
    /// The time spent executing the transaction's commands, over all restarts.
    pub(super) computed: Cell<Duration>,
}

impl TransactionsInner {
    pub(super) fn driver(self: &Rc<Self>, keep: bool, time_limit: Duration) -> TxnDriver {
        let until = Instant::now() + time_limit;
        TxnDriver { shared: self.clone(), keep, until, computed: Cell::default() }
    }
}

impl Registers for TxnDriver {
    async fn execute_all(&self, commands: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let ends = commands.into_iter().map(|(key, command)| {
            let read = command.is_read();
            let end = errors::check_key(&key).map(|()| self.start(key, command));
            async move {
                match end {
                    Ok(end) => answer(end.await.ok(), read),
                    Err(text) => KeyAnswer::NotApplied(text),
                }
            }
        });
        join_all(ends).await
    }

    fn compute(&self, work: TxnWork) -> impl Future<Output = TxnOutput> {
        self.compute_within_limits(work)
    }

    fn new_txn_id(&self) -> TxnId {
        self.shared.next_id()
    }

    async fn back_off(&self, tries: u32) -> bool {
        let most = (1 << tries.min(10)).min(PAUSE_MAX) * 1_000;
        tokio::time::sleep(Duration::from_micros(self.shared.random() % most)).await;
        Instant::now() < self.until
    }

    fn now(&self) -> Now {
        self.shared.clock.now()
    }

    fn forget_later(&self, txn: TxnId, keys: Vec<Key>) {
        self.shared.forget_later(txn, keys);
    }

    fn forget_soon(&self, txn: TxnId, keys: &[Key]) {
        self.shared.forget_soon(txn, keys);
    }
}

impl TxnDriver {
    pub(super) fn start(&self, key: Key, command: Command) -> oneshot::Receiver<Completed> {
        let (reply, end) = oneshot::channel();
        let keep = self.keep;
        self.shared.execute.do_send(Execute { key, command, keep, reply });
        end
    }
}

fn answer(end: Option<Completed>, read: bool) -> KeyAnswer {
    let error_text = |end| errors::into_reply(end, read).err().unwrap_or_default();
    match end {
        Some(Completed { verdict: Verdict::Reply(Reply::Txn(txn_reply)), .. }) => {
            KeyAnswer::Txn(*txn_reply)
        }
        Some(Completed { verdict: Verdict::Reply(reply), .. }) => KeyAnswer::Reply(reply),
        None | Some(Completed { verdict: Verdict::Unknown, .. }) if !read => {
            KeyAnswer::Unknown(error_text(end))
        }
        end => KeyAnswer::NotApplied(error_text(end)),
    }
}
