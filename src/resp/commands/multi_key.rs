//! Multi-key commands that run key by key, not atomically: `MGET`, `MSET`, `DEL` and `EXISTS`.

use super::{Action, Call, Executor, Failure, Frame, Spec, spec};
use crate::resp::execute;
use futures::StreamExt;
use simpledynamo_data::{
    commands::spec::ReplyShape,
    operation::{Command, Condition, Expiry},
    value::Key,
};
use std::collections::BTreeMap;

pub(super) const COMMANDS: &[Spec] = &[
    spec::read("mget", -2, mget).keys(1, -1, 1).about(
        "string",
        "1.0.0",
        "Gets several keys, not atomically.",
    ),
    spec::write("mset", -3, mset).keys(1, -1, 2).about(
        "string",
        "1.0.1",
        "Sets several keys, not atomically.",
    ),
    spec::write("del", -2, delete).keys(1, -1, 1).about(
        "generic",
        "1.0.0",
        "Deletes keys, not atomically.",
    ),
    spec::write("unlink", -2, delete).keys(1, -1, 1).about("generic", "4.0.0", "The same as DEL."),
    spec::read("exists", -2, exists).keys(1, -1, 1).about(
        "generic",
        "1.0.0",
        "Counts the keys that exist.",
    ),
    spec::read("touch", -2, exists).keys(1, -1, 1).about("generic", "3.2.1", "The same as EXISTS."),
];

fn mget(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, keys @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let keys = keys.iter().map(|key| Ok((call.key(key)?, Command::Get)));
    let commands = keys.collect::<Result<Vec<_>, Failure>>()?;
    let executor = Executor::of(call);
    let max = call.shared.settings.limits.client_output_bytes;
    Ok(Action::Task(Box::pin(async move {
        let mut values = Vec::new();
        let mut bytes = 0;
        let mut replies = std::pin::pin!(execute::each(&executor, commands));
        while let Some(frame) = replies.next().await {
            match &frame {
                // As in Redis, a key of another type yields nil.
                Frame::Error(text) if text.starts_with("WRONGTYPE") => {
                    values.push(Frame::Nil);
                    continue;
                }
                Frame::Error(_) => return frame,
                Frame::Bulk(value) => bytes += value.len(),
                _ => {}
            }
            if bytes > max {
                return execute::too_long(max, "ask for fewer keys at a time");
            }
            values.push(frame);
        }
        Frame::Array(values)
    })))
}

fn mset(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, pairs @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let (pairs, odd) = pairs.as_chunks::<2>();
    if !odd.is_empty() {
        return Err(call.wrong_arguments());
    }
    // A repeated key gets its last value. Two writes to it would race.
    let mut commands: BTreeMap<Key, Command> = BTreeMap::new();
    for [key, value] in pairs {
        let value = call.context().value(value)?;
        let (condition, expiry) = (Condition::Always, Expiry::Clear);
        let command = Command::Set { value, condition, expiry, get: false };
        commands.insert(call.new_key(key)?, command);
    }
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        match execute::write_each(executor, commands.into_iter().collect()).await {
            Ok(_) => Frame::Ok,
            Err(text) => Frame::Error(text),
        }
    })))
}

fn on_each(call: &Call<'_>, command: &Command) -> Result<Vec<(Key, Command)>, Failure> {
    call.args.iter().skip(1).map(|key| Ok((call.key(key)?, command.clone()))).collect()
}

fn delete(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let [_, key] = call.args
        && !call.shared.tracks_key_events()
    {
        return call.single(key, Command::Del, ReplyShape::Plain);
    }
    let commands = on_each(call, &Command::Del)?;
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        execute::write_each(executor, commands).await.map_or_else(Frame::Error, Frame::Int)
    })))
}

fn exists(call: &mut Call<'_>) -> Result<Action, Failure> {
    if let [_, key] = call.args {
        return call.single(key, Command::Exists, ReplyShape::Plain);
    }
    let commands = on_each(call, &Command::Exists)?;
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        let mut sum = 0;
        let mut replies = std::pin::pin!(execute::each(&executor, commands));
        while let Some(reply) = replies.next().await {
            match reply {
                Frame::Int(found) => sum += found,
                other => return other,
            }
        }
        Frame::Int(sum)
    })))
}
