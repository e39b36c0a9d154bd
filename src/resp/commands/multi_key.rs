//! Multi-key commands outside transactions: `MGET`, `MSET`, `DEL` and `EXISTS`.

use super::{Action, Call, Failure, Spec, data, spec};
use bytes::Bytes;
use simpledynamo_data::{operation::Command, value::Key};
use simpledynamo_protocol::{
    execution::{Body, DataCommand},
    transaction::limits::BATCH_KEYS_MAX,
};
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
    call.submit(Body::GetAll(keys(call)?.into()).into())
}

fn write(call: &Call<'_>, body: Body) -> Result<Action, Failure> {
    let mut command = DataCommand::from(body);
    command.has_events = call.shared.tracks_key_events();
    call.submit(command)
}

fn mset(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, pairs @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let (pairs, odd) = pairs.as_chunks::<2>();
    if !odd.is_empty() {
        return Err(call.wrong_arguments());
    }
    // `SetAll` stores no chunks, and has its events in the order of the keys.
    let is_large = |[_, value]: &[Bytes; 2]| value.len() > call.shared.large_arguments.threshold;
    let has_events = call.shared.tracks_key_events() && pairs.len() <= BATCH_KEYS_MAX;
    if has_events || pairs.iter().any(is_large) {
        pairs.iter().try_for_each(|[key, _]| call.new_key(key).map(drop))?;
        return data::named(call, call.args.into());
    }
    // A repeated key gets its last value.
    let mut values = BTreeMap::new();
    for [key, value] in pairs {
        let value = call.context().value(value)?;
        values.insert(call.new_key(key)?, value);
    }
    write(call, Body::SetAll(values.keys().cloned().collect(), values.into_values().collect()))
}

fn delete(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let [_, key] = call.args
        && !call.shared.tracks_key_events()
    {
        return call.single(key, Command::Del);
    }
    let mut seen = BTreeSet::new();
    let distinct = keys(call)?.into_iter().filter(|key| seen.insert(key.clone()));
    write(call, Body::DeleteAll(distinct.collect()))
}

fn exists(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let [_, key] = call.args {
        return call.single(key, Command::Exists);
    }
    call.submit(Body::CountAll(keys(call)?.into()).into())
}
