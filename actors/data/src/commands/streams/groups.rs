//! Consumer groups: `XGROUP` and `XREADGROUP`.

use super::{
    BAD_ID, arity_error, bound, check_pending, entry_frame, id, no_group, read::StreamRead,
};
use crate::{
    commands::{
        cost,
        execution::{CommandResult, Execution, Stop},
        help, no_subcommand,
        notifications::EventBuilder,
    },
    common::args::{self, SYNTAX},
    frame::Frame,
    types::stream::{Delivery, EntryId, Group, Stream},
};
use bytes::Bytes;

const NO_KEY: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.";

const SUBCOMMANDS: &[&str] =
    &["CREATE", "SETID", "DESTROY", "CREATECONSUMER", "DELCONSUMER", "HELP"];

const HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD entries_read]",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "DELCONSUMER <key> <groupname> <consumer>",
    "DESTROY <key> <groupname>",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
];

pub(super) fn xgroup(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    match args {
        [_, subcommand] if args::is(subcommand, "HELP") => Ok(help(HELP)),
        [_, subcommand, key, group, from, options @ ..] if args::is(subcommand, "CREATE") => {
            create(exec, key, group, from, options)
        }
        [_, subcommand, key, group, from, options @ ..] if args::is(subcommand, "SETID") => {
            let read = entries_read(options)?;
            let last = existing(exec, key, group)?.last_id();
            let from = start(from, last)?;
            exec.write(key, |stream: &mut Stream| {
                if let Some(group) = stream.group_mut(group) {
                    group.set_position(from, read);
                }
            })?;
            Ok(Frame::Ok)
        }
        [_, subcommand, key, group] if args::is(subcommand, "DESTROY") => {
            exec.read::<Stream>(key)?.ok_or(NO_KEY)?;
            let removed = exec.write(key, |stream: &mut Stream| stream.remove_group(group))?;
            Ok(Frame::flag(removed))
        }
        [_, subcommand, key, group, consumer] if args::is(subcommand, "CREATECONSUMER") => {
            existing(exec, key, group)?;
            let seen = exec.wall();
            let new = exec.write(key, |stream: &mut Stream| {
                let group = stream.group_mut(group)?;
                let is_new = !group.has_consumer(consumer);
                if is_new {
                    group.consumer_mut(consumer).seen = seen;
                }
                Some(is_new)
            })?;
            Ok(Frame::flag(new == Some(true)))
        }
        [_, subcommand, key, group, consumer] if args::is(subcommand, "DELCONSUMER") => {
            existing(exec, key, group)?;
            let pending = exec.write(key, |stream: &mut Stream| {
                Some(stream.group_mut(group)?.remove_consumer(consumer))
            })?;
            Ok(Frame::length(pending.unwrap_or(0)))
        }
        _ => Err(no_subcommand(args, SUBCOMMANDS)),
    }
}

/// Reads the stream. Fails unless it has this group.
fn existing(exec: &mut Execution, key: &Bytes, group: &Bytes) -> Result<std::rc::Rc<Stream>, Stop> {
    let stream = exec.read::<Stream>(key)?.ok_or(NO_KEY)?;
    if stream.group(group).is_some() {
        return Ok(stream);
    }
    let (group, key) = (args::text(group), args::text(key));
    Err(format!("NOGROUP No such consumer group '{group}' for key name '{key}'").into())
}

/// Parses a group's start id. `$` means the stream's last id.
fn start(input: &Bytes, last: EntryId) -> Result<EntryId, Stop> {
    Ok(if input == "$" { last } else { bound(input, false)? })
}

fn entries_read(options: &[Bytes]) -> Result<Option<u64>, Stop> {
    match options {
        [] => Ok(None),
        [word, count] if args::is(word, "ENTRIESREAD") => match args::need_integer(count)? {
            -1 => Ok(None),
            count => Ok(Some(
                u64::try_from(count)
                    .map_err(|_| "ERR value for ENTRIESREAD must be positive or -1")?,
            )),
        },
        _ => Err(SYNTAX.into()),
    }
}

fn create(
    exec: &mut Execution,
    key: &Bytes,
    name: &Bytes,
    from: &Bytes,
    options: &[Bytes],
) -> CommandResult {
    let (mkstream, options) = match options {
        [word, rest @ ..] if args::is(word, "MKSTREAM") => (true, rest),
        [rest @ .., word] if args::is(word, "MKSTREAM") => (true, rest),
        rest => (false, rest),
    };
    let read = entries_read(options)?;
    let stream = exec.read::<Stream>(key)?;
    if stream.is_none() && !mkstream {
        return Err(NO_KEY.into());
    }
    let stream = stream.unwrap_or_default();
    let last = start(from, stream.last_id())?;
    if stream.group(name).is_some() {
        return Err("BUSYGROUP Consumer Group name already exists".into());
    }
    drop(stream);

    exec.write(key, |stream: &mut Stream| {
        stream.insert_group(name.clone(), Group::new(last, read))
    })?;
    Ok(Frame::Ok)
}

