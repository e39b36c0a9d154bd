//! Multi-key transactions under lost and late messages and crashed nodes: each is atomic, and all
//! keys see them in one order.
//!
//! Each key is modeled as a register that applies a command exactly once, as the rest of the
//! protocol guarantees. A transaction appends its id to several lists, counts one list and appends
//! to others, or reads several lists. The final lists therefore show which transactions took
//! effect, and in which order. A node submits up to three transactions as a batch, and some are
//! scripts that guess their keys. Each rule has a negative control.

mod multi_key;

use crate::scripted_keys::{compute, request};
use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    common::splitmix,
    dispatch::run::RunStep,
    exec_arguments,
    frame::Frame,
    operation::{TxnReply, TxnStep},
    value::intent::{ANY_VERSION, TxnId},
};
use simpledynamo_protocol::{
    command::{Command, Context, Reply, apply},
    record::{Datum, Key},
    time::{Now, Time},
    transaction::{
        BatchResult, KeyAnswer, MARKER_RETENTION, Registers, TxnOutput, TxnRequest, TxnResult,
        TxnWork, execute, execute_run, finish, finish_deferred, recover,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context as Poller, Poll, Waker},
};

const KEYS: u64 = 4;
const CLIENTS: usize = 5;
const OPERATIONS: u64 = 6;

/// The fault that a negative control injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// A no vote is returned but not stored.
    NoVoteNotStored,
    /// A finished intent leaves no commit marker.
    NoCommitMarkers,
    /// A key votes yes even if it was written after the read.
    AnyVersion,
    /// A read-only attempt does not read a second time to validate.
    SingleRead,
    /// Keys that were only read do not vote.
    ReadersDoNotVote,
    /// A refused vote does not name the conflicting attempt.
    ConflictNotNamed,
    /// An attempt's commit markers are removed while its router may still need them.
    EarlyCleanup,
    /// No key can be reserved.
    NoReservations,
    /// A router does not notice that it was paused for longer than `MARKER_RETENTION`.
    PauseUnnoticed,
    /// There is no sweep, so an attempt is recovered only when a request conflicts with it.
    NoSweep,
    /// The primary key does not report its commit marker to a recovery that asks it to abort.
    MarkerIgnored,
    /// Keys apply their intents without a marker before the primary key has one.
    PrimaryNotFirst,
    /// The primary key's marker is removed while another key has not applied its intent.
    PrimaryForgetsEarly,
    /// The primary key confirms a commit although the attempt was aborted there.
    AbortIgnored,
    /// A snapshot does not check its fingerprints.
    SinglePeek,
    /// A deletion does not confirm that its absent keys are still absent.
    AbsenceNotConfirmed,
    /// A large script does not confirm that its absent keys are still absent.
    ScriptAbsenceNotConfirmed,
    /// The primary key's intent lists only the keys that vote.
    NonvoterNotListed,
    /// A read overtakes the first intent that it meets, which may be committed.
    FirstIntentOvertaken,
}

struct Rng(Cell<u64>);

impl Rng {
    fn next(&self) -> u64 {
        let mut state = self.0.get();
        let number = splitmix::next(&mut state);
        self.0.set(state);
        number
    }

    fn one_in(&self, n: u64) -> bool {
        self.next().is_multiple_of(n)
    }
}

struct World {
    rng: Rng,
    rows: RefCell<BTreeMap<Key, (Option<Datum>, u64)>>,
    /// Commands that timed out at their senders and may still arrive.
    late: RefCell<Vec<(Key, Command)>>,
    /// Whether messages are lost and nodes crash.
    faults: Cell<bool>,
    /// Whether routers pause between votes, and a sweep recovers attempts.
    has_pauses: Cell<bool>,
    /// Whether some of the steps after the votes are slow.
    has_slow_steps: bool,
    /// Whether all transactions are scripts whose absent keys do not vote.
    has_large_scripts: Cell<bool>,
    /// Whether most batches execute in their votes.
    has_runs: Cell<bool>,
    /// One request in this many fails.
    loss_interval: Cell<u64>,
    broken: Broken,
    last_id: Cell<u64>,
    /// Attempts whose routers may still send requests.
    open: RefCell<BTreeSet<TxnId>>,
    /// Attempts whose markers and refusals are due for removal.
    to_forget: RefCell<Vec<(TxnId, Vec<Key>)>>,
    /// How many attempts needed the delayed cleanup, which takes minutes.
    delayed_cleanups: Cell<u64>,
    /// How often a read has tried to overtake an intent.
    inspections: Cell<u64>,
}

/// A future that becomes ready after this many polls.
struct Delay(u64);

impl Future for Delay {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, _: &mut Poller<'_>) -> Poll<()> {
        self.0 = self.0.saturating_sub(1);
        if self.0 == 0 { Poll::Ready(()) } else { Poll::Pending }
    }
}

