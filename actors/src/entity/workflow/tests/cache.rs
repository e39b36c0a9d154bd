//! The execution cache.

use super::*;
use crate::entity::supervision::IS_SUPERVISED;
use std::cell::Cell;

thread_local!(static PASSES: Cell<u64> = const { Cell::new(0) });

workflow!(Chain, |cx, count| {
    let mut times = Vec::new();
    for step in 0..count {
        PASSES.set(PASSES.get() + 1);
        times.push(cx.job("step", WORK, &step).await.map(|_| cx.now())?);
    }
    Ok(times)
});

#[test]
fn a_node_passes_each_step_a_few_times_and_a_simulation_always_replays() {
    for (is_node, passes) in [(true, 200..600), (false, 20_000..21_000)] {
        IS_SUPERVISED.set(is_node);
        PASSES.set(0);
        let mut t = Test::<Chain>::start(200);
        t.finish(0..200);
        assert!(t.output().is_ok() && passes.contains(&PASSES.get()), "{}", PASSES.get());
        assert!(PASSES.get() > 400, "each power of two has a replay");
    }
}

#[test]
fn a_discarded_execution_is_not_continued() {
    IS_SUPERVISED.set(true);
    let mut t = Test::<Chain>::start(12);
    t.finish(0..10);
    let before = (t.run.state.state.clone(), t.run.tables.clone(), t.run.seed);
    t.run.now += 1;
    t.finish([10]);
    // Another node handles the same message a little later, and its write commits.
    (t.run.state.state, t.run.tables, t.run.seed) = before;
    IS_SUPERVISED.set(false);
    t.run.now += 1;
    t.finish([10]);
    IS_SUPERVISED.set(true);
    t.finish([11]);
    assert_eq!(t.output().unwrap()[10], START + 2);
}
