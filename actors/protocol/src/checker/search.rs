//! Linearization search: Wing & Gong's algorithm with Lowe's memoization, for any [`Model`].
//!
//! The search is depth-first. It takes an operation that may come next in real time, if the model
//! allows its reply, and backtracks when none is left. A doubly linked list holds the calls and
//! returns in time order, and the candidates are the calls before the first return (Lowe, "Testing
//! for linearizability", 2017, §4). A *configuration*, the set of operations taken plus the state,
//! is never visited twice.
//!
//! An operation with an unknown outcome is *optional*; the others are *required*. Five rules prune
//! the search. Each preserves at least one linearization, if there is any.
//!
//! 1. **Pure operations first.** A pure operation, such as a read or a failed condition, never
//!    changes the state. It is taken as soon as it is legal, because moving it earlier affects no
//!    other operation.
//! 2. **Optional operations last.** They have no return, so they can be taken later or never.
//! 3. **Equal optional operations** form a *kind*. The one that was called first can replace any
//!    other, so the search tracks only a count per kind.
//! 4. **Fewest optional operations.** A configuration is skipped if one was visited with the same
//!    required operations, the same state, and no more optional operations of any kind. A
//!    linearization with the fewest optional operations is never pruned by this rule, or a shorter
//!    one would exist. For the same reason, an optional operation is skipped if no candidate would
//!    notice it, or if omitting it or one directly before it gives the same state.
//! 5. **Needed states stay reachable.** If a remaining operation is legal in only one state, as the
//!    read of a value is, then that state must be current, or a remaining operation must be able to
//!    produce it.
//!
//! Caveat: the set of operations taken is stored as a 128-bit Zobrist hash, so that memory does not
//! grow quadratically. A collision could hide a linearization. With the ten million configurations
//! of the largest search, its probability is 10⁻²⁴.

#![expect(
    clippy::indexing_slicing,
    reason = "all indices come from the lengths of the indexed vectors"
)]

use super::needs::{self, Needs};
use simpledynamo_data::common::splitmix;
use std::collections::BTreeMap;

/// The limit on the [size](Model::bytes) of the states from which a search has backtracked. Other
/// states do not count, because their number is at most the history's length.
const BACKTRACKED_BYTES_MAX: usize = 1 << 30;

/// The sequential specification: a deterministic state machine.
pub trait Model {
    /// An operation, together with its reply if that is known.
    type Op: PartialEq;
    type State: Clone + Ord;

    fn initial(&self) -> Self::State;

    /// Returns the state after `op`, or `None` if the reply of `op` is impossible in `state`.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;

    /// Whether `op` never changes the state. Returning `false` is always safe.
    fn is_pure(&self, op: &Self::Op) -> bool;

    /// The only state in which `op` is legal, if there is just one. `None` is always safe.
    fn needs(&self, op: &Self::Op) -> Option<Self::State>;

    /// Whether `op` is legal in every state, with the same resulting state. `false` is always safe.
    fn is_blind(&self, op: &Self::Op) -> bool;

    /// The states that `op` may produce when it changes the state.
    fn produces(&self, op: &Self::Op) -> Produces<Self::State>;

    /// Whether `op` may produce `state`. Called only for [`Produces::Some`]. `true` is always safe.
    fn may_produce(&self, op: &Self::Op, state: &Self::State) -> bool;

