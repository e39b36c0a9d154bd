//! Model checking: Stateright explores every schedule of a small cluster that runs the production
//! state machines. At the quick scale it explores only the first states, except in the controls.

mod chain;
mod copy_on_write;
mod oracle;
mod register;

use stateright::{Checker, Expectation, Model};

/// The property that no invariant is violated.
const SAFE: &str = "every invariant holds";

/// The rule that a negative control removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Without it, a new owner adopts the lowest of the promised states.
    AdoptHighest,
    /// Without it, one replica is a quorum.
    Majority,
    /// Without it, records carry no deduplication table.
    ExactlyOnce,
    /// Without it, a replica stores a conditional accept on top of any record.
    SameBase,
    /// Without it, the tail answers reads without confirming its epoch.
    TailConfirms,
}

/// The number of states after which a depth-first search may stop, or `None` for a whole search.
fn state_limit(broken: Option<Rule>) -> Option<usize> {
    crate::seeds::by_scale(broken.is_none().then_some(100_000), None)
}

/// Waits for the checker, and returns the violation that it found. If there is none, asserts that
/// every `sometimes` property was reached, so that the model is not vacuous.
fn verdict<M: Model<State: Clone + PartialEq, Action: Clone + PartialEq>>(
    checker: impl Checker<M>,
    violation: impl Fn(&M::State) -> Option<&'static str>,
) -> Option<&'static str> {
    let checker = checker.join();
    let violation = checker.discovery(SAFE).and_then(|path| violation(path.last_state()));
    let (states, depth) = (checker.unique_state_count(), checker.max_depth());
    println!("{states} states, at most {depth} steps, {violation:?}");
    for property in checker.model().properties() {
        if violation.is_none() && matches!(property.expectation, Expectation::Sometimes) {
            assert!(checker.discovery(property.name).is_some(), "never true: {}", property.name);
        }
    }
    violation
}
