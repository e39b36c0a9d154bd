//! Determinism check: each recorded run of a handler must be reproducible from its inputs.
//!
//! The iteration order of a `HashMap` differs between runs, and that is harmless: only one run
//! commits. Results are therefore compared without regard to order, a handler gets many tries to
//! reproduce its result, and a run is excused if decoding its inputs already gives varying orders.

use super::{EntityFinding, explain};
use crate::checker::entity_trace::{HandlerRun, message_type};
use simpledynamo_data::entity::EntityTypes;

/// How often a handler is run to reproduce one result.
const TRIES_MAX: usize = 256;
/// How often inputs are decoded to find out whether their order varies.
const DECODINGS: usize = 32;

pub(super) fn check(types: EntityTypes, runs: &[HandlerRun]) -> Result<(), EntityFinding> {
    for run in runs {
        let recorded = unordered(run);
        let mut again = (0..TRIES_MAX).map_while(|_| run.again(&run.before));
        let Some(second) = again.next().filter(|second| unordered(second) != recorded) else {
            continue;
        };
        if has_unordered_input(run) || again.any(|next| unordered(&next) == recorded) {
            continue;
        }
        return Err(EntityFinding::Nondeterministic(
            run.key.clone(),
            explain::difference(types, run, &second),
        ));
    }
    Ok(())
}

/// Returns the sorted bytes of a run's results, which are equal for all orders of a collection.
fn unordered(run: &HandlerRun) -> [Vec<u8>; 4] {
    let reply = run.reply.as_deref().unwrap_or_else(|why| why.as_bytes());
    let caused = run.caused.iter().flat_map(|it| it.to.iter().chain(&it.body).copied());
    let rows = run.changes.rows().flat_map(|(_, key, row)| [Some(key), row]).flatten();
    // The journal of a workflow has hashes of the order, and each replay checks it instead.
    let message = message_type(run.types, &run.key, run.message.as_bytes());
    let is_journal = message.is_some_and(|(_, message)| message.has_fallback);
    let rows = rows.take_while(|_| !is_journal).flat_map(|bytes| bytes.iter().copied());
    let state = run.after.as_deref().unwrap_or_default();
    let mut results = [reply.to_vec(), state.to_vec(), caused.collect(), rows.collect()];
    results.iter_mut().for_each(|bytes| bytes.sort_unstable());
    results
}

fn has_unordered_input(run: &HandlerRun) -> bool {
    let Some((entity, message)) = message_type(run.types, &run.key, run.message.as_bytes()) else {
        return true;
    };
    let decode = || {
        let state = run.before.as_ref().map(|state| (entity.show)(state.version, &state.bytes));
        (state, (message.show_body)(&run.body, run.form))
    };
    let first = decode();
    // A state that JSON cannot show has a map with composite keys.
    first.0 == Some(None) || (0..DECODINGS).any(|_| decode() != first)
}