fn yes(finished: bool) -> Reply {
    TxnReply::Yes { keys: Vec::new(), finished }.into()
}

impl World {
    fn context(version: u64) -> Context {
        Context { version, ..Context::new(1_000, 1 << 20) }
    }

    fn apply(&self, key: &Key, command: &Command) -> Reply {
        let mut rows = self.rows.borrow_mut();
        let (datum, version) = rows.entry(key.clone()).or_default();
        let applied = apply(command, datum.as_ref(), World::context(*version));
        if let Some(next) = applied.next {
            (*datum, *version) = (Some(next), *version + 1);
        }
        applied.reply
    }

    fn perform(&self, key: &Key, command: Command) -> Reply {
        let mut command = command;
        if let Command::Step(step) = &mut command
            && let TxnStep::Vote { intent, seen } = &mut **step
        {
            if self.broken == Broken::ReadersDoNotVote && intent.write.is_none() {
                return TxnReply::Yes { keys: Vec::new(), finished: false }.into();
            }
            if self.broken == Broken::NoReservations && *seen == ANY_VERSION {
                return TxnReply::No.into();
            }
            if self.broken == Broken::AnyVersion {
                let reply = self.apply(key, &TxnStep::Read.into());
                let Reply::Txn(txn_reply) = &reply else { return reply };
                let TxnReply::Found { version, .. } = **txn_reply else { return reply };
                *seen = version;
            }
        }
        let reply = self.apply(key, &command);
        let Command::Step(step) = command else { return reply };
        match *step {
            TxnStep::Inspect => self.inspections.update(|count| count + 1),
            TxnStep::Read if self.broken == Broken::FirstIntentOvertaken => {
                if let (Some(Datum::Locked(locked)), _) = &self.rows.borrow()[key] {
                    let (datum, version) = (Some(locked.datum.clone()), locked.written);
                    return TxnReply::Found { datum, version }.into();
                }
            }
            TxnStep::Peek { .. } if self.broken == Broken::ScriptAbsenceNotConfirmed => {
                return TxnReply::Peeked(Default::default()).into();
            }
            TxnStep::Finish { committed: false, .. }
                if self.broken == Broken::MarkerIgnored && reply == yes(true) =>
            {
                return yes(false);
            }
            TxnStep::Finish { committed: true, .. } if self.broken == Broken::AbortIgnored => {
                return yes(true);
            }
            TxnStep::Apply(txn) if self.broken == Broken::PrimaryForgetsEarly => {
                for number in 0..KEYS {
                    self.apply(&Key::from(&self::key(number)[..]), &TxnStep::Forget(txn).into());
                }
            }
            TxnStep::Vote { .. } if self.broken == Broken::ConflictNotNamed => {
                let busy = matches!(&reply, Reply::Txn(txn_reply) if matches!(**txn_reply, TxnReply::Busy { .. }));
                return if busy { TxnReply::No.into() } else { reply };
            }
            TxnStep::Settle(txn) if self.broken == Broken::NoVoteNotStored => {
                self.apply(key, &TxnStep::Forget(txn).into());
            }
            TxnStep::Finish { txn, .. } if self.broken == Broken::NoCommitMarkers => {
                self.apply(key, &TxnStep::Forget(txn).into());
            }
            _ => {}
        }
        reply
    }
}

impl World {
    /// Picks a random attempt, and cleans it up if no message for it can still arrive.
    fn forget_one(&self) {
        let waiting = self.to_forget.borrow().len() as u64;
        let Some(at) = self.rng.next().checked_rem(waiting) else { return };
        let (txn, keys) = self.to_forget.borrow_mut().swap_remove(usize::try_from(at).unwrap());
        let is_about = |command: &Command| match command {
            Command::Step(step) => match &**step {
                TxnStep::Vote { intent, .. }
                | TxnStep::VoteOnDraft { intent, .. }
                | TxnStep::BlindVote(intent) => intent.txn == txn,
                TxnStep::Settle(other) | TxnStep::Apply(other) | TxnStep::Forget(other) => {
                    *other == txn
                }
                TxnStep::Finish { txn: other, .. } => *other == txn,
                TxnStep::Read | TxnStep::Peek { .. } | TxnStep::Inspect | TxnStep::Piece { .. } => {
                    false
                }
            },
            _ => RunStep::of(command).is_some_and(|step| step.intent.txn == txn),
        };
        let is_finished = !self.open.borrow().contains(&txn)
            && !self.late.borrow().iter().any(|(_, command)| is_about(command));
        if is_finished || self.broken == Broken::EarlyCleanup {
            for key in keys {
                self.apply(&key, &TxnStep::Forget(txn).into());
            }
        } else {
            self.to_forget.borrow_mut().push((txn, keys));
        }
    }
}

/// Half of the nodes have fast clocks, so their attempt ids are higher by this much.
const AHEAD: u64 = 1 << 40;

