//! Transactions over several keys, with messages that are lost or late and nodes that die: each takes effect as a
//! whole or not at all, in one order at all keys.
//!
//! Every key is one register on which a command takes effect once, which is what the rest of the protocol promises.
//! Clients append numbers to several lists, to one list after they have counted another one, and read several lists at once. So the lists themselves tell which
//! transactions took effect, and in which order. Each rule has a control: without it a wrong schedule is found.

use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    common::splitmix,
    exec_arguments,
    frame::Frame,
    value::{
        database::Database,
        intent::{ANY_VERSION, TxnId, TxnReply, TxnStep},
    },
};
use simpledynamo_protocol::{
    command::{Command, Context, Reply, apply},
    record::{Datum, Key},
    time::{Now, Time},
    transaction::{
        CommittedRun, Done, KeyAnswer, REMEMBERED, Registers, TxnResult, TxnWork, execute, finish,
        recover,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context as Poller, Poll, Waker},
};

const KEYS: u64 = 4;
const CLIENTS: usize = 5;
const OPERATIONS: u64 = 6;

/// A rule taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// A no is told and not stored.
    NoIsForgotten,
    /// A finished intention leaves no mark.
    NoMarks,
    /// A key votes yes whatever was written since the look.
    AnyVersion,
    /// A run that writes nothing looks once.
    OneLook,
    /// Keys that were only read do not vote.
    ReadersDoNotVote,
    /// A refused vote does not tell which run is in the way.
    NobodyIsNamed,
    /// What a run has left is removed while its router may still ask for it.
    ForgottenAtOnce,
    /// No key can be reserved.
    NoReservations,
    /// A router does not notice that it was paused for longer than runs are remembered.
    PauseUnnoticed,
    /// Only requests recover runs.
    NoSweep,
}

struct Dice(Cell<u64>);

impl Dice {
    fn roll(&self) -> u64 {
        let mut state = self.0.get();
        let number = splitmix::next(&mut state);
        self.0.set(state);
        number
    }

    fn one_in(&self, n: u64) -> bool {
        self.roll().is_multiple_of(n)
    }
}

struct World {
    dice: Dice,
    rows: RefCell<BTreeMap<Key, (Option<Datum>, u64)>>,
    /// Commands that their senders have given up, and that may still arrive.
    late: RefCell<Vec<(Key, Command)>>,
    /// Whether messages are lost.
    faults: Cell<bool>,
    /// Whether routers are paused between votes, and a sweep recovers runs.
    has_pauses: Cell<bool>,
    broken: Broken,
    names: Cell<u64>,
    /// Runs whose routers may still ask for them.
    open: RefCell<BTreeSet<TxnId>>,
    /// Runs that are to be forgotten.
    to_forget: RefCell<Vec<(TxnId, Vec<Key>)>>,
    /// How many of them have to wait for minutes.
    forgotten_late: Cell<u64>,
}

/// Ready after some polls.
struct Later(u64);

impl Future for Later {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, _: &mut Poller<'_>) -> Poll<()> {
        self.0 = self.0.saturating_sub(1);
        if self.0 == 0 { Poll::Ready(()) } else { Poll::Pending }
    }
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
            && let TxnStep::Vote { intention, seen } = &mut **step
        {
            if self.broken == Broken::ReadersDoNotVote && intention.write.is_none() {
                return TxnReply::Yes { keys: Vec::new(), finished: false }.into();
            }
            if self.broken == Broken::NoReservations && *seen == ANY_VERSION {
                return TxnReply::No.into();
            }
            if self.broken == Broken::AnyVersion {
                let reply = self.apply(key, &TxnStep::Look.into());
                let Reply::Word(word) = &reply else { return reply };
                let TxnReply::Found { version, .. } = **word else { return reply };
                *seen = version;
            }
        }
        let reply = self.apply(key, &command);
        let Command::Step(step) = command else { return reply };
        match *step {
            TxnStep::Vote { .. } if self.broken == Broken::NobodyIsNamed => {
                let busy =
                    matches!(&reply, Reply::Word(word) if matches!(**word, TxnReply::Busy { .. }));
                return if busy { TxnReply::No.into() } else { reply };
            }
            TxnStep::Settle(run) if self.broken == Broken::NoIsForgotten => {
                self.apply(key, &TxnStep::Forget(run).into());
            }
            TxnStep::Finish { run, .. } if self.broken == Broken::NoMarks => {
                self.apply(key, &TxnStep::Forget(run).into());
            }
            _ => {}
        }
        reply
    }
}