    /// The heap memory of `state`. A model whose states are all small can keep the default.
    fn bytes(&self, _state: &Self::State) -> usize {
        0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Produces<State> {
    /// The operation never changes the state.
    Nothing,
    One(State),
    /// The states for which [`Model::may_produce`] returns true.
    Some,
}

/// An operation and the interval in which it takes effect.
#[derive(Clone, Debug)]
pub struct Timed<Op> {
    pub op: Op,
    pub call: u64,
    pub end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The operation takes effect by this time.
    By(u64),
    /// The operation takes effect at any time after its call, or never.
    Optional,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// A linearization, as indices of operations. It may omit optional ones.
    Order(Vec<usize>),
    Impossible,
    /// The search reached its limit of steps or memory.
    GaveUp,
}

pub fn search<M: Model>(model: &M, ops: &[Timed<M::Op>], limit: usize) -> SearchResult {
    let mut search = Search::new(model, ops);
    let start = search.intern(model.initial());
    search.enter(None, start);
    while let Some(node) = search.path.len().checked_sub(1) {
        if search.list.is_empty() {
            return SearchResult::Order(search.order);
        }
        if search.tried > limit {
            return SearchResult::GaveUp;
        }
        match search.next_step(node) {
            // Backtracking needs no memory, and may still prove a violation.
            Some(_) if search.backtracked_bytes > BACKTRACKED_BYTES_MAX => {
                return SearchResult::GaveUp;
            }
            Some((step, state)) => search.enter(Some(step), state),
            None => search.leave(),
        }
    }
    SearchResult::Impossible
}

/// An edge of the search tree.
#[derive(Clone, Copy, Debug)]
enum SearchStep {
    /// Takes the required operation with this index.
    Required(usize),
    /// Takes the next optional operation of this kind.
    Optional(usize),
}

/// A node on the current search path: a set of linearized operations and the resulting state.
struct SearchNode {
    /// The step that led to this configuration. `None` at the root.
    step: Option<SearchStep>,
    /// The read-only operations that were linearized immediately after `step`.
    pure: Vec<usize>,
    /// An index into `Search::states`.
    state: usize,
    /// Required operations still to try. The one that returns first is at the back.
    required: Vec<usize>,
    /// The index in `Search::kinds` of the optional operations to try next.
    kind: usize,
    /// How many consecutive steps before this node took an operation with an unknown outcome.
    optional_streak: usize,
}

/// A group of equal operations with unknown outcomes, sorted by call time.
struct OptionalKind {
    ops: Vec<usize>,
}

struct Search<'a, M: Model> {
    model: &'a M,
    ops: &'a [Timed<M::Op>],
    list: Entries,
    needs: Needs,
    /// For each state in `states`, its index in `needs`, if some operation is legal only in it.
    needed: Vec<Option<usize>>,
    /// The index in `needs` of each needed state.
    need_indices: BTreeMap<M::State, usize>,
    kinds: Vec<OptionalKind>,
    /// Indices of the groups in `kinds` whose operation depends on the state that it finds.
    state_dependent: Vec<usize>,
    states: Vec<M::State>,
    /// The size of each state in `states`, or 0 once it is part of `backtracked_bytes`.
    uncounted_bytes: Vec<usize>,
    backtracked_bytes: usize,
    ids: BTreeMap<M::State, usize>,
    /// Maps (hash of the required operations taken, state) to the counts of optional operations
    /// with which that configuration was visited.
    visited: BTreeMap<(u128, usize), Vec<KindCounts>>,
    path: Vec<SearchNode>,
    order: Vec<usize>,
    taken: u128,
    used: KindCounts,
    tried: usize,
}

/// Pairs of (kind, number taken), sorted by kind, without zero counts.
type KindCounts = Vec<(usize, usize)>;

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, ops: &'a [Timed<M::Op>]) -> Self {
        let (needs, need_indices) = needs::collect(model, ops);
        let kinds = kinds(ops);
        let is_state_dependent = |kind: &usize| !model.is_blind(&ops[kinds[*kind].ops[0]].op);
        let state_dependent = (0..kinds.len()).filter(is_state_dependent).collect();
        Search {
            model,
            ops,
            list: Entries::new(ops),
            needs,
            needed: Vec::new(),
            need_indices,
            kinds,
            state_dependent,
            states: Vec::new(),
            uncounted_bytes: Vec::new(),
            backtracked_bytes: 0,
            ids: BTreeMap::new(),
            visited: BTreeMap::new(),
            path: Vec::new(),
            order: Vec::new(),
            taken: 0,
            used: Vec::new(),
            tried: 0,
        }
    }

    fn intern(&mut self, state: M::State) -> usize {
        if let Some(id) = self.ids.get(&state) {
            return *id;
        }
        self.needed.push(self.need_indices.get(&state).copied());
        self.uncounted_bytes.push(self.model.bytes(&state));
        self.states.push(state.clone());
        self.ids.insert(state, self.states.len() - 1);
        self.states.len() - 1
    }

    /// Finds the next untried legal step from `node`. Returns it with the resulting state's index.
    fn next_step(&mut self, node: usize) -> Option<(SearchStep, usize)> {
        let state = self.path[node].state;
        while let Some(op) = self.path[node].required.pop() {
            self.tried += 1;
            if let Some(next) = self.model.step(&self.states[state], &self.ops[op].op) {
                return Some((SearchStep::Required(op), self.intern(next)));
            }
        }
        let horizon = self.list.horizon();
        while let Some(kind) = self.kinds.get(self.path[node].kind) {
            // The groups are sorted by their first call, so all later ones also start too late.
            if kind.ops.first().is_none_or(|op| self.ops[*op].call > horizon) {
                return None;
            }
            let id = self.path[node].kind;
            self.path[node].kind += 1;
            let Some(op) = kind.ops.get(self.used_of(id)) else { continue };
            if self.ops[*op].call > horizon {
                continue;
            }
            let Some(next) = self.model.step(&self.states[state], &self.ops[*op].op) else {
                continue;
            };
            let optional_streak = self.path[node].optional_streak;
            self.tried += 1 + optional_streak * optional_streak / 2;
            if next != self.states[state]
                && self.is_noticed(id, state, &next)
                && !self.has_redundant_step(node, *op, &next)
            {
                return Some((SearchStep::Optional(id), self.intern(next)));
            }
        }
        None
    }

    /// Whether any candidate operation would behave differently after an operation of `kind`
    /// changed the state to `next`.
    fn is_noticed(&self, kind: usize, state: usize, next: &M::State) -> bool {
        let state = &self.states[state];
        let notices = |op: usize| {
            let op = &self.ops[op].op;
            let with = self.model.step(next, op);
            with.is_some() && with != self.model.step(state, op)
        };
        if self.list.iter().any(notices) {
            return true;
        }
        let horizon = self.list.horizon();
        let begun = |op: &&usize| self.ops[**op].call <= horizon;
        self.state_dependent.iter().any(|other| {
            let number = self.used_of(*other) + usize::from(*other == kind);
            self.kinds[*other].ops.get(number).filter(begun).is_some_and(|op| notices(*op))
        })
    }

    /// Whether the state `next` is also reached if one of the unknown-outcome operations directly
    /// before `op` is left out.
    fn has_redundant_step(&self, node: usize, op: usize, next: &M::State) -> bool {
        let first = node - self.path[node].optional_streak;
        (first..node).any(|left_out| {
            let from = self.states[self.path[left_out].state].clone();
            let rest = self.order[self.order.len() - (node - left_out) + 1..].iter();
            let end = rest
                .chain([&op])
                .try_fold(from, |state, op| self.model.step(&state, &self.ops[*op].op));
            end.as_ref() == Some(next)
        })
    }

    fn used_of(&self, kind: usize) -> usize {
        self.used.binary_search_by_key(&kind, |used| used.0).map_or(0, |at| self.used[at].1)
    }

    /// Takes `step` and all read-only operations that become legal. Backtracks if the result was
    /// already explored (rule 4), or a state that an operation needs is unreachable (rule 5).
    fn enter(&mut self, step: Option<SearchStep>, state: usize) {
        let op = match step {
            Some(SearchStep::Required(op)) => {
                self.take(op);
                Some(op)
            }
            Some(SearchStep::Optional(kind)) => Some(self.take_optional(kind)),
            None => None,
        };
        let lost = op.is_some_and(|op| {
            let left = self.path.last().and_then(|node| self.needed[node.state]);
            self.needs.lost(left, op, self.needed[state])
        });
        let mut pure = Vec::new();
        while !lost && let Some(op) = self.legal_pure(state) {
            self.take(op);
            pure.push(op);
        }
        let optional_streak = match (step, self.path.last()) {
            (Some(SearchStep::Optional(_)), Some(last)) if pure.is_empty() => {
                last.optional_streak + 1
            }
            _ => 0,
        };
        let fresh = !lost && self.visit(state);
        let mut required = if fresh { self.list.next_ops() } else { Vec::new() };
        required.sort_by_key(|op| std::cmp::Reverse(self.list.ends[*op]));
        self.path.push(SearchNode { step, pure, state, required, kind: 0, optional_streak });
        if !fresh {
            self.leave();
        }
    }

    fn leave(&mut self) {
        let Some(node) = self.path.pop() else { return };
        self.backtracked_bytes += std::mem::take(&mut self.uncounted_bytes[node.state]);
        for op in node.pure.into_iter().rev() {
            self.put_back(op);
        }
        match node.step {
            Some(SearchStep::Required(op)) => self.put_back(op),
            Some(SearchStep::Optional(kind)) => self.put_back_optional(kind),
            None => {}
        }
    }

    fn legal_pure(&self, state: usize) -> Option<usize> {
        let state = &self.states[state];
        self.list.iter().find(|op| {
            let op = &self.ops[*op].op;
            self.model.is_pure(op) && self.model.step(state, op).is_some()
        })
    }

    /// Marks the current search node as visited. Returns false if an earlier visit had the same
    /// state and required operations, and a subset of the optional ones (rule 4).
    fn visit(&mut self, state: usize) -> bool {
        let visited = self.visited.entry((self.taken, state)).or_default();
        if visited.iter().any(|other| is_subset(other, &self.used)) {
            return false;
        }
        visited.retain(|other| !is_subset(&self.used, other));
        visited.push(self.used.clone());
        true
    }

    fn take(&mut self, op: usize) {
        self.list.lift(op);
        self.needs.take(op);
        self.taken ^= zobrist(op);
        self.order.push(op);
    }

    fn put_back(&mut self, op: usize) {
        self.order.pop();
        self.taken ^= zobrist(op);
        self.needs.put_back(op);
        self.list.unlift(op);
    }

    fn take_optional(&mut self, kind: usize) -> usize {
        let op = self.kinds[kind].ops[self.used_of(kind)];
        self.needs.take(op);
        self.order.push(op);
        match self.used.binary_search_by_key(&kind, |used| used.0) {
            Ok(at) => self.used[at].1 += 1,
            Err(at) => self.used.insert(at, (kind, 1)),
        }
        op
    }

    fn put_back_optional(&mut self, kind: usize) {
        if let Some(op) = self.order.pop() {
            self.needs.put_back(op);
        }
        if let Ok(at) = self.used.binary_search_by_key(&kind, |used| used.0) {
            self.used[at].1 -= 1;
            if self.used[at].1 == 0 {
                self.used.remove(at);
            }
        }
    }
}

