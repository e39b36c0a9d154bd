//! Consumer groups: `XGROUP` and `XREADGROUP`.

use super::{
    BAD_ID, arity_error, bound, check_pending, emit_if_new_consumer, entry_frame, find_group, id,
    no_group, read::StreamRead,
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
    types::{
        stream::{Delivery, EntryId, Group, Stream},
        tree::{ScanOrder, TreeResult, try_each, try_map},
    },
};
use bytes::Bytes;

const NO_KEY: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.";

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
            create(exec, key, group, from, GroupOptions::parse(subcommand, options)?)
        }
        [_, subcommand, key, name, from, options @ ..] if args::is(subcommand, "SETID") => {
            let options = GroupOptions::parse(subcommand, options)?;
            let mut group = existing(exec, key, name)?;
            group.last_id = start(from, exec.read_or_empty::<Stream>(key)?.last_id())?;
            group.entries_read = options.entries_read_in(&*exec.read_or_empty(key)?);
            exec.try_write(key, |stream: &mut Stream| stream.set_position(name, group))?;
            Ok(Frame::Ok)
        }
        [_, subcommand, key, name] if args::is(subcommand, "DESTROY") => {
            exec.read::<Stream>(key)?.ok_or(NO_KEY)?;
            Ok(Frame::flag(exec.try_write(key, |stream: &mut Stream| stream.remove_group(name))?))
        }
        [_, subcommand, key, name, consumer] if args::is(subcommand, "CREATECONSUMER") => {
            let (group, now) = (existing(exec, key, name)?, exec.wall());
            let is_new = exec.try_write(key, |stream: &mut Stream| {
                let is_new = stream.consumer(group, consumer)?.is_none();
                if is_new {
                    stream.update_consumer(group, consumer, |consumer| consumer.seen = now)?;
                }
                Ok(is_new)
            })?;
            Ok(Frame::flag(is_new))
        }
        [_, subcommand, key, name, consumer] if args::is(subcommand, "DELCONSUMER") => {
            let group = existing(exec, key, name)?;
            if exec.read_or_empty::<Stream>(key)?.consumer(group, consumer)?.is_some() {
                exec.emit(b't', "xgroup-delconsumer", key);
            }
            let remove = |stream: &mut Stream| stream.remove_consumer(group, consumer);
            Ok(Frame::length(exec.try_write(key, remove)?))
        }
        _ => Err(no_subcommand("xgroup", args)),
    }
}

/// Returns the group. Fails if it or the key does not exist.
fn existing(exec: &mut Execution, key: &Bytes, group: &Bytes) -> Result<Group, Stop> {
    if let Some(found) = exec.read::<Stream>(key)?.ok_or(NO_KEY)?.group(group)? {
        return Ok(found);
    }
    let (group, key) = (args::text(group), args::text(key));
    Err(format!("NOGROUP No such consumer group '{group}' for key name '{key}'").into())
}

/// Parses a group's start id. `$` means the stream's last id.
fn start(input: &Bytes, last: EntryId) -> Result<EntryId, Stop> {
    Ok(if input == "$" { last } else { bound(input, false)? })
}

/// The options of `XGROUP CREATE` and `XGROUP SETID`.
#[derive(Clone, Copy, Default)]
struct GroupOptions {
    mkstream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    /// A group cannot have read more entries than were added.
    fn entries_read_in(self, stream: &Stream) -> Option<u64> {
        self.entries_read.map(|read| read.min(stream.entries_added()))
    }

    fn parse(subcommand: &Bytes, mut rest: &[Bytes]) -> Result<GroupOptions, Stop> {
        let mut options = GroupOptions::default();
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, after @ ..]
                    if args::is(word, "MKSTREAM") && args::is(subcommand, "CREATE") =>
                {
                    options.mkstream = true;
                    after
                }
                [word, count, after @ ..] if args::is(word, "ENTRIESREAD") => {
                    let count = args::need_integer(count)?;
                    if count < -1 {
                        return Err("ERR value for ENTRIESREAD must be positive or -1".into());
                    }
                    options.entries_read = u64::try_from(count).ok();
                    after
                }
                _ => {
                    const UNKNOWN: &str = "ERR unknown subcommand or wrong number of arguments";
                    let name = args::text(subcommand);
                    return Err(format!("{UNKNOWN} for '{name}'. Try XGROUP HELP.").into());
                }
            };
        }
    }
}

fn create(
    exec: &mut Execution,
    key: &Bytes,
    name: &Bytes,
    from: &Bytes,
    options: GroupOptions,
) -> CommandResult {
    let stream = exec.read::<Stream>(key)?;
    if stream.is_none() && !options.mkstream {
        return Err(NO_KEY.into());
    }
    let stream = stream.unwrap_or_default();
    let last = start(from, stream.last_id())?;
    if stream.group(name)?.is_some() {
        return Err("BUSYGROUP Consumer Group name already exists".into());
    }
    let read = options.entries_read_in(&stream);
    drop(stream);
    exec.try_write(key, |stream: &mut Stream| stream.create_group(name, last, read))?;
    Ok(Frame::Ok)
}

