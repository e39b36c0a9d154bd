//! Transaction driver: gives the commit protocol access to keys, clocks and timers.

use super::Making;
use crate::messages::{Completed, Execute, Verdict, errors};
use futures::future::join_all;
use simpledynamo_data::{
    operation::{Command, Reply},
    value::{Key, intent::TxnId},
};
use simpledynamo_protocol::{
    time::Now,
    transaction::{Done, KeyAnswer, Registers, TxnWork},
};
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// The longest pause between two tries, milliseconds.
const PAUSE_MAX: u64 = 32;

/// One transaction's way to the keys.
pub(super) struct KeyWay {
    pub(super) shared: Rc<Making>,
    keep: bool,
    until: Instant,
    /// Time that the transaction's commands have been executing.
    pub(super) computed: Cell<Duration>,
}

impl Making {
    pub(super) fn way(self: &Rc<Self>, keep: bool, patience: Duration) -> KeyWay {
        let until = Instant::now() + patience;
        KeyWay { shared: self.clone(), keep, until, computed: Cell::default() }
    }
}

impl Registers for KeyWay {
    async fn ask(&self, asks: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let ends = asks.into_iter().map(|(key, command)| {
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

    fn compute(&self, work: TxnWork) -> impl Future<Output = Done> {
        self.compute_within_limits(work)
    }

    fn name(&self) -> TxnId {
        self.shared.next_name()
    }

    async fn pause(&self, tries: u32) -> bool {
        let most = (1 << tries.min(10)).min(PAUSE_MAX) * 1_000;
        tokio::time::sleep(Duration::from_micros(self.shared.roll() % most)).await;
        Instant::now() < self.until
    }

    fn now(&self) -> Now {
        self.shared.clock.now()
    }

    fn forget_later(&self, run: TxnId, keys: Vec<Key>) {
        self.shared.forget_later(run, keys);
    }

    fn forget_soon(&self, run: TxnId, keys: &[Key]) {
        self.shared.forget_soon(run, keys);
    }
}

impl KeyWay {
    pub(super) fn start(&self, key: Key, command: Command) -> oneshot::Receiver<Completed> {
        let (reply, end) = oneshot::channel();
        let keep = self.keep;
        self.shared.execute.do_send(Execute { key, command, keep, reply });
        end
    }
}

fn answer(end: Option<Completed>, read: bool) -> KeyAnswer {
    let told = |end| errors::told(end, read).err().unwrap_or_default();
    match end {
        Some(Completed { verdict: Verdict::Reply(Reply::Word(word)), .. }) => {
            KeyAnswer::Word(*word)
        }
        Some(Completed { verdict: Verdict::Reply(reply), .. }) => KeyAnswer::Reply(reply),
        None | Some(Completed { verdict: Verdict::Unknown, .. }) if !read => {
            KeyAnswer::Unknown(told(end))
        }
        end => KeyAnswer::NotApplied(told(end)),
    }
}
