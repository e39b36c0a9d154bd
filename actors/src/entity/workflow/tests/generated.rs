//! Properties of generated workflows, in a model of the runtime.

use super::{
    programs::{DISORDER, EVENT, Edit, Generated, Program},
    world::World,
    *,
};
use crate::entity::{Entity, body, decode, workflow::messages::Retry};
use std::collections::BTreeSet;

type Unchanged = Run<Generated<1, false>>;

const ROOT: &str = "generated/r";

fn order<M: Serialize>(world: &mut World, message: &M) -> bool
where
    Unchanged: Takes<M>,
{
    let name = <Unchanged as Takes<M>>::MESSAGE.as_bytes();
    let reply = world.handle(ROOT, name, &body::<Unchanged, M>(message).unwrap());
    reply.is_ok_and(|reply| decode(&reply).unwrap())
}

/// Runs a program among signals, cancellations and retries. The model checks each effect.
fn simulate(seed: u64, edit: Option<(Edit, bool)>) -> World {
    let mut rng = Rng::new(seed, 0);
    let program = Program::generate("r", &mut rng, 3, edit.map(|(edit, _)| edit));
    let mut world = World::new(Rng::new(seed, 1), Unchanged::entity_type());
    world.is_deterministic = seed.is_multiple_of(2);
    DISORDER.set((!world.is_deterministic).then(|| Rng::new(seed, 2)));
    assert!(order(&mut world, &Start(program)));
    let deploy_at = rng.below(25);
    let mut signals = Vec::new();
    for turn in 0.. {
        assert!(turn < 20_000, "the run does not end");
        match edit {
            Some((_, true)) if turn == deploy_at => {
                world.program = Run::<Generated<2, true>>::entity_type()
            }
            Some(_) if turn == deploy_at => {
                world.program = Run::<Generated<2, false>>::entity_type()
            }
            _ => {}
        }
        if rng.chance(100) && order(&mut world, &EVENT.message(&(turn + 2)).unwrap()) {
            signals.push(turn + 2);
        }
        if rng.chance(10) && order(&mut world, &Cancel) {
            world.seen.insert("a cancellation");
        }
        if world.advance() {
            continue;
        }
        // A retry takes back the signals that the function has logged as taken.
        if !world.taken_signals.is_empty() || rng.chance(300) || !order(&mut world, &Retry) {
            break;
        }
        world.seen.insert("a retry");
    }
    let kept = [world.taken_signals.clone(), world.runs[ROOT].waiting_signals()].concat();
    assert_eq!(kept, signals, "each signal is taken once and in order, or still waits");
    world
}

/// `FROM` and `COUNT` in the environment select other seeds.
fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().unwrap());
    let first = number("FROM").unwrap_or(0);
    (first..first + number("COUNT").unwrap_or(count)).inspect(|seed| println!("seed {seed}"))
}

#[test]
fn an_unchanged_function_ends_with_each_effect_and_signal_once() {
    let mut seen = BTreeSet::new();
    for seed in seeds(40) {
        let world = simulate(seed, None);
        for (key, run) in &world.runs {
            assert!(!run.run().is_open(), "{key}: {:?}", run.run().stuck_cause());
        }
        assert!(!world.seen.contains("a stuck run"));
        seen.extend(world.seen);
    }
    let all =
        ["a cancellation", "a cancelled job", "a compensation", "a job", "a left child", "a retry"];
    assert_eq!(seen, BTreeSet::from(all));
}

#[test]
fn an_edited_function_repeats_no_effect() {
    use Edit::*;
    let unlisted = [Rename, Remove, ChangeInput, AddBefore, ReverseSequences, RestartEarlier];
    let listed = [Rename, Remove, ChangeInput].map(|edit| (edit, true));
    let edits = [&unlisted.map(|edit| (edit, false))[..], &listed].concat();
    let mut statuses = BTreeSet::new();
    for seed in seeds(45) {
        let edit = edits[seed as usize % edits.len()];
        statuses.insert(simulate(seed, Some(edit)).runs[ROOT].run().status());
    }
    assert!(statuses.contains(&RunStatus::Stuck) && statuses.contains(&RunStatus::Completed));
}
