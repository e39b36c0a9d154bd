//! Transactions at a node: what the protocol's [`transaction`] needs of it, and who goes first.
//!
//! Transactions of one node at the same keys go one after the other. Those of different nodes may get in each
//! other's way; then one of them is refused at a key and runs again after a moment that grows.

use crate::{
    common::{clock::Clock, shards::Shards},
    messages::{Completed, Execute, Verdict, errors},
};
use actix::Recipient;
use bytes::Bytes;
use futures::future::join_all;
use simpledynamo_data::{
    commands::execution::{STEPS_ALONE, STEPS_BETWEEN},
    common::{args::Failure, splitmix},
    dispatch::table,
    frame::Frame,
    operation::{Command, Context, Reply},
    value::{
        Key,
        database::Database,
        intent::{LockedKey, TxnId, TxnReply},
    },
};
use simpledynamo_protocol::{
    ring::NodeId,
    time::{Now, WallMillis},
    transaction::{
        self, Done, KeyAnswer, KeyReads, Obstacle, Patience, REMEMBERED, Registers, TxnResult,
        TxnWork,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, Semaphore, oneshot},
    time::{Instant, timeout},
};

/// How long a transaction waits for its turn and is tried before its client hears that others were in the way.
const PATIENCE: Duration = Duration::from_secs(2);
/// What its client hears then, where its turn did not come.
const NO_TURN: Failure = Failure::Borrowed(
    "BUSY - not applied: other transactions at the same keys did not end in time, try again",
);
/// The longest pause between two tries, milliseconds.
const PAUSE_MAX: u64 = 32;
/// For so long marks are gathered, to be removed from a key by one write.
const MARKS_GATHERED: Duration = Duration::from_millis(100);
/// Commit markers and refusals that wait for their removal. The sweep finds further ones later.
const TO_FORGET_MAX: usize = 65_536;
/// Long scripts that run at the same time. Each can take a core and some 250 MiB.
const LONG_SCRIPTS_MAX: usize = 2;
/// Time for all executions of one transaction. A script is restarted for keys that it did not declare.
const COMPUTE_MAX: Duration = Duration::from_secs(15);

/// Who is at which key: one transaction of this node at a time.
#[derive(Default)]
struct Turns(RefCell<BTreeMap<Key, Arc<Mutex<()>>>>);

impl Turns {
    /// Waits until nobody else of this node is at these keys, which come in their order.
    async fn take(&self, keys: &[Key]) -> Vec<OwnedMutexGuard<()>> {
        let mut taken = Vec::with_capacity(keys.len());
        for key in keys {
            let turn = self.0.borrow_mut().entry(key.clone()).or_default().clone();
            taken.push(turn.lock_owned().await);
        }
        taken
    }

    /// Forgets keys at which nobody is.
    fn tidy(&self) {
        self.0.borrow_mut().retain(|_, turn| Arc::strong_count(turn) > 1);
    }
}

/// Who makes transactions at a node. Names of runs tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maker {
    /// The front end, for its clients.
    Clients,
    /// The node itself, for entities.
    Outbox,
    /// The program that the node is a part of.
    Program,
    /// The sweep and scans, which only recover the runs of others.
    Recovery,
}

/// The transactions of one maker at a node. On one thread only; cheap to clone.
#[derive(Clone)]
pub struct Transactions(Rc<Making>);

struct Making {
    me: NodeId,
    execute: Shards<Recipient<Execute>>,
    clock: Clock,
    maker: Maker,
    /// When it began: a part of its runs' names.
    began: WallMillis,
    /// The last name that was given.
    last: Cell<u64>,
    dice: Cell<u64>,
    turns: Turns,
    long_scripts: Semaphore,
    /// Commit markers and refusals whose removal is scheduled.
    to_forget: RefCell<BTreeSet<(Key, TxnId)>>,
    /// Marks of runs that every key has finished, to be removed together.
    marks: RefCell<Vec<(Key, TxnId)>>,
}

/// A command that is to take effect as a whole.
#[derive(Clone, Debug)]
pub struct AtomicCommand {
    /// Its name first.
    pub args: Vec<Bytes>,
    /// Whose keys it names.
    pub database: Database,
    /// The stored keys that it is known to need. It may find more while it runs.
    pub keys: Vec<Key>,
    /// Time and bounds.
    pub context: Context,
    /// Whether its flow records are written down whatever becomes of it.
    pub keep: bool,
}

/// One transaction's way to the keys.
struct KeyWay {
    shared: Rc<Making>,
    keep: bool,
    until: Instant,
    /// Time that the transaction's commands have been executing.
    computed: Cell<Duration>,
}