impl World {
    /// Forgets a run of which no message can come any more.
    fn forget_one(&self) {
        let waiting = self.to_forget.borrow().len() as u64;
        let Some(at) = self.dice.roll().checked_rem(waiting) else { return };
        let (run, keys) = self.to_forget.borrow_mut().swap_remove(usize::try_from(at).unwrap());
        let is_about = |command: &Command| match command {
            Command::Step(step) => match &**step {
                TxnStep::Vote { intention, .. } => intention.run == run,
                TxnStep::Settle(other) | TxnStep::Forget(other) => *other == run,
                TxnStep::Finish { run: other, .. } => *other == run,
                TxnStep::Look => false,
            },
            _ => false,
        };
        let is_over = !self.open.borrow().contains(&run)
            && !self.late.borrow().iter().any(|(_, command)| is_about(command));
        if is_over || self.broken == Broken::ForgottenAtOnce {
            for key in keys {
                self.apply(&key, &TxnStep::Forget(run).into());
            }
        } else {
            self.to_forget.borrow_mut().push((run, keys));
        }
    }
}

/// By so much the names of half the nodes are ahead: clocks differ.
const AHEAD: u64 = 1 << 40;

/// A node, with what it was shown at its last look, its run, what its clock is ahead, and its steady clock.
struct Node(Rc<World>, RefCell<BTreeMap<Key, Reply>>, Cell<Option<TxnId>>, u64, Cell<u64>);

impl Node {
    fn new(world: &Rc<World>) -> Node {
        let ahead = if world.dice.one_in(2) { AHEAD } else { 0 };
        Node(Rc::clone(world), RefCell::default(), Cell::default(), ahead, Cell::new(0))
    }

    /// Stalls for so long that other nodes may forget its run.
    async fn stall(&self) {
        self.begin(None);
        Later(400).await;
        if self.0.broken != Broken::PauseUnnoticed {
            self.4.set(self.4.get() + u64::try_from(2 * REMEMBERED.as_millis()).unwrap());
        }
    }

    fn begin(&self, run: Option<TxnId>) {
        let mut open = self.0.open.borrow_mut();
        open.extend(run);
        if let Some(before) = self.2.replace(run) {
            open.remove(&before);
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.begin(None);
    }
}

fn told(reply: Reply) -> KeyAnswer {
    match reply {
        Reply::Word(word) => KeyAnswer::Word(*word),
        reply => KeyAnswer::Reply(reply),
    }
}

impl Registers for Node {
    async fn ask(&self, asks: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let world = &self.0;
        let mut order: Vec<usize> = (0..asks.len()).collect();
        for at in 1..order.len() {
            order.swap(at, usize::try_from(world.dice.roll()).unwrap_or(0) % (at + 1));
        }
        let mut answers: Vec<Option<KeyAnswer>> = vec![None; asks.len()];
        for at in order {
            Later(1 + world.dice.roll() % 4).await;
            let (key, command) = asks[at].clone();
            let is_vote =
                matches!(&command, Command::Step(step) if matches!(**step, TxnStep::Vote { .. }));
            if world.has_pauses.get() && world.faults.get() && is_vote && world.dice.one_in(10) {
                self.stall().await;
            }
            if world.broken == Broken::OneLook && command == TxnStep::Look.into() {
                // The second look repeats what the first one showed.
                let known = self.1.borrow_mut().remove(&key);
                let reply = known.unwrap_or_else(|| {
                    let reply = world.perform(&key, command);
                    self.1.borrow_mut().insert(key, reply.clone());
                    reply
                });
                answers[at] = Some(told(reply));
                continue;
            }
            answers[at] = Some(if !world.faults.get() || !world.dice.one_in(12) {
                told(world.perform(&key, command))
            } else if command.is_read() || world.dice.one_in(3) {
                KeyAnswer::NotApplied("NOQUORUM".into())
            } else {
                if world.dice.one_in(2) {
                    world.perform(&key, command);
                } else {
                    world.late.borrow_mut().push((key, command));
                }
                KeyAnswer::Unknown("no answer".into())
            });
        }
        answers.into_iter().map(Option::unwrap).collect()
    }

    async fn compute(&self, work: TxnWork) -> Done {
        work.carry_out(1_000)
    }

    fn name(&self) -> TxnId {
        self.0.names.set(self.0.names.get() + 1);
        let run = TxnId(0, self.0.names.get() + self.3);
        self.begin(Some(run));
        run
    }

