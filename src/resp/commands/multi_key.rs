//! Multi-key commands outside transactions: `MGET`, `MSET`, `DEL` and `EXISTS`.

use super::{Action, Call, Executor, Failure, Frame, Spec, spec};
use bytes::Bytes;
use simpledynamo_data::{commands::spec::ReplyShape, operation::Command, value::Key};
use simpledynamo_protocol::transaction::limits::BATCH_KEYS_MAX;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const COMMANDS: &[Spec] = &[
    spec::read("mget", -2, mget).keys(1, -1, 1).about("string", "1.0.0", "Gets several keys."),
    spec::write("mset", -3, mset).keys(1, -1, 2).about("string", "1.0.1", "Sets several keys."),
    spec::write("del", -2, delete).keys(1, -1, 1).about("generic", "1.0.0", "Deletes keys."),
    spec::write("unlink", -2, delete).keys(1, -1, 1).about("generic", "4.0.0", "The same as DEL."),
    spec::read("exists", -2, exists).keys(1, -1, 1).about(
        "generic",
        "1.0.0",
        "Counts the keys that exist.",
    ),
    spec::read("touch", -2, exists).keys(1, -1, 1).about("generic", "3.2.1", "The same as EXISTS."),
];

fn keys(call: &Call<'_>) -> Result<Vec<Key>, Failure> {
    call.args.iter().skip(1).map(|key| call.key(key)).collect()
}

fn mget(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (keys, executor) = (keys(call)?, Executor::of(call));
    Ok(Action::Task(Box::pin(async move { executor.get_all(&keys).await })))
}

fn mset(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, pairs @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let (pairs, odd) = pairs.as_chunks::<2>();
    if !odd.is_empty() {
        return Err(call.wrong_arguments());
    }
    // A blind write stores no chunks, and has its events in the order of the keys.
    let is_large = |[_, value]: &[Bytes; 2]| value.len() > call.shared.large_arguments.threshold;
    let has_events = call.shared.tracks_key_events() && pairs.len() <= BATCH_KEYS_MAX;
    if has_events || pairs.iter().any(is_large) {
        pairs.iter().try_for_each(|[key, _]| call.new_key(key).map(drop))?;
        return Ok(super::data::as_task(call));
    }
    // A repeated key gets its last value.
    let mut values = BTreeMap::new();
    for [key, value] in pairs {
        let value = call.context().value(value)?;
        values.insert(call.new_key(key)?, value);
    }
    let ((keys, values), executor) = (values.into_iter().unzip(), Executor::of(call));
    Ok(Action::Task(Box::pin(async move {
        executor.set_all(keys, values).await.map_or_else(Frame::Error, |()| Frame::Ok)
    })))
}

fn delete(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let [_, key] = call.args
        && !call.shared.tracks_key_events()
    {
        return call.single(key, Command::Del, ReplyShape::Plain);
    }
    let (mut keys, mut seen, executor) = (keys(call)?, BTreeSet::new(), Executor::of(call));
    keys.retain(|key| seen.insert(key.clone()));
    Ok(Action::Task(Box::pin(async move {
        executor.delete_all(keys).await.map_or_else(Frame::Error, Frame::Int)
    })))
}

fn exists(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let [_, key] = call.args {
        return call.single(key, Command::Exists, ReplyShape::Plain);
    }
    let (keys, executor) = (keys(call)?, Executor::of(call));
    Ok(Action::Task(Box::pin(async move { executor.count_existing(&keys).await })))
}