impl Making {
    fn way(self: &Rc<Self>, keep: bool, patience: Duration) -> KeyWay {
        let until = Instant::now() + patience;
        KeyWay { shared: self.clone(), keep, until, computed: Cell::default() }
    }

    /// The next name. Its second number is the time, and always more than the last one was; with the node, the maker and
    /// the time of its start that is a name of its own.
    fn next_name(&self) -> TxnId {
        // 43 bits of milliseconds, and room for a quarter of a million names of each maker in each.
        let time = (self.clock.now().wall & ((1 << 43) - 1)) << 20;
        let number = time.max(self.last.get() + 4);
        self.last.set(number);
        TxnId(u64::from(self.me.0) << 44 ^ self.began, number | self.maker as u64)
    }

    fn roll(&self) -> u64 {
        let mut state = self.dice.get();
        let rolled = splitmix::next(&mut state);
        self.dice.set(state);
        rolled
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

    async fn compute(&self, work: TxnWork) -> Done {
        if self.computed.get() > COMPUTE_MAX {
            // A script fails without steps. Other commands need none.
            return work.carry_out(0);
        }
        let began = Instant::now();
        let done = work.carry_out(STEPS_BETWEEN);
        self.computed.set(self.computed.get() + began.elapsed());
        if !done.takes_too_long() {
            return done;
        }
        // A slow handler of an entity has a thread of its own, and this one only waits for it.
        let spec = work.args.first().and_then(|name| table::find(name));
        let is_entity = spec.is_some_and(|spec| spec.group == "entity");
        let _permit = if is_entity { None } else { self.shared.long_scripts.acquire().await.ok() };
        let began = Instant::now();
        let alone = tokio::task::spawn_blocking(move || work.carry_out(STEPS_ALONE)).await;
        if !is_entity {
            self.computed.set(self.computed.get() + began.elapsed());
        }
        alone.unwrap_or(done)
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
        let mut scheduled = self.shared.to_forget.borrow_mut();
        let mut marks: Vec<_> = keys.into_iter().map(|key| (key, run)).collect();
        marks.retain(|mark| scheduled.len() < TO_FORGET_MAX && scheduled.insert(mark.clone()));
        if marks.is_empty() {
            return;
        }
        let shared = self.shared.clone();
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

    fn forget_soon(&self, run: TxnId, keys: &[Key]) {
        let mut marks = self.shared.marks.borrow_mut();
        let is_first = marks.is_empty();
        marks.extend(keys.iter().map(|key| (key.clone(), run)));
        if is_first {
            let shared = self.shared.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(MARKS_GATHERED).await;
                let marks = shared.marks.take();
                shared.forget(marks).await;
            });
        }
    }
}