    fn now(&self) -> Now {
        Now { mono: Time(0), wall: World::context(0).wall, steady: self.4.get() }
    }

    fn forget_later(&self, run: TxnId, keys: Vec<Key>) {
        if keys.is_empty() {
            return;
        }
        self.0.forgotten_late.set(self.0.forgotten_late.get() + 1);
        self.0.to_forget.borrow_mut().push((run, keys));
    }

    fn forget_soon(&self, run: TxnId, keys: &[Key]) {
        self.0.to_forget.borrow_mut().push((run, keys.to_vec()));
    }

    async fn pause(&self, tries: u32) -> bool {
        Later(1 + self.0.dice.roll() % u64::from(4 * tries.min(8))).await;
        // Without faults everybody has all the time that he needs.
        !self.0.faults.get() || tries < 60
    }
}

fn key(number: u64) -> Bytes {
    format!("k{number}").into()
}

/// What a client saw.
enum Saw {
    /// This transaction at these keys: whether it took effect, none where that is unknown.
    Wrote(u64, BTreeSet<Bytes>, Option<bool>),
    /// This transaction found so many elements in this key, which it did not write.
    Counted(u64, Bytes, usize),
    /// These contents, at one moment.
    Read(BTreeMap<Bytes, Vec<u64>>),
}

fn numbers(frame: &Frame) -> Vec<u64> {
    let Frame::Array(elements) = frame else { panic!("{frame:?}") };
    let number = |element: &Frame| match element {
        Frame::Bulk(text) => String::from_utf8_lossy(text).parse().unwrap(),
        other => panic!("{other:?}"),
    };
    elements.iter().map(number).collect()
}

async fn client(world: Rc<World>, number: u64, seen: Rc<RefCell<Vec<Saw>>>) {
    let node = Node::new(&world);
    for operation in 0..OPERATIONS {
        let mut keys: BTreeSet<Bytes> = BTreeSet::new();
        while keys.len() < 2 {
            keys.insert(key(world.dice.roll() % KEYS));
            keys.insert(key(world.dice.roll() % KEYS));
        }
        let id = number * 1_000 + operation;
        let writes = world.dice.one_in(2);
        let counted = keys.first().cloned().filter(|_| writes && world.dice.one_in(2));
        let command = |key: &Bytes| -> Vec<Bytes> {
            if counted.as_ref() == Some(key) {
                vec!["LLEN".into(), key.clone()]
            } else if writes {
                vec!["RPUSH".into(), key.clone(), id.to_string().into()]
            } else {
                vec!["LRANGE".into(), key.clone(), "0".into(), "-1".into()]
            }
        };
        let commands: Vec<_> = keys.iter().map(command).collect();
        let args = exec_arguments(&[], &commands);
        let wanted = keys.iter().map(|key| Key::from(&key[..]));
        let result = execute(&node, &args, Database::ZERO, wanted, World::context(0), id).await;
        let committed: Option<CommittedRun> = match result {
            Ok(TxnResult { reply, committed, .. }) => {
                let Frame::Array(parts) = reply else { panic!("{reply:?}") };
                if let (Some(key), Frame::Int(count)) = (&counted, &parts[0]) {
                    let count = usize::try_from(*count).unwrap();
                    seen.borrow_mut().push(Saw::Counted(id, key.clone(), count));
                    keys.remove(key);
                }
                seen.borrow_mut().push(if writes {
                    Saw::Wrote(id, keys, Some(true))
                } else {
                    Saw::Read(keys.into_iter().zip(parts.iter().map(numbers)).collect())
                });
                committed
            }
            Err(text) => {
                let known = (!text.starts_with("UNKNOWN")).then_some(false);
                counted.iter().for_each(|key| {
                    keys.remove(key);
                });
                if writes {
                    seen.borrow_mut().push(Saw::Wrote(id, keys, known));
                }
                None
            }
        };
        if let Some(committed) = committed
            && !world.dice.one_in(4)
        {
            finish(&node, &committed).await;
        }
    }
}

/// Recovers the runs at each key, so many times, from a state that is out of date by then.
async fn sweep(world: Rc<World>, rounds: u64) {
    let node = Node::new(&world);
    for number in (0..rounds * KEYS).filter(|_| world.broken != Broken::NoSweep) {
        let key = Key::from(&key(number % KEYS)[..]);
        let datum = world.rows.borrow().get(&key).and_then(|(datum, _)| datum.clone());
        Later(world.dice.roll() % 40).await;
        let Some(Datum::Held(held)) = datum else { continue };
        for run in held.runs().collect::<Vec<_>>() {
            recover(&node, &key, &held, run).await;
        }
    }
}

/// Without clients, the sweep must remove every intent, commit marker and refusal.
fn sweep_all(world: &Rc<World>, poller: &mut Poller<'_>) -> Result<(), String> {
    let mut sweep = Box::pin(sweep(Rc::clone(world), 1));
    while sweep.as_mut().poll(poller).is_pending() {}
    while !world.to_forget.borrow().is_empty() {
        world.forget_one();
    }
    for (key, (datum, _)) in world.rows.borrow().iter() {
        if matches!(datum, Some(Datum::Held(held)) if held.runs().next().is_some()) {
            return Err(format!("{key} keeps {datum:?}"));
        }
    }
    Ok(())
}

/// One schedule. The error says what is wrong with it.
fn play(seed: u64, broken: Broken) -> Result<(), String> {
    play_in(World::new(seed, broken))
}

/// One schedule with paused routers and a sweep.
fn play_with_pauses(seed: u64, broken: Broken) -> Result<(), String> {
    let world = World::new(seed, broken);
    world.has_pauses.set(true);
    play_in(world)
}

fn play_in(world: Rc<World>) -> Result<(), String> {
    let seen = Rc::new(RefCell::new(Vec::new()));
    let mut tasks: Vec<Option<Pin<Box<dyn Future<Output = ()>>>>> = (0..CLIENTS)
        .map(|n| Some(Box::pin(client(Rc::clone(&world), n as u64, Rc::clone(&seen))) as _))
        .collect();
    if world.has_pauses.get() {
        tasks.push(Some(Box::pin(sweep(Rc::clone(&world), 8))));
    }
    let mut poller = Poller::from_waker(Waker::noop());
    let mut polls = 0_u64;
    while tasks.iter().any(Option::is_some) {
        polls += 1;
        if polls > 2_000_000 {
            return Err("without an end".into());
        }
        if polls == 20_000 {
            world.faults.set(false);
        }
        let at = usize::try_from(world.dice.roll()).unwrap_or(0) % tasks.len();
        let Some(task) = &mut tasks[at] else { continue };
        if task.as_mut().poll(&mut poller).is_ready() {
            tasks[at] = None;
        } else if world.faults.get() && world.dice.one_in(400) {
            // The node dies in the middle; what it has sent may arrive.
            tasks[at] = None;
        }
        if world.dice.one_in(8) {
            world.forget_one();
        }
        if world.dice.one_in(8) {
            let late = world.late.borrow_mut().pop();
            if let Some((key, command)) = late {
                world.perform(&key, command);
            }
        }
    }
    for (key, command) in world.late.take() {
        world.perform(&key, command);
    }
    // The faults are over: whoever comes by finishes what was left.
    world.faults.set(false);
    if world.has_pauses.get() {
        sweep_all(&world, &mut poller)?;
    }
    write_all(&world, &mut poller, &seen)?;
    let mut end = BTreeMap::new();
    for number in 0..KEYS {
        let (key, seen) = (key(number), Rc::new(RefCell::new(Vec::new())));
        let (world, to, name) = (Rc::clone(&world), Rc::clone(&seen), key.clone());
        let mut read = Box::pin(async move {
            let command = vec!["LRANGE".into(), name.clone(), "0".into(), "-1".into()];
            let args = exec_arguments(&[], &[command]);
            let wanted = [Key::from(&name[..])];
            let TxnResult { reply, .. } =
                execute(&Node::new(&world), &args, Database::ZERO, wanted, World::context(0), 0)
                    .await
                    .unwrap();
            let Frame::Array(parts) = reply else { panic!() };
            *to.borrow_mut() = numbers(&parts[0]);
        });
        let mut polls = 0;
        while read.as_mut().poll(&mut poller).is_pending() {
            polls += 1;
            if polls > 100_000 {
                return Err(format!("{key:?} is held for ever"));
            }
        }
        end.insert(key, seen.take());
    }
    let seen = Rc::try_unwrap(seen).map_err(|_| "a client lives")?.into_inner();
    judge(&end, &seen)
}

/// One more transaction writes every key. It must end, whatever was left there.
fn write_all(
    world: &Rc<World>,
    poller: &mut Poller<'_>,
    seen: &Rc<RefCell<Vec<Saw>>>,
) -> Result<(), String> {
    const LAST: u64 = 999_999;
    let keys: BTreeSet<Bytes> = (0..KEYS).map(key).collect();
    let push = |key: &Bytes| vec!["RPUSH".into(), key.clone(), LAST.to_string().into()];
    let args = exec_arguments(&[], &keys.iter().map(push).collect::<Vec<_>>());
    let wanted: Vec<Key> = keys.iter().map(|key| Key::from(&key[..])).collect();
    let node = Node::new(world);
    let mut write = Box::pin(async move {
        let whole =
            execute(&node, &args, Database::ZERO, wanted, World::context(0), 0).await.unwrap();
        finish(&node, &whole.committed.unwrap()).await;
    });
    for _ in 0..100_000 {
        if write.as_mut().poll(poller).is_ready() {
            seen.borrow_mut().push(Saw::Wrote(LAST, keys, Some(true)));
            return Ok(());
        }
    }
    Err("the keys cannot be written any more".into())
}

fn judge(end: &BTreeMap<Bytes, Vec<u64>>, seen: &[Saw]) -> Result<(), String> {
    let place = |key: &Bytes, id: u64| end[key].iter().position(|other| *other == id);
    for list in end.values() {
        let once: BTreeSet<_> = list.iter().collect();
        if once.len() != list.len() {
            return Err(format!("twice: {list:?}"));
        }
    }
    // All numbers in one order at all keys: an order of each list, together without a circle.
    let mut after: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for list in end.values() {
        for pair in list.windows(2) {
            after.entry(pair[0]).or_default().insert(pair[1]);
        }
    }
    for saw in seen {
        let Saw::Counted(id, key, count) = saw else { continue };
        let list = &end[key];
        if let Some(before) = count.checked_sub(1) {
            let before = list.get(before).ok_or_else(|| format!("{key:?} was never so long"))?;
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
            return Err(format!("no order: {end:?}"));
        }
        free.iter().for_each(|id| {
            left.remove(id);
        });
    }
    let mut keys_of: BTreeMap<u64, &BTreeSet<Bytes>> = BTreeMap::new();
    for saw in seen {
        if let Saw::Wrote(id, keys, known) = saw {
            keys_of.insert(*id, keys);
            let there = keys.iter().filter(|key| place(key, *id).is_some()).count();
            let whole = there == 0 || there == keys.len();
            if !whole || known.is_some_and(|known| known != (there > 0)) {
                return Err(format!("{id} at {there} of {} keys, told {known:?}", keys.len()));
            }
        }
    }
    for saw in seen {
        let Saw::Read(shown) = saw else { continue };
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
            dice: Dice(Cell::new(seed)),
            rows: RefCell::default(),
            late: RefCell::default(),
            faults: Cell::new(true),
            has_pauses: Cell::new(false),
            broken,
            names: Cell::new(0),
            open: RefCell::default(),
            to_forget: RefCell::default(),
            forgotten_late: Cell::new(0),
        })
    }
}