struct Node {
    world: Rc<World>,
    /// The results of the node's last reads, for the control `SingleRead`.
    reads: RefCell<BTreeMap<Key, Reply>>,
    txn: Cell<Option<TxnId>>,
    /// Zero or [`AHEAD`].
    id_offset: u64,
    steady_clock: Cell<u64>,
}

impl Node {
    fn new(world: &Rc<World>) -> Node {
        let id_offset = if world.rng.one_in(2) { AHEAD } else { 0 };
        let (reads, txn, steady_clock) = Default::default();
        Node { world: Rc::clone(world), reads, txn, id_offset, steady_clock }
    }

    async fn execute_batch(&self, requests: &[Arc<TxnRequest>]) -> BatchResult {
        if self.world.has_runs.get() && !self.world.rng.one_in(4) {
            execute_run(self, requests).await
        } else {
            execute(self, requests).await
        }
    }

    /// Stalls for so long that other nodes may forget the current attempt.
    async fn stall(&self) {
        self.begin(None);
        Delay(400).await;
        if self.world.broken != Broken::PauseUnnoticed {
            self.steady_clock.set(
                self.steady_clock.get() + u64::try_from(2 * MARKER_RETENTION.as_millis()).unwrap(),
            );
        }
    }

    fn begin(&self, txn: Option<TxnId>) {
        let mut open = self.world.open.borrow_mut();
        open.extend(txn);
        if let Some(before) = self.txn.replace(txn) {
            open.remove(&before);
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.begin(None);
    }
}

fn to_answer(reply: Reply) -> KeyAnswer {
    match reply {
        Reply::Txn(txn_reply) => KeyAnswer::Txn(*txn_reply),
        reply => KeyAnswer::Reply(reply),
    }
}

impl Registers for Node {
    async fn execute_all(&self, commands: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let world = &self.world;
        let mut order: Vec<usize> = (0..commands.len()).collect();
        for at in 1..order.len() {
            order.swap(at, usize::try_from(world.rng.next()).unwrap_or(0) % (at + 1));
        }
        let mut answers: Vec<Option<KeyAnswer>> = vec![None; commands.len()];
        for at in order {
            // Some requests are slow enough for a whole recovery to overtake them.
            let is_late_step = matches!(commands[at].1.name(), "SETTLE" | "FINISH" | "APPLY");
            let may_be_slow = world.has_slow_steps && world.faults.get() && is_late_step;
            let is_slow = may_be_slow && world.rng.one_in(4);
            Delay(1 + world.rng.next() % if is_slow { 200 } else { 4 }).await;
            let (key, mut command) = commands[at].clone();
            if world.broken == Broken::NonvoterNotListed
                && let Command::Step(step) = &mut command
                && let TxnStep::Vote { intent, .. } = &mut **step
                && !intent.txn.is_reservation()
            {
                intent.keys.retain(|listed| commands.iter().any(|(voter, _)| voter == listed));
            }
            let is_vote = command.name() == "VOTE";
            if world.has_pauses.get() && world.faults.get() && is_vote && world.rng.one_in(10) {
                self.stall().await;
            }
            if world.broken == Broken::SingleRead && command == TxnStep::Read.into() {
                // The second read repeats the result of the first.
                let known = self.reads.borrow_mut().remove(&key);
                let reply = known.unwrap_or_else(|| {
                    let reply = world.perform(&key, command);
                    self.reads.borrow_mut().insert(key, reply.clone());
                    reply
                });
                answers[at] = Some(to_answer(reply));
                continue;
            }
            if let Some(reply) = self.unchecked_peek(&key, &command) {
                answers[at] = Some(to_answer(reply));
                continue;
            }
            answers[at] =
                Some(if !world.faults.get() || !world.rng.one_in(world.loss_interval.get()) {
                    to_answer(world.perform(&key, command))
                } else if command.is_read() || world.rng.one_in(3) {
                    KeyAnswer::NotApplied("NOQUORUM".into())
                } else {
                    if world.rng.one_in(2) {
                        world.perform(&key, command);
                    } else {
                        world.late.borrow_mut().push((key, command));
                    }
                    KeyAnswer::Unknown("no answer".into())
                });
        }
        answers.into_iter().map(Option::unwrap).collect()
    }

    async fn compute(&self, work: TxnWork) -> TxnOutput {
        compute(&work)
    }

    fn new_txn_id(&self) -> TxnId {
        self.world.last_id.set(self.world.last_id.get() + 1);
        let txn = TxnId(0, self.world.last_id.get() + self.id_offset);
        self.begin(Some(txn));
        txn
    }

    /// Safety must not depend on leases, so these nodes go without them.
    async fn acquire_lease(&self, _: &[Key]) -> bool {
        false
    }

    fn large_script_keys(&self) -> usize {
        if self.world.has_large_scripts.get() { 0 } else { usize::MAX }
    }

