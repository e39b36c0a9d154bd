//! Blind writes and snapshots under the same faults: `MSET`, `DEL`, `MGET` and single-key writes
//! are linearizable together. A search for a valid order checks each history.

use super::{Broken, KEYS, Node, Task, World, key, run_tasks};
use crate::scripted_keys::blind_request;
use simpledynamo_data::{
    frame::Frame,
    operation::{TxnReply, TxnStep},
};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
    transaction::{BatchResult, TxnBody, finish, snapshot},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
};

/// The value of each key, or 0 if it does not exist.
type State = [u64; KEYS as usize];

#[derive(Clone, Debug)]
enum Effect {
    Set(u64),
    /// With the count for each key, if the reply is known.
    Delete(Option<Vec<u64>>),
    Read(Vec<u64>),
    NotApplied,
}

#[derive(Clone, Debug)]
struct Call {
    keys: Vec<usize>,
    effect: Effect,
    began: u64,
    /// `None` if the outcome is unknown.
    ended: Option<u64>,
}

#[derive(Default)]
struct History {
    calls: RefCell<Vec<Call>>,
    clock: Cell<u64>,
}

impl History {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    fn begin(&self, keys: &[usize], effect: Effect) -> usize {
        let mut calls = self.calls.borrow_mut();
        calls.push(Call { keys: keys.to_vec(), effect, began: self.tick(), ended: None });
        calls.len() - 1
    }

    fn end(&self, at: usize, effect: Option<Effect>) {
        let call = &mut self.calls.borrow_mut()[at];
        call.ended = Some(self.tick());
        call.effect = effect.unwrap_or_else(|| call.effect.clone());
    }
}

impl Call {
    fn apply(&self, mut state: State) -> Option<State> {
        let found = self.keys.iter().map(|at| state[*at]);
        let value = match &self.effect {
            Effect::NotApplied => return Some(state),
            Effect::Read(values) => return found.eq(values.iter().copied()).then_some(state),
            Effect::Delete(Some(counts)) if !found.map(|it| it.min(1)).eq(counts.clone()) => {
                return None;
            }
            Effect::Delete(_) => 0,
            Effect::Set(value) => *value,
        };
        self.keys.iter().for_each(|at| state[*at] = value);
        Some(state)
    }
}

/// Whether the calls that are not in the bit set `done` have a valid order from `state`.
fn has_order(calls: &[Call], done: u64, state: State, seen: &mut BTreeSet<(u64, State)>) -> bool {
    let left = || calls.iter().enumerate().filter(|(at, _)| done >> at & 1 == 0);
    let Some(first_end) = left().filter_map(|(_, call)| call.ended).min() else { return true };
    seen.insert((done, state))
        && left().filter(|(_, call)| call.began < first_end).any(|(at, call)| {
            call.apply(state).is_some_and(|next| has_order(calls, done | 1 << at, next, seen))
        })
}

fn stored(keys: &[usize]) -> Vec<Key> {
    keys.iter().map(|at| Key::from(&key(*at as u64)[..])).collect()
}

impl Node {
    /// For the controls without a second look: repeats the key's earlier answer to a peek.
    pub(super) fn unchecked_peek(&self, key: &Key, command: &Command) -> Option<Reply> {
        let Command::Step(step) = command else { return None };
        match (self.world.broken, &**step) {
            (_, TxnStep::Peek { value: false }) => self.reads.borrow_mut().remove(key),
            (Broken::SinglePeek, TxnStep::Peek { .. })
            | (Broken::AbsenceNotConfirmed, TxnStep::BlindVote(_)) => {
                let reply = self.world.perform(key, command.clone());
                if matches!(&reply, Reply::Txn(it) if matches!(**it, TxnReply::Peeked(_))) {
                    self.reads.borrow_mut().insert(key.clone(), reply.clone());
                }
                Some(reply)
            }
            _ => None,
        }
    }
}

async fn read(node: &Node, history: &History, keys: &[usize]) -> bool {
    let at = history.begin(keys, Effect::NotApplied);
    let found = snapshot(node, &stored(keys), Some(usize::MAX)).await;
    let number = |value: &[u8]| String::from_utf8_lossy(value).parse().unwrap();
    let values = found.as_ref().ok().map(|found| {
        found.iter().map(|it| it.value.as_ref().map_or(0, |value| number(value))).collect()
    });
    history.end(at, values.map(Effect::Read));
    found.is_ok()
}