/// How often the others write while one transaction over three keys, that reads or writes, comes to its end. They write
/// single keys, or two in a transaction, again and again.
fn writes_until_the_end(seed: u64, broken: Broken) -> u64 {
    const WRITERS: u64 = 6;
    const WRITES_MAX: u64 = 10_000;
    let world = World::new(seed, broken);
    world.faults.set(false);
    let command = if seed.is_multiple_of(2) { "GET" } else { "INCR" };
    let mut one = Box::pin({
        let node = Node::new(&world);
        async move {
            let command = |number| vec![command.into(), key(number)];
            // It watches a key that nobody ever writes.
            let watched = WatchedKey { database: None, key: key(3), version: 0 };
            let args = exec_arguments(&[watched], &[command(0), command(1), command(2)]);
            let keys = (0..4).map(|number| Key::from(&key(number)[..]));
            let whole =
                execute(&node, &args, Database::ZERO, keys, World::context(0), 0).await.unwrap();
            assert_ne!(whole.reply, Frame::NilArray, "its own votes changed what it watches");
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
                let keys: Vec<_> = commands.iter().map(|args| Key::from(&args[1][..])).collect();
                let args = exec_arguments(&[], &commands);
                let whole = execute(&node, &args, Database::ZERO, keys, World::context(0), 0)
                    .await
                    .unwrap();
                finish(&node, &whole.committed.unwrap()).await;
                written.set(written.get() + 1);
            }
        }
    };
    let mut writers: Vec<Pin<Box<dyn Future<Output = ()>>>> =
        (0..WRITERS).map(|number| Box::pin(writer(number)) as _).collect();
    let mut poller = Poller::from_waker(Waker::noop());
    while written.get() < WRITES_MAX {
        let at = usize::try_from(world.dice.roll() % (WRITERS + 1)).unwrap();
        let ready = match writers.get_mut(at) {
            Some(writer) => writer.as_mut().poll(&mut poller).is_ready(),
            None => one.as_mut().poll(&mut poller).is_ready(),
        };
        if ready {
            break;
        }
        if world.dice.one_in(8) {
            world.forget_one();
        }
    }
    written.get()
}

