//! Key prefetching: a script with undeclared keys restarts a few times, not once per key.

use super::eval_in;
use crate::{
    commands::execution::{Execution, STEPS_OFFLOADED, Stop},
    operation::Context,
    value::{Datum, Key, database::Database},
};
use std::collections::BTreeSet;

/// Executes a script as a transaction would, fetching missing keys. Each key `job:X` has the value
/// `X`. Returns the reply, the number of executions and the number of fetched keys.
fn discover(script: &str) -> (String, usize, usize) {
    let mut wanted = BTreeSet::<Key>::new();
    for executions in 1.. {
        let exec = Execution::new(Context::new(1_000, 1 << 20), 7).in_database(Database::ZERO);
        let mut exec = exec.with_steps(STEPS_OFFLOADED);
        for key in &wanted {
            assert!(!key.is_empty());
            let value = key
                .strip_prefix(b"job:")
                .map(|id| Datum::Live { value: id.into(), expires_at: None });
            exec.load(key.clone(), value, 1);
        }
        match eval_in(&mut exec, script, &[]) {
            Err(Stop::Fetch(keys)) => wanted.extend(keys),
            done => return (done.unwrap(), executions, wanted.len()),
        }
    }
    unreachable!()
}

#[test]
fn keys_are_looked_up_in_batches() {
    let (reply, executions, keys) = discover(
        "local n = 0 for i = 1, 1000 do n = n + (redis.call('get', 'job:' .. i) or 0) end return n",
    );
    assert_eq!((&*reply, keys), (":500500", 1_000));
    assert!(executions < 40, "{executions}");
}

#[test]
fn keys_that_depend_on_values_are_looked_up_in_batches() {
    let script = "for i = 1, 200 do
            local id = redis.call('get', 'job:' .. i)
            if id then redis.call('set', 'done:' .. id, 1) end
        end";
    let (_, executions, keys) = discover(script);
    assert_eq!(keys, 400);
    assert!(executions < 40, "{executions}");
}

#[test]
fn wrong_guesses_stay_few_and_change_no_result() {
    let script = "local n = 0 for i = 1, 100 do
            n = n + (redis.call('get', 'job:' .. i) or redis.call('incr', i < 90 and 'lost:' .. i or ''))
        end return n";
    let (reply, _, keys) = discover(script);
    assert_eq!(reply, ":5050");
    assert!(keys < 170, "{keys}");
}