/// Whether `a` has no higher count than `b` for any kind.
fn is_subset(a: &KindCounts, b: &KindCounts) -> bool {
    let mut b = b.iter();
    a.iter().all(|(kind, number)| {
        b.find(|(other, _)| other >= kind)
            .is_some_and(|(other, most)| other == kind && number <= most)
    })
}

/// Groups equal optional operations into kinds, sorted by their first call.
fn kinds<Op: PartialEq>(ops: &[Timed<Op>]) -> Vec<OptionalKind> {
    let mut optional: Vec<usize> =
        (0..ops.len()).filter(|op| ops[*op].end == End::Optional).collect();
    optional.sort_by_key(|op| ops[*op].call);
    let mut kinds: Vec<OptionalKind> = Vec::new();
    for op in optional {
        match kinds.iter_mut().find(|kind| ops[kind.ops[0]].op == ops[op].op) {
            Some(kind) => kind.ops.push(op),
            None => kinds.push(OptionalKind { ops: vec![op] }),
        }
    }
    kinds
}

/// The operation's fixed pseudo-random value for the Zobrist hash.
fn zobrist(op: usize) -> u128 {
    let low = splitmix::nth(op as u64, 1);
    let high = splitmix::nth(low ^ 0x5851_f42d_4c95_7f2d, 1);
    (u128::from(high) << 64) | u128::from(low)
}