/// Tries `XREADGROUP` once, without blocking. Returns nil if the group has no new entries.
pub(super) fn xreadgroup(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let reading = StreamRead::parse(args)?;
    let (group, consumer) = reading.group.ok_or(SYNTAX)?;
    cost::check_repeats(exec, reading.streams.iter().map(|(key, _)| *key))?;
    let mut wanted = Vec::new();
    for (key, input) in &reading.streams {
        let stream = exec.read::<Stream>(key)?;
        let Some(new) = stream.and_then(|stream| undelivered(&stream, group, reading.max())) else {
            return Err(no_group(key, group, " in XREADGROUP with GROUP option"));
        };
        if *input == ">" && !reading.no_ack {
            check_pending(exec, consumer, new)?;
        }
        wanted.push(match &input[..] {
            b">" => None,
            b"$" => return Err("ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.".into()),
            _ => Some(id(input, 0)?),
        });
    }
    let (now, max) = (exec.wall(), reading.max());
    let mut found = Vec::new();
    for ((key, _), after) in reading.streams.iter().zip(wanted) {
        let entries = exec.write(key, |stream: &mut Stream| {
            let reader = GroupReader { group, consumer, now };
            match after {
                Some(after) => Some(redeliver_pending(stream, &reader, after, max)),
                None => deliver_new(stream, &reader, max, reading.no_ack),
            }
        })?;
        if let Some(entries) = entries {
            found.push((Frame::bulk(key), Frame::Array(entries)));
        }
    }
    Ok(if found.is_empty() { Frame::NilArray } else { Frame::Keyed(found) })
}

/// Counts up to `max` undelivered entries. `None` if the group does not exist.
fn undelivered(stream: &Stream, group: &Bytes, max: usize) -> Option<usize> {
    let next = stream.group(group)?.last_id().next();
    Some(next.map_or(0, |next| stream.range(next..).take(max).count()))
}

/// Tells a blocked client whether to retry: replies with the number of new entries, or with 1 if
/// `XREADGROUP` would fail.
pub(super) fn is_ready(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, group] = args else { return Err(arity_error(args).into()) };
    let new = exec.read::<Stream>(key)?.and_then(|stream| undelivered(&stream, group, usize::MAX));
    Ok(Frame::length(new.unwrap_or(1)))
}

struct GroupReader<'a> {
    group: &'a Bytes,
    consumer: &'a Bytes,
    now: u64,
}

/// Redelivers the consumer's pending entries after an id.
fn redeliver_pending(
    stream: &mut Stream,
    reader: &GroupReader<'_>,
    after: EntryId,
    max: usize,
) -> Vec<Frame> {
    let Some(group) = stream.group_mut(reader.group) else { return Vec::new() };
    group.consumer_mut(reader.consumer).seen = reader.now;
    let Some(from) = after.next() else { return Vec::new() };
    let own = group.pending(from..).filter(|(_, delivery)| delivery.consumer == reader.consumer);
    let own: Vec<_> = own.take(max).map(|(id, delivery)| (id, delivery.times)).collect();
    let redeliver = |(id, times): (EntryId, u64)| {
        let Some(reply) = stream.get(id).map(|fields| entry_frame((id, fields))) else {
            return Frame::Array(vec![Frame::text(id.to_string()), Frame::NilArray]);
        };
        if let Some(group) = stream.group_mut(reader.group) {
            let consumer = reader.consumer.clone();
            group.set_delivery(id, Delivery { consumer, at: reader.now, times: times + 1 });
        }
        reply
    };
    own.into_iter().map(redeliver).collect()
}

/// Delivers new entries. `None` if there are none.
fn deliver_new(
    stream: &mut Stream,
    reader: &GroupReader<'_>,
    max: usize,
    no_ack: bool,
) -> Option<Vec<Frame>> {
    let group = stream.group(reader.group)?;
    let from = group.last_id().next()?;
    let ids: Vec<EntryId> = stream.range(from..).take(max).map(|(id, _)| id).collect();
    // If deleted entries have left a gap, recompute the number of entries that the group has read
    // instead of incrementing it.
    let mut read = group.entries_read();
    for id in &ids {
        read = match read {
            Some(read) if !stream.has_gap_after(*id) => Some(read + 1),
            _ => stream.count_up_to(*id),
        };
    }
    let group = stream.group_mut(reader.group)?;
    group.consumer_mut(reader.consumer).seen = reader.now;
    group.set_position(*ids.last()?, read);
    group.consumer_mut(reader.consumer).active = Some(reader.now);
    if !no_ack {
        let delivery = Delivery { consumer: reader.consumer.clone(), at: reader.now, times: 1 };
        ids.iter().for_each(|id| group.set_delivery(*id, delivery.clone()));
    }
    Some(stream.range(from..).take(max).map(entry_frame).collect())
}

pub(super) fn ids(input: &[Bytes]) -> Result<Vec<EntryId>, Stop> {
    input.iter().map(|input| id(input, 0).map_err(|_| Stop::from(BAD_ID))).collect()
}

pub(super) fn xgroup_events(events: &mut EventBuilder<'_>) {
    let subcommand = events.args.get(1).map(|name| args::text(name).to_lowercase());
    events.emit(format!("xgroup-{}", subcommand.unwrap_or_default()), 2);
}