    fn now(&self) -> Now {
        Now {
            mono: Time(0),
            wall: World::context(0).wall,
            micros: 0,
            steady: self.steady_clock.get(),
        }
    }

    fn forget_later(&self, txn: TxnId, keys: Vec<Key>) {
        if keys.is_empty() {
            return;
        }
        self.world.delayed_cleanups.set(self.world.delayed_cleanups.get() + 1);
        self.world.to_forget.borrow_mut().push((txn, keys));
    }

    fn forget_soon(&self, txn: TxnId, keys: &[Key]) {
        self.world.to_forget.borrow_mut().push((txn, keys.to_vec()));
    }

    async fn back_off(&self, tries: u32) -> bool {
        Delay(1 + self.world.rng.next() % u64::from(4 * tries.min(8))).await;
        // Without faults there is no deadline.
        !self.world.faults.get() || tries < 60
    }
}

fn key(number: u64) -> Bytes {
    format!("k{number}").into()
}

enum Observation {
    /// A transaction, the keys that it appends to, and whether it took effect, if that is known.
    Wrote(u64, BTreeSet<Bytes>, Option<bool>),
    /// A transaction, a list that it did not write, and the length that it found.
    Counted(u64, Bytes, usize),
    /// A snapshot of several lists.
    Read(BTreeMap<Bytes, Vec<u64>>),
}

fn numbers(frame: &Frame) -> Vec<u64> {
    let Some(elements) = frame.clone().into_parts() else { panic!("{frame:?}") };
    let number = |element: &Frame| match element {
        Frame::Bulk(text) => String::from_utf8_lossy(text).parse().unwrap(),
        other => panic!("{other:?}"),
    };
    elements.iter().map(number).collect()
}

/// A transaction on at least two keys.
struct Workload {
    id: u64,
    keys: BTreeSet<Bytes>,
    writes: bool,
    /// The key that a writing transaction counts, instead of appending to it.
    counted: Option<Bytes>,
}

/// Executes the commands in ARGV, without declaring their keys.
const SCRIPT: &str = "local replies = {}
    for at, line in ipairs(ARGV) do
        local words = {}
        for word in line:gmatch('%S+') do words[#words + 1] = word end
        replies[at] = redis.call(unpack(words))
    end
    return replies";

impl Workload {
    fn random(rng: &Rng, id: u64, mostly_counts: bool) -> Workload {
        let mut keys: BTreeSet<Bytes> = BTreeSet::new();
        while keys.len() < 2 {
            keys.insert(key(rng.next() % KEYS));
            keys.insert(key(rng.next() % KEYS));
        }
        if mostly_counts && !rng.one_in(4) {
            let counted = if rng.one_in(2) { keys.first() } else { keys.last() }.cloned();
            return Workload { id, keys, writes: true, counted };
        }
        let writes = rng.one_in(2);
        let counted = keys.first().cloned().filter(|_| writes && rng.one_in(2));
        Workload { id, keys, writes, counted }
    }

    fn arguments(&self, is_script: bool) -> Vec<Bytes> {
        let command = |key: &Bytes| -> Vec<Bytes> {
            if self.counted.as_ref() == Some(key) {
                vec!["LLEN".into(), key.clone()]
            } else if self.writes {
                vec!["RPUSH".into(), key.clone(), self.id.to_string().into()]
            } else {
                vec!["LRANGE".into(), key.clone(), "0".into(), "-1".into()]
            }
        };
        let commands: Vec<_> = self.keys.iter().map(command).collect();
        if !is_script {
            return exec_arguments(&[], &commands);
        }
        let lines = commands.iter().map(|words| words.join(&b' ').into());
        ["EVAL".into(), SCRIPT.into(), "0".into()].into_iter().chain(lines).collect()
    }

    fn observe(
        self,
        result: simpledynamo_protocol::outcome::Outcome<TxnResult>,
        seen: &mut Vec<Observation>,
    ) {
        let Workload { id, mut keys, writes, counted } = self;
        let at = keys.iter().position(|key| counted.as_ref() == Some(key)).unwrap_or(0);
        keys.retain(|key| counted.as_ref() != Some(key));
        match result {
            Ok(TxnResult { reply, .. }) => {
                let Frame::Array(parts) = reply else { panic!("{reply:?}") };
                if let (Some(key), Frame::Int(count)) = (counted, &parts[at]) {
                    seen.push(Observation::Counted(id, key, usize::try_from(*count).unwrap()));
                }
                seen.push(if writes {
                    Observation::Wrote(id, keys, Some(true))
                } else {
                    Observation::Read(keys.into_iter().zip(parts.iter().map(numbers)).collect())
                });
            }
            Err(text) if writes => {
                let known = (!text.is_unknown()).then_some(false);
                seen.push(Observation::Wrote(id, keys, known));
            }
            Err(_) => {}
        }
    }
}

async fn client(world: Rc<World>, number: u64, seen: Rc<RefCell<Vec<Observation>>>) {
    let (node, rng) = (Node::new(&world), &world.rng);
    // Keys lack a record only at the beginning.
    let is_large = world.has_large_scripts.get();
    for operation in 0..if is_large { 1 } else { OPERATIONS } {
        let ids = number * 1_000 + operation * 10..;
        let length = if rng.one_in(3) { 2 + usize::from(rng.one_in(2)) } else { 1 };
        let batch: Vec<_> =
            ids.take(length).map(|id| Workload::random(rng, id, is_large)).collect();
        let requests =
            batch.iter().map(|it| request(it.arguments(is_large || rng.one_in(8)), it.id));
        let BatchResult { results, committed } =
            node.execute_batch(&requests.collect::<Vec<_>>()).await;
        for (workload, result) in batch.into_iter().zip(results) {
            workload.observe(result, &mut seen.borrow_mut());
        }
        if let Some(mut committed) = committed
            && !rng.one_in(4)
        {
            committed.expedite(|_| rng.one_in(4));
            if world.broken == Broken::PrimaryNotFirst {
                finish_deferred(&node, &committed).await;
            }
            finish(&node, &committed).await;
        }
    }
}

/// Executes and finishes one transaction, which must succeed. Returns its reply.
async fn transact(node: &Node, args: Vec<Bytes>) -> Frame {
    let BatchResult { mut results, committed } = execute(node, &[request(args, 0)]).await;
    if let Some(committed) = committed {
        finish(node, &committed).await;
    }
    results.remove(0).unwrap().reply
}

/// Sweeps all keys `rounds` times, and recovers the attempts found in a stale copy of each key.
async fn sweep(world: Rc<World>, rounds: u64) {
    let node = Node::new(&world);
    for number in (0..rounds * KEYS).filter(|_| world.broken != Broken::NoSweep) {
        let key = Key::from(&key(number % KEYS)[..]);
        let datum = world.rows.borrow().get(&key).and_then(|(datum, _)| datum.clone());
        Delay(world.rng.next() % 40).await;
        let Some(Datum::Locked(locked)) = datum else { continue };
        for txn in locked.txns().collect::<Vec<_>>() {
            recover(&node, &key, &locked, txn).await;
        }
    }
}

/// Runs a final sweep, and checks that it removes every intent, commit marker and refusal.
fn sweep_all(world: &Rc<World>, poller: &mut Poller<'_>) -> Result<(), String> {
    let mut sweep = Box::pin(sweep(Rc::clone(world), 1));
    while sweep.as_mut().poll(poller).is_pending() {}
    while !world.to_forget.borrow().is_empty() {
        world.forget_one();
    }
    for (key, (datum, _)) in world.rows.borrow().iter() {
        if matches!(datum, Some(Datum::Locked(locked)) if locked.txns().next().is_some()) {
            return Err(format!("{key} keeps {datum:?}"));
        }
    }
    Ok(())
}

/// Runs one random schedule. The error describes the violation.
fn run_schedule(seed: u64, broken: Broken) -> Result<(), String> {
    run_world(World::new(seed, broken))
}

fn run_with_pauses(seed: u64, broken: Broken) -> Result<(), String> {
    let world = World::new(seed, broken);
    world.has_pauses.set(true);
    run_world(world)
}

type Task = Option<Pin<Box<dyn Future<Output = ()>>>>;

/// Runs the tasks in a random order, with crashes and late messages, and then ends the faults.
fn run_tasks(world: &Rc<World>, mut tasks: Vec<Task>) -> Result<(), String> {
    if world.has_pauses.get() {
        tasks.push(Some(Box::pin(sweep(Rc::clone(world), 8))));
    }
    let mut poller = Poller::from_waker(Waker::noop());
    let mut polls = 0_u64;
    while tasks.iter().any(Option::is_some) {
        polls += 1;
        if polls > 2_000_000 {
            return Err("the schedule does not finish".into());
        }
        if polls == 20_000 {
            world.faults.set(false);
        }
        let at = usize::try_from(world.rng.next()).unwrap_or(0) % tasks.len();
        let Some(task) = &mut tasks[at] else { continue };
        if task.as_mut().poll(&mut poller).is_ready() {
            tasks[at] = None;
        } else if world.faults.get() && world.rng.one_in(400) {
            // The node crashes mid-transaction. Its messages may still arrive.
            tasks[at] = None;
        }
        if world.rng.one_in(8) {
            world.forget_one();
        }
        if world.rng.one_in(8) {
            let late = world.late.borrow_mut().pop();
            if let Some((key, command)) = late {
                world.perform(&key, command);
            }
        }
    }
    for (key, command) in world.late.take() {
        world.perform(&key, command);
    }
    // The faults end. Later transactions recover the unfinished attempts.
    world.faults.set(false);
    if world.has_pauses.get() {
        sweep_all(world, &mut poller)?;
    }
    Ok(())
}

fn run_world(world: Rc<World>) -> Result<(), String> {
    let seen = Rc::new(RefCell::new(Vec::new()));
    let clients = (0..CLIENTS)
        .map(|n| Some(Box::pin(client(Rc::clone(&world), n as u64, Rc::clone(&seen))) as _));
    run_tasks(&world, clients.collect())?;
    let mut poller = Poller::from_waker(Waker::noop());
    write_all(&world, &mut poller, &seen)?;
    let mut end = BTreeMap::new();
    for number in 0..KEYS {
        let (key, seen) = (key(number), Rc::new(RefCell::new(Vec::new())));
        let (world, to, name) = (Rc::clone(&world), Rc::clone(&seen), key.clone());
        let mut read = Box::pin(async move {
            let command = vec!["LRANGE".into(), name.clone(), "0".into(), "-1".into()];
            let reply = transact(&Node::new(&world), exec_arguments(&[], &[command])).await;
            let Frame::Array(parts) = reply else { panic!() };
            *to.borrow_mut() = numbers(&parts[0]);
        });
        let mut polls = 0;
        while read.as_mut().poll(&mut poller).is_pending() {
            polls += 1;
            if polls > 100_000 {
                return Err(format!("{key:?} stays locked"));
            }
        }
        end.insert(key, seen.take());
    }
    let seen = Rc::try_unwrap(seen).map_err(|_| "a client is still running")?.into_inner();
    check(&end, &seen)
}

/// Writes every key in a final transaction, which must finish despite any leftover intents.
fn write_all(
    world: &Rc<World>,
    poller: &mut Poller<'_>,
    seen: &Rc<RefCell<Vec<Observation>>>,
) -> Result<(), String> {
    const LAST: u64 = 999_999;
    let keys: BTreeSet<Bytes> = (0..KEYS).map(key).collect();
    let push = |key: &Bytes| vec!["RPUSH".into(), key.clone(), LAST.to_string().into()];
    let args = exec_arguments(&[], &keys.iter().map(push).collect::<Vec<_>>());
    let node = Node::new(world);
    let mut write = Box::pin(transact(&node, args));
    for _ in 0..100_000 {
        if write.as_mut().poll(poller).is_ready() {
            seen.borrow_mut().push(Observation::Wrote(LAST, keys, Some(true)));
            return Ok(());
        }
    }
    Err("the keys cannot be written any more".into())
}

fn check(end: &BTreeMap<Bytes, Vec<u64>>, seen: &[Observation]) -> Result<(), String> {
    let position = |key: &Bytes, id: u64| end[key].iter().position(|other| *other == id);
    for list in end.values() {
        let once: BTreeSet<_> = list.iter().collect();
        if once.len() != list.len() {
            return Err(format!("applied twice: {list:?}"));
        }
    }
    // All keys must agree on one order: the precedence graph of the transactions has no cycle.
    let mut after: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for list in end.values() {
        for pair in list.windows(2) {
            after.entry(pair[0]).or_default().insert(pair[1]);
        }
    }
    for observation in seen {
        let Observation::Counted(id, key, count) = observation else { continue };
        let list = &end[key];
        if let Some(before) = count.checked_sub(1) {
            let before =
                list.get(before).ok_or_else(|| format!("{key:?} never had that length"))?;
            after.entry(*before).or_default().insert(*id);
        }
        after.entry(*id).or_default().extend(list.get(*count));
    }
    let mut left: BTreeSet<u64> = end.values().flatten().copied().collect();
    while !left.is_empty() {
        let followed: BTreeSet<u64> =
            left.iter().flat_map(|id| after.get(id).into_iter().flatten()).copied().collect();
        let free: Vec<u64> = left.difference(&followed).copied().collect();
        if free.is_empty() {
            return Err(format!("not serializable: {end:?}"));
        }
        free.iter().for_each(|id| {
            left.remove(id);
        });
    }
    let mut keys_of: BTreeMap<u64, &BTreeSet<Bytes>> = BTreeMap::new();
    for observation in seen {
        if let Observation::Wrote(id, keys, known) = observation {
            keys_of.insert(*id, keys);
            let there = keys.iter().filter(|key| position(key, *id).is_some()).count();
            let atomic = there == 0 || there == keys.len();
            if !atomic || known.is_some_and(|known| known != (there > 0)) {
                return Err(format!(
                    "{id} is at {there} of {} keys, reported {known:?}",
                    keys.len()
                ));
            }
        }
    }
    for observation in seen {
        let Observation::Read(shown) = observation else { continue };
        for (key, list) in shown {
            if !end[key].starts_with(list) {
                return Err(format!("{key:?} showed {list:?}, and holds {:?}", end[key]));
            }
            for id in list {
                let Some(keys) = keys_of.get(id) else { continue };
                let missing =
                    keys.iter().find(|key| shown.get(*key).is_some_and(|list| !list.contains(id)));
                if let Some(missing) = missing {
                    return Err(format!("{id} was seen at {key:?} and not at {missing:?}"));
                }
            }
        }
    }
    Ok(())
}

impl World {
    fn new(seed: u64, broken: Broken) -> Rc<World> {
        Rc::new(World {
            rng: Rng(Cell::new(seed)),
            rows: RefCell::default(),
            late: RefCell::default(),
            faults: Cell::new(true),
            has_pauses: Cell::new(false),
            has_large_scripts: Cell::new(false),
            has_runs: Cell::new(false),
            loss_interval: Cell::new(12),
            has_slow_steps: seed % 8 == 1 || broken == Broken::MarkerIgnored,
            broken,
            last_id: Cell::new(0),
            open: RefCell::default(),
            to_forget: RefCell::default(),
            delayed_cleanups: Cell::new(0),
            inspections: Cell::default(),
        })
    }
}

/// Returns how many competing writes commit before a transaction that reads or writes three keys
/// finishes. The competitors keep writing one key, or two in a transaction.
fn competing_writes(seed: u64, broken: Broken) -> u64 {
    const WRITERS: u64 = 6;
    const WRITES_MAX: u64 = 10_000;
    let world = World::new(seed, broken);
    world.faults.set(false);
    let command = if seed.is_multiple_of(2) { "GET" } else { "INCR" };
    let mut one = Box::pin({
        let node = Node::new(&world);
        async move {
            let command = |number| vec![command.into(), key(number)];
            // The transaction also `WATCH`es a key that is never written, which must not abort it.
            let watched = WatchedKey { database: None, key: key(3), version: 0 };
            let args = exec_arguments(&[watched], &[command(0), command(1), command(2)]);
            let reply = transact(&node, args).await;
            assert_ne!(reply, Frame::NilArray, "its own votes changed what it watches");
        }
    });
    let written = Rc::new(Cell::new(0));
    let writer = |number: u64| {
        let (world, written) = (Rc::clone(&world), Rc::clone(&written));
        async move {
            let node = Node::new(&world);
            while written.get() < WRITES_MAX {
                let add = |number| vec!["INCR".into(), key(number % 3)];
                let mut commands = vec![add(number)];
                if number > 3 {
                    commands.push(add(number + 1));
                }
                transact(&node, exec_arguments(&[], &commands)).await;
                written.set(written.get() + 1);
            }
        }
    };
    let mut writers: Vec<Pin<Box<dyn Future<Output = ()>>>> =
        (0..WRITERS).map(|number| Box::pin(writer(number)) as _).collect();
    let mut poller = Poller::from_waker(Waker::noop());
    while written.get() < WRITES_MAX {
        let at = usize::try_from(world.rng.next() % (WRITERS + 1)).unwrap();
        let ready = match writers.get_mut(at) {
            Some(writer) => writer.as_mut().poll(&mut poller).is_ready(),
            None => one.as_mut().poll(&mut poller).is_ready(),
        };
        if ready {
            break;
        }
        if world.rng.one_in(8) {
            world.forget_one();
        }
    }
    written.get()
}

#[test]
fn a_transaction_is_not_starved_by_competing_writes() {
    let most = (0..60).map(|seed| competing_writes(seed, Broken::Nothing)).max();
    assert!(most < Some(400), "{most:?}");
}

/// Eight nodes write the same two keys, without faults. Returns the number of attempts that needed
/// delayed cleanup, and the number of transactions that each node finished.
fn contend(seed: u64) -> (u64, Vec<u64>) {
    let world = World::new(seed, Broken::Nothing);
    world.faults.set(false);
    let finished = Rc::new(RefCell::new(vec![0; 8]));
    let writer = |number: usize| {
        let (world, finished) = (Rc::clone(&world), Rc::clone(&finished));
        async move {
            let node = Node::new(&world);
            let args = exec_arguments(&[], &[0, 1].map(|at| vec!["INCR".into(), key(at)]));
            while finished.borrow().iter().sum::<u64>() < 1_000 {
                transact(&node, args.clone()).await;
                finished.borrow_mut()[number] += 1;
            }
        }
    };
    let mut writers: Vec<Pin<Box<dyn Future<Output = ()>>>> =
        (0..8).map(|number| Box::pin(writer(number)) as _).collect();
    let mut poller = Poller::from_waker(Waker::noop());
    while !writers.is_empty() {
        writers.retain_mut(|writer| writer.as_mut().poll(&mut poller).is_pending());
        world.forget_one();
    }
    (world.delayed_cleanups.get(), finished.take())
}

#[test]
#[ignore = "long tier"]
fn contention_starves_no_node_and_needs_little_delayed_cleanup() {
    for seed in 0..10 {
        let (left, finished) = contend(seed);
        assert!(left < 10, "{left} attempts needed delayed cleanup");
        assert!(finished.iter().all(|number| *number > 20), "{finished:?}");
    }
}

#[test]
fn control_no_reservations() {
    assert!((0..60).any(|seed| competing_writes(seed, Broken::NoReservations) > 2_000));
}

#[test]
fn every_transaction_is_atomic_and_serializable() {
    for seed in 0..crate::seeds::scaled(3_000) {
        if let Err(violation) = run_schedule(seed, Broken::Nothing) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn paused_routers_and_the_sweep_preserve_atomicity_and_leave_no_intents() {
    for seed in 0..crate::seeds::scaled(500) {
        if let Err(violation) = run_with_pauses(seed, Broken::Nothing) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn control_a_paused_router_trusts_its_votes() {
    let violation = (0..500).find_map(|seed| run_with_pauses(seed, Broken::PauseUnnoticed).err());
    assert!(
        violation.as_ref().is_some_and(|violation| !violation.contains(" keeps ")),
        "{violation:?}"
    );
}

#[test]
fn control_no_sweep() {
    let violation = (0..500).find_map(|seed| run_with_pauses(seed, Broken::NoSweep).err());
    assert!(
        violation.as_ref().is_some_and(|violation| violation.contains(" keeps ")),
        "{violation:?}"
    );
}

#[track_caller]
fn assert_caught(broken: Broken) {
    let found = (0..20_000).find(|seed| run_schedule(*seed, broken).is_err());
    assert!(found.is_some(), "{broken:?} is never caught");
}

#[test]
fn control_a_no_vote_is_not_stored() {
    assert_caught(Broken::NoVoteNotStored);
}

#[test]
fn control_no_commit_marker() {
    assert_caught(Broken::NoCommitMarkers);
}

#[test]
fn control_a_vote_for_any_version() {
    assert_caught(Broken::AnyVersion);
}

#[test]
fn control_reads_are_not_validated() {
    assert_caught(Broken::SingleRead);
}

#[test]
fn a_read_overtakes_only_intents_that_were_stored_after_it_began() {
    let inspections = (0..60).map(|seed| {
        let world = World::new(seed, Broken::Nothing);
        world.has_runs.set(true);
        assert_eq!(run_world(Rc::clone(&world)), Ok(()), "seed {seed}");
        world.inspections.get()
    });
    assert!(inspections.sum::<u64>() > 60);
    assert_caught(Broken::FirstIntentOvertaken);
}

#[test]
fn control_readers_that_do_not_vote() {
    assert_caught(Broken::ReadersDoNotVote);
}

#[test]
fn control_a_refused_vote_does_not_name_the_conflict() {
    assert_caught(Broken::ConflictNotNamed);
}

#[test]
#[ignore = "long tier"]
fn control_cleanup_while_the_router_may_still_ask() {
    assert_caught(Broken::EarlyCleanup);
}

#[test]
#[ignore = "long tier"]
fn control_recovery_ignores_the_marker_at_the_primary_key() {
    assert_caught(Broken::MarkerIgnored);
}

#[test]
fn control_a_key_applies_without_a_marker_before_the_primary_key_has_one() {
    assert_caught(Broken::PrimaryNotFirst);
}

#[test]
fn control_the_primary_key_forgets_before_all_keys_have_applied() {
    assert_caught(Broken::PrimaryForgetsEarly);
}

fn run_large_scripts(seed: u64, broken: Broken) -> Result<(), String> {
    let world = World::new(seed, broken);
    world.has_large_scripts.set(true);
    world.has_pauses.set(seed.is_multiple_of(2));
    run_world(world)
}

#[test]
#[ignore = "long tier"]
fn scripts_whose_absent_keys_do_not_vote_are_atomic_and_serializable() {
    for seed in 0..crate::seeds::scaled(6_000) {
        assert_eq!(run_large_scripts(seed, Broken::Nothing), Ok(()), "seed {seed}");
    }
}

#[test]
fn controls_of_scripts_whose_absent_keys_do_not_vote() {
    for broken in
        [Broken::ScriptAbsenceNotConfirmed, Broken::NonvoterNotListed, Broken::AbortIgnored]
    {
        let is_caught =
            |seed| run_large_scripts(seed, broken).is_err_and(|it| !it.contains(" keeps "));
        assert!((0..6_000).any(is_caught), "{broken:?} is never caught");
    }
}

#[test]
#[ignore = "long tier"]
fn runs_are_atomic_and_serializable_beside_ordinary_transactions() {
    for seed in 0..crate::seeds::scaled(1_000) {
        let world = World::new(seed, Broken::Nothing);
        world.has_runs.set(true);
        world.has_pauses.set(seed.is_multiple_of(3));
        assert_eq!(run_world(world), Ok(()), "seed {seed}");
    }
}