/// Tries `XREADGROUP` once, without blocking. Returns nil if the group has no new entries.
pub(super) fn xreadgroup(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let reading = StreamRead::parse(args)?;
    let (name, consumer) = reading.group.ok_or(SYNTAX)?;
    cost::check_repeats(exec, reading.streams.iter().map(|(key, _)| *key))?;
    let mut wanted = Vec::new();
    for (key, input) in &reading.streams {
        let Some(group) = find_group(exec, key, name)? else {
            return Err(no_group(key, name, " in XREADGROUP with GROUP option"));
        };
        if *input == ">" && !reading.no_ack {
            let new = undelivered(exec, key, group, reading.max())?;
            check_pending(consumer, new)?;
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
        emit_if_new_consumer(exec, key, name, consumer)?;
        let entries = exec.try_write(key, |stream: &mut Stream| {
            // A key may be named twice, so the position is read again.
            let Some(group) = stream.group(name)? else { return Ok(None) };
            let reader = GroupReader { name, group, consumer, now };
            match after {
                Some(after) => redeliver_pending(stream, &reader, after, max).map(Some),
                None => deliver_new(stream, &reader, max, reading.no_ack),
            }
        })?;
        if let Some(entries) = entries {
            found.push((Frame::bulk(key), Frame::Array(entries)));
        }
    }
    Ok(if found.is_empty() { Frame::NilArray } else { Frame::Keyed(found) })
}

/// Counts up to `max` undelivered entries.
fn undelivered(exec: &mut Execution, key: &[u8], group: Group, max: usize) -> Result<usize, Stop> {
    let Some(next) = group.last_id.next() else { return Ok(0) };
    Ok(exec.read_or_empty::<Stream>(key)?.count(next.., max)?)
}

/// Tells a blocked client whether to retry: replies with the number of new entries, or with 1 if
/// `XREADGROUP` would fail.
pub(super) fn is_ready(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, group] = args else { return Err(arity_error(args).into()) };
    let Some(group) = find_group(exec, key, group)? else { return Ok(Frame::Int(1)) };
    Ok(Frame::length(undelivered(exec, key, group, usize::MAX)?))
}

struct GroupReader<'a> {
    name: &'a Bytes,
    group: Group,
    consumer: &'a Bytes,
    now: u64,
}

/// Redelivers the consumer's pending entries after an id.
fn redeliver_pending(
    stream: &mut Stream,
    reader: &GroupReader<'_>,
    after: EntryId,
    max: usize,
) -> TreeResult<Vec<Frame>> {
    let &GroupReader { group, consumer, now, .. } = reader;
    stream.update_consumer(group, consumer, |consumer| consumer.seen = now)?;
    let Some(from) = after.next() else { return Ok(Vec::new()) };
    let ids = from..=EntryId::LAST;
    let own = stream.pending_of(group, consumer, ids, max, |id, one| Some((id, one.times)))?;
    try_map(own, |(id, times)| {
        let Some(reply) = stream.get(id)?.map(|fields| entry_frame(id, &fields)) else {
            return Ok(Frame::Array(vec![Frame::text(id.to_string()), Frame::NilArray]));
        };
        let delivery =
            Delivery { consumer: consumer.clone(), at: now, times: times.saturating_add(1) };
        stream.set_delivery(group, id, delivery).map(|()| reply)
    })
}

/// Delivers new entries. `None` if there are none.
fn deliver_new(
    stream: &mut Stream,
    reader: &GroupReader<'_>,
    max: usize,
    no_ack: bool,
) -> TreeResult<Option<Vec<Frame>>> {
    let &GroupReader { name, mut group, consumer, now } = reader;
    let Some(from) = group.last_id.next() else {
        stream.update_consumer(group, consumer, |consumer| consumer.seen = now)?;
        return Ok(None);
    };
    let mut ids = Vec::new();
    let entries = stream.map_range(from.., ScanOrder::Ascending, max, |id, fields| {
        ids.push(id);
        entry_frame(id, fields)
    })?;
    stream.update_consumer(group, consumer, |consumer| {
        consumer.seen = now;
        consumer.active = if ids.is_empty() { consumer.active } else { Some(now) };
    })?;
    if ids.is_empty() {
        return Ok(None);
    }
    for id in &ids {
        group.last_id = *id;
        // If deleted entries have left a gap, recompute the number of entries that the group has
        // read instead of incrementing it.
        group.entries_read = match group.entries_read {
            Some(read) if !stream.has_gap_after(*id) => Some(read.saturating_add(1)),
            _ => stream.count_up_to(*id),
        };
    }
    stream.set_position(name, group)?;
    if !no_ack {
        let delivery = Delivery { consumer: consumer.clone(), at: now, times: 1 };
        try_each(ids, |id| stream.set_delivery(group, id, delivery.clone()))?;
    }
    Ok(Some(entries))
}

pub(super) fn ids(input: &[Bytes]) -> Result<Vec<EntryId>, Stop> {
    input.iter().map(|input| id(input, 0).map_err(|_| Stop::from(BAD_ID))).collect()
}

pub(super) fn xgroup_events(events: &mut EventBuilder<'_>) {
    let subcommand = events.args.get(1).map(|name| args::text(name).to_lowercase());
    // The reply of `DELCONSUMER` does not show a change, so its handler emits the event.
    if let Some(subcommand) = subcommand.filter(|name| name != "delconsumer") {
        events.emit(format!("xgroup-{subcommand}"), 2);
    }
}