impl KeyWay {
    fn start(&self, key: Key, command: Command) -> oneshot::Receiver<Completed> {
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

impl Transactions {
    /// Those of one maker at a node.
    #[must_use]
    pub fn new(
        me: NodeId,
        execute: Shards<Recipient<Execute>>,
        clock: Clock,
        maker: Maker,
    ) -> Transactions {
        let began = clock.now().wall;
        Transactions(Rc::new(Making {
            me,
            execute,
            clock,
            maker,
            began,
            last: Cell::default(),
            dice: Cell::new(began ^ maker as u64),
            turns: Turns::default(),
            long_scripts: Semaphore::new(LONG_SCRIPTS_MAX),
            to_forget: RefCell::default(),
            marks: RefCell::default(),
        }))
    }

    /// Executes a command as a whole. It ends what it has begun even if nobody waits any more. `known` is called with the
    /// keys that changed, once they know it.
    ///
    /// # Errors
    /// An error for the client. Where it does not begin with `UNKNOWN`, nothing has taken effect.
    pub async fn execute(
        &self,
        command: AtomicCommand,
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let task = tokio::task::spawn_local(self.clone().carry_out(command, known));
        task.await.unwrap_or_else(|_| Err("UNKNOWN - the node gave the transaction up".into()))
    }

    async fn carry_out(
        self,
        command: AtomicCommand,
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let AtomicCommand { args, database, mut keys, context, keep } = command;
        // A script names its keys in any order, and may repeat them.
        keys.sort_unstable();
        keys.dedup();
        let began = Instant::now();
        let turns = self.0.turns.take(&keys);
        let (turns, patience) = match self.0.maker {
            Maker::Clients => {
                let turns = timeout(PATIENCE, turns).await.map_err(|_| NO_TURN)?;
                (turns, PATIENCE.saturating_sub(began.elapsed()))
            }
            // Nobody tries again for an entity. Its turn comes.
            Maker::Outbox | Maker::Program | Maker::Recovery => (turns.await, PATIENCE),
        };
        let way = self.0.way(keep, patience);
        let done = transaction::execute(
            &way,
            &args,
            database,
            keys.iter().cloned(),
            context,
            self.0.roll(),
        );
        let whole = done.await;
        if let Ok(TxnResult { committed: Some(committed), .. }) = &whole {
            let (shared, committed) = (self.0.clone(), committed.clone());
            // The client need not wait until every key knows.
            tokio::task::spawn_local(async move {
                let way = shared.way(keep, REMEMBERED);
                let mut end = pin!(transaction::finish(&way, &committed));
                let ended = timeout(PATIENCE, &mut end).await;
                known(committed.keys());
                drop(turns);
                shared.turns.tidy();
                if ended.is_err() {
                    end.await;
                }
            });
        }
        self.0.turns.tidy();
        whole
    }

    /// Reads each key by itself: its content and version.
    ///
    /// # Errors
    /// An error for the client.
    pub async fn read(&self, keys: Vec<Key>, keep: bool) -> Result<KeyReads, Failure> {
        transaction::look(&self.0.way(keep, PATIENCE), keys).await
    }

    /// Recovers a run that `held`, a state of `key`, shows, unless only a scheduled removal is left.
    pub(crate) async fn recover(&self, key: &Key, held: &LockedKey, run: TxnId) {
        let is_open = held.intentions.iter().any(|intent| intent.run == run && !intent.finished);
        if is_open || !self.0.to_forget.borrow().contains(&(key.clone(), run)) {
            transaction::recover(&self.0.way(false, PATIENCE), key, held, run).await;
        }
    }

    /// Executes a command on one key, whatever transactions are there.
    ///
    /// # Errors
    /// An error for the client.
    pub async fn ask(
        &self,
        key: &Key,
        command: Command,
        (context, keep): (Context, bool),
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let read = command.is_read();
        let end = self.0.way(keep, PATIENCE).start(key.clone(), command.clone()).await.ok();
        match errors::told(end, read)? {
            Reply::Word(word) => self.go_on(key, &command, *word, (context, keep), known).await,
            reply => Ok(TxnResult { reply: reply.into(), committed: None, published: Vec::new() }),
        }
    }

    /// Goes on with a command on one key whose coordinator had a word for this node in place of a reply.
    ///
    /// # Errors
    /// An error for the client.
    pub async fn go_on(
        &self,
        key: &Key,
        command: &Command,
        word: TxnReply,
        (context, keep): (Context, bool),
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let way = self.0.way(keep, PATIENCE);
        let (mut word, mut patience) = (word, Patience::default());
        for tries in 1.. {
            let other = match word {
                TxnReply::Busy { run, first } => {
                    let in_the_way = vec![Obstacle { key: key.clone(), run, first }];
                    if !patience.wait(&way, tries, in_the_way).await {
                        return Err("BUSY - not applied: transactions at this key did not end in time, try again".into());
                    }
                    None
                }
                TxnReply::Needs(other) => Some(Some(other)),
                TxnReply::Alone => Some(None),
                _ => return Err("ERR a key told something that nobody asked".into()),
            };
            if let Some(other) = other {
                let whole = with_more_keys(key, command, other, context, keep)?;
                return self.execute(whole, known).await;
            }
            let mut answers = way.ask(vec![(key.clone(), command.clone())]).await;
            match answers.pop() {
                Some(KeyAnswer::Word(next)) => word = next,
                Some(KeyAnswer::Reply(reply)) => {
                    let reply = Frame::from(reply);
                    return Ok(TxnResult { reply, committed: None, published: Vec::new() });
                }
                Some(KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text)) => return Err(text),
                None => break,
            }
        }
        Err(Failure::default())
    }
}

/// A command on one key that turned out to need others.
fn with_more_keys(
    key: &Key,
    command: &Command,
    other: Option<Key>,
    context: Context,
    keep: bool,
) -> Result<AtomicCommand, Failure> {
    let Command::Call(call) = command else {
        return Err("ERR the command needs another key".into());
    };
    let args = call.args().ok_or("ERR the arguments cannot be read")?;
    // The coordinator knows the client's names only.
    let database = Database::of(key).0;
    let mut keys = vec![key.clone()];
    keys.extend(other.map(|name| database.key(&name)));
    keys.sort_unstable();
    keys.dedup();
    Ok(AtomicCommand { args, database, keys, context, keep })
}
