//! Scripted keys: registers that answer immediately, for transaction tests with a fixed schedule.

use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::{STEPS_INLINE, STEPS_OFFLOADED},
    dispatch::table,
    frame::Frame,
    operation::TxnStep,
    value::{
        database::Database,
        intent::{TxnId, is_tombstone_fingerprint},
    },
};
use simpledynamo_protocol::{
    command::{Command, Context, Reply, apply},
    pages::{PageError, PageName, Paging, TreeNode},
    record::{Datum, Key, Value},
    time::{Now, Time},
    transaction::{
        BatchResult, KeyAnswer, Registers, TxnBody, TxnOutput, TxnRequest, TxnWork, execute,
        execute_run, finish,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::pin,
    sync::Arc,
    task::{Context as Poller, Poll, Waker},
};

/// The transaction for a command, with the keys that the command declares.
pub fn request(args: Vec<Bytes>, seed: u64) -> Arc<TxnRequest> {
    let spec = table::find(&args[0]).unwrap();
    let keys = spec.stored_keys(&args, Database::ZERO).into_iter().collect();
    let mut request = blind_request(keys, TxnBody::Args(args));
    Arc::make_mut(&mut request).seed = seed;
    request
}

/// The transaction for `MSET` or `DEL` outside `MULTI`.
pub fn blind_request(keys: Vec<Key>, body: TxnBody) -> Arc<TxnRequest> {
    let context = Context { paging: Some(&Paging::DEFAULT), ..Context::new(0, 1 << 20) };
    Arc::new(TxnRequest {
        body,
        database: Database::ZERO,
        keys,
        context,
        seed: 0,
        groups: Default::default(),
    })
}

/// Executes a transaction as a node does: with the small budget first.
pub fn compute(work: &TxnWork) -> TxnOutput {
    let output = work.compute(STEPS_INLINE);
    if output.exceeded_steps() && work.is_alone { work.compute(STEPS_OFFLOADED) } else { output }
}

/// How a key's coordinator treats a tombstone's fingerprint (version and deletion time) in a vote.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Fingerprints {
    #[default]
    Compared,
    /// Negative control: only the version is compared.
    Ignored,
}

/// Answers a request in place of its key, or returns `None` to let the key answer.
pub type Intercept = fn(&Scenario, &Key, &Command) -> Option<KeyAnswer>;
/// An [`Intercept`] with state.
pub type Schedule = Box<dyn Fn(&Scenario, &Key, &Command) -> Option<KeyAnswer>>;

#[derive(Default)]
pub struct Scenario {
    pub rows: RefCell<BTreeMap<Key, (Option<Datum>, u64)>>,
    pub clock: Cell<u64>,
    /// Negative control: the router does not notice that time passes.
    pub is_steady_clock_stopped: bool,
    pub last_id: Cell<u64>,
    pub fingerprints: Fingerprints,
    /// Milliseconds that each round of requests takes.
    pub latency: u64,
    /// Attempts whose cleanup was scheduled.
    pub scheduled: RefCell<Vec<TxnId>>,
    /// Runs once, after the transaction's first reads.
    pub after_reads: Cell<Option<fn(&Scenario)>>,
    pub intercept: Option<Intercept>,
    pub schedule: Option<Schedule>,
    /// Whether the commands of a batch execute in their votes.
    pub is_run: bool,
    /// The name of each request, with its key.
    pub requests: RefCell<Vec<(&'static str, Key)>>,
    /// How many times any transaction was executed.
    pub executions: Cell<usize>,
    pub pages: BTreeMap<PageName, Value>,
    /// The errors of the next reads of pages, last first.
    pub page_errors: RefCell<Vec<PageError>>,
}

impl Scenario {
    pub fn apply(&self, key: Key, command: &Command) -> Reply {
        let mut rows = self.rows.borrow_mut();
        let (datum, version) = rows.entry(key).or_default();
        let context = Context { version: *version, ..Context::new(self.clock.get(), 1 << 20) };
        let applied = apply(command, datum.as_ref(), context);
        if let Some(next) = applied.next {
            (*datum, *version) = (Some(next), *version + 1);
        }
        applied.reply
    }

    /// Commits and finishes one batch. Returns the replies to the requests that it has taken.
    pub fn run_batch(&self, requests: &[Arc<TxnRequest>]) -> Vec<Frame> {
        let task = pin!(async {
            let BatchResult { results, committed } = if self.is_run {
                execute_run(self, requests).await
            } else {
                execute(self, requests).await
            };
            if let Some(committed) = committed {
                finish(self, &committed).await;
            }
            results
                .into_iter()
                .map(|it| it.map_or_else(|it| it.into_frame(), |it| it.reply))
                .collect()
        });
        let Poll::Ready(replies) = task.poll(&mut Poller::from_waker(Waker::noop())) else {
            panic!("nothing here waits")
        };
        replies
    }

    fn answer(&self, key: Key, mut command: Command) -> KeyAnswer {
        self.requests.borrow_mut().push((command.name(), key.clone()));
        if let Some(answer) = self.intercept.and_then(|intercept| intercept(self, &key, &command)) {
            return answer;
        }
        if let Some(answer) = self.schedule.as_ref().and_then(|it| it(self, &key, &command)) {
            return answer;
        }
        if let Command::Step(step) = &mut command
            && let TxnStep::Vote { seen, intent } = &mut **step
            && is_tombstone_fingerprint(*seen)
            && !intent.txn.is_reservation()
        {
            match self.fingerprints {
                Fingerprints::Compared => {}
                Fingerprints::Ignored => *seen = 2,
            }
        }
        match self.apply(key, &command) {
            Reply::Txn(reply) => KeyAnswer::Txn(*reply),
            reply => KeyAnswer::Reply(reply),
        }
    }
}

impl Registers for Scenario {
    async fn execute_all(&self, commands: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let answers =
            commands.into_iter().map(|(key, command)| self.answer(key, command)).collect();
        self.clock.set(self.clock.get() + self.latency);
        if let Some(event) = self.after_reads.take() {
            event(self);
        }
        answers
    }

    async fn compute(&self, work: TxnWork) -> TxnOutput {
        self.executions.update(|count| count + 1);
        compute(&work)
    }

    async fn read_pages(
        &self,
        _: &Key,
        names: Vec<PageName>,
    ) -> Result<Vec<Arc<TreeNode>>, PageError> {
        if let Some(error) = self.page_errors.borrow_mut().pop() {
            return Err(error);
        }
        let page = |name| TreeNode::decode_page(self.pages.get(name)?).map(Arc::new);
        names.iter().map(|name| page(name).ok_or(PageError::Unavailable)).collect()
    }

    fn new_txn_id(&self) -> TxnId {
        self.last_id.set(self.last_id.get() + 1);
        TxnId(0, self.last_id.get())
    }

    async fn back_off(&self, tries: u32) -> bool {
        tries < 10
    }

    async fn acquire_lease(&self, _: &[Key]) -> bool {
        false
    }

    fn now(&self) -> Now {
        let steady = if self.is_steady_clock_stopped { 0 } else { self.clock.get() };
        Now { mono: Time(0), wall: self.clock.get(), micros: 0, steady }
    }

    fn forget_later(&self, txn: TxnId, _: Vec<Key>) {
        self.scheduled.borrow_mut().push(txn);
    }

    fn forget_soon(&self, _: TxnId, _: &[Key]) {}
}