/// Submits one or two writes as a batch.
async fn write(node: &Node, history: &History, random_keys: impl Fn() -> Vec<usize>) {
    let rng = &node.world.rng;
    let (mut calls, mut requests) = (Vec::new(), Vec::new());
    for _ in 0..=u8::from(rng.one_in(4)) {
        let (keys, value) = (random_keys(), 1 + history.tick());
        let (effect, body) = if rng.one_in(2) {
            let values = vec![value.to_string().as_str().into(); keys.len()];
            (Effect::Set(value), TxnBody::SetAll(values))
        } else {
            (Effect::Delete(None), TxnBody::DeleteAll)
        };
        calls.push(history.begin(&keys, effect));
        requests.push(blind_request(stored(&keys), body));
    }
    let BatchResult { results, committed } = node.execute_batch(&requests).await;
    let mut results = results.into_iter();
    for at in calls {
        match results.next().map(|result| result.map(|it| it.reply)) {
            Some(Ok(Frame::Array(counts))) => {
                let counts = counts.iter().map(|count| u64::from(*count == Frame::Int(1)));
                history.end(at, Some(Effect::Delete(Some(counts.collect()))));
            }
            Some(Ok(_)) => history.end(at, None),
            Some(Err(error)) if error.is_unknown() => {}
            Some(Err(_)) | None => history.end(at, Some(Effect::NotApplied)),
        }
    }
    if let Some(committed) = committed.filter(|_| !rng.one_in(6)) {
        finish(node, &committed).await;
    }
}

async fn client(world: Rc<World>, history: Rc<History>) {
    let (node, rng) = (Node::new(&world), &world.rng);
    let random_keys = || {
        let set = 1 + rng.next() % ((1 << KEYS) - 1);
        (0..KEYS as usize).filter(|at| set >> at & 1 == 1).collect::<Vec<_>>()
    };
    for _ in 0..6 {
        node.reads.borrow_mut().clear();
        match rng.next() % 4 {
            0 => drop(read(&node, &history, &random_keys()).await),
            1 => {
                let keys = [(rng.next() % KEYS) as usize];
                let (command, effect) = match 1 + history.tick() {
                    _ if rng.one_in(3) => (Command::Del, Effect::Delete(None)),
                    value => (set(value), Effect::Set(value)),
                };
                let at = history.begin(&keys, effect);
                let is_busy = matches!(world.apply(&stored(&keys)[0], &command), Reply::Txn(_));
                history.end(at, is_busy.then_some(Effect::NotApplied));
            }
            _ => write(&node, &history, &random_keys).await,
        }
    }
}

fn set(value: u64) -> Command {
    use simpledynamo_data::operation::{Condition, Expiry};
    let value = value.to_string().as_str().into();
    Command::Set { value, condition: Condition::Always, expiry: Expiry::Clear, get: false }
}

fn run(seed: u64, broken: Broken) -> Result<(), String> {
    run_in(World::new(seed, broken), seed)
}

fn run_in(world: Rc<World>, seed: u64) -> Result<(), String> {
    let history = Rc::new(History::default());
    world.has_pauses.set(seed.is_multiple_of(3));
    world.loss_interval.set(if seed.is_multiple_of(2) { 4 } else { 24 });
    let client = |_| Some(Box::pin(client(Rc::clone(&world), Rc::clone(&history))) as _);
    run_tasks(&world, (0..4).map(client).collect())?;
    let (node, last) = (Node::new(&world), Rc::clone(&history));
    let read_all: Task = Some(Box::pin(async move {
        assert!(read(&node, &last, &Vec::from_iter(0..KEYS as usize)).await);
    }));
    run_tasks(&world, vec![read_all])?;
    let mut calls = history.calls.take();
    calls.retain(|call| !matches!(call.effect, Effect::NotApplied));
    let is_linearizable = has_order(&calls, 0, State::default(), &mut BTreeSet::new());
    if is_linearizable { Ok(()) } else { Err(format!("not linearizable: {calls:?}")) }
}

#[test]
fn blind_writes_and_snapshots_are_linearizable() {
    for seed in 0..crate::seeds::scaled(3_000) {
        if let Err(violation) = run(seed, Broken::Nothing) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn runs_are_linearizable_beside_blind_writes_and_snapshots() {
    for seed in 0..crate::seeds::scaled(1_000) {
        let world = World::new(seed, Broken::Nothing);
        world.has_runs.set(true);
        assert_eq!(run_in(world, seed), Ok(()), "seed {seed}");
    }
}

#[track_caller]
fn assert_not_linearizable(broken: Broken) {
    let is_caught = |seed| run(seed, broken).is_err_and(|it| it.starts_with("not linearizable"));
    assert!((0..20_000).any(is_caught), "{broken:?} is never caught");
}

#[test]
fn control_a_snapshot_is_not_checked() {
    assert_not_linearizable(Broken::SinglePeek);
}

#[test]
fn control_absent_keys_are_not_confirmed() {
    assert_not_linearizable(Broken::AbsenceNotConfirmed);
}

#[test]
fn control_a_commit_ignores_the_abort_at_the_primary_key() {
    assert_not_linearizable(Broken::AbortIgnored);
}

#[test]
fn control_an_abort_ignores_the_commit_at_the_primary_key() {
    assert_not_linearizable(Broken::MarkerIgnored);
}