#[test]
fn nobody_is_kept_from_the_end_by_others() {
    let most = (0..60).map(|seed| writes_until_the_end(seed, Broken::Nothing)).max();
    assert!(most < Some(400), "{most:?}");
}

/// Eight nodes write the same two keys, without faults. How many of the runs leave something there for minutes, and how
/// many transactions each node has finished.
fn crowd(seed: u64) -> (u64, Vec<u64>) {
    let world = World::new(seed, Broken::Nothing);
    world.faults.set(false);
    let finished = Rc::new(RefCell::new(vec![0; 8]));
    let writer = |number: usize| {
        let (world, finished) = (Rc::clone(&world), Rc::clone(&finished));
        async move {
            let node = Node::new(&world);
            let args = exec_arguments(&[], &[0, 1].map(|at| vec!["INCR".into(), key(at)]));
            while finished.borrow().iter().sum::<u64>() < 1_000 {
                let keys = [0, 1].map(|at| Key::from(&key(at)[..]));
                let whole = execute(&node, &args, Database::ZERO, keys, World::context(0), 0)
                    .await
                    .unwrap();
                finish(&node, &whole.committed.unwrap()).await;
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
    (world.forgotten_late.get(), finished.take())
}

#[test]
fn crowd_leaves_nothing_behind_and_nobody_out() {
    for seed in 0..10 {
        let (left, finished) = crowd(seed);
        assert!(left < 10, "1,000 transactions left {left} runs behind");
        assert!(finished.iter().all(|number| *number > 20), "{finished:?}");
    }
}

#[test]
fn control_nobody_can_reserve() {
    let most = (0..60).map(|seed| writes_until_the_end(seed, Broken::NoReservations)).max();
    assert!(most > Some(2_000), "{most:?}");
}

#[test]
fn every_transaction_is_whole_and_in_one_order() {
    for seed in 0..3_000 {
        if let Err(wrong) = play(seed, Broken::Nothing) {
            panic!("seed {seed}: {wrong}");
        }
    }
}

#[test]
fn paused_routers_and_the_sweep_keep_transactions_whole_and_leave_nothing() {
    for seed in 0..500 {
        if let Err(wrong) = play_with_pauses(seed, Broken::Nothing) {
            panic!("seed {seed}: {wrong}");
        }
    }
}

#[test]
fn control_a_paused_router_trusts_its_votes() {
    let wrong = (0..500).find_map(|seed| play_with_pauses(seed, Broken::PauseUnnoticed).err());
    assert!(wrong.as_ref().is_some_and(|wrong| !wrong.contains(" keeps ")), "{wrong:?}");
}

#[test]
fn control_no_sweep() {
    let wrong = (0..500).find_map(|seed| play_with_pauses(seed, Broken::NoSweep).err());
    assert!(wrong.as_ref().is_some_and(|wrong| wrong.contains(" keeps ")), "{wrong:?}");
}

#[track_caller]
fn is_found(broken: Broken) {
    let found = (0..20_000).find(|seed| play(*seed, broken).is_err());
    assert!(found.is_some(), "{broken:?} is never noticed");
}

#[test]
fn control_a_no_that_is_not_stored() {
    is_found(Broken::NoIsForgotten);
}

#[test]
fn control_no_mark_is_left() {
    is_found(Broken::NoMarks);
}

#[test]
fn control_a_vote_for_any_version() {
    is_found(Broken::AnyVersion);
}

#[test]
fn control_one_look_at_each_key() {
    is_found(Broken::OneLook);
}

#[test]
fn control_readers_that_do_not_vote() {
    is_found(Broken::ReadersDoNotVote);
}

#[test]
fn control_a_refused_vote_names_nobody() {
    is_found(Broken::NobodyIsNamed);
}

#[test]
fn control_forgotten_while_its_router_may_ask() {
    is_found(Broken::ForgottenAtOnce);
}