/// The calls and returns of the required operations in time order, as a doubly linked list. Entry
/// `i` is the call of operation `i`, entry `n + i` is its return, and entry `2n` is the sentinel.
struct Entries {
    count: usize,
    next: Vec<usize>,
    previous: Vec<usize>,
    ends: Vec<u64>,
}

impl Entries {
    fn new<Op>(ops: &[Timed<Op>]) -> Self {
        let count = ops.len();
        let mut ends = vec![u64::MAX; count];
        let mut entries = Vec::with_capacity(2 * count);
        for (op, timed) in ops.iter().enumerate() {
            if let End::By(end) = timed.end {
                ends[op] = end.max(timed.call);
                entries.push((timed.call, false, op));
                entries.push((ends[op], true, count + op));
            }
        }
        // Calls sort before returns, so operations with equal times overlap.
        entries.sort_unstable();
        let mut list =
            Entries { count, next: vec![0; 2 * count + 1], previous: vec![0; 2 * count + 1], ends };
        let mut last = 2 * count;
        for (_, _, entry) in entries {
            list.link(last, entry);
            last = entry;
        }
        list.link(last, 2 * count);
        list
    }

    fn link(&mut self, before: usize, after: usize) {
        self.next[before] = after;
        self.previous[after] = before;
    }

    fn is_empty(&self) -> bool {
        self.next[2 * self.count] == 2 * self.count
    }

    /// Iterates over the operations that may come next: those called before the first return.
    fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        let first = self.next[2 * self.count];
        std::iter::successors(Some(first), |entry| Some(self.next[*entry]))
            .take_while(|entry| *entry < self.count)
    }

    fn next_ops(&self) -> Vec<usize> {
        self.iter().collect()
    }

    /// The earliest return time among the remaining required operations.
    fn horizon(&self) -> u64 {
        let ends = self.iter().map(|op| self.ends[op]);
        ends.min().unwrap_or(u64::MAX)
    }

    fn lift(&mut self, op: usize) {
        for entry in [op, self.count + op] {
            self.link(self.previous[entry], self.next[entry]);
        }
    }

    /// Puts `op` back into the list. Calls must undo those of [`Self::lift`] in reverse order.
    fn unlift(&mut self, op: usize) {
        for entry in [self.count + op, op] {
            let (before, after) = (self.previous[entry], self.next[entry]);
            self.next[before] = entry;
            self.previous[after] = entry;
        }
    }
}
