//! Stream commands: adding, reading and trimming entries.

mod groups;
mod info;
mod pending;
mod read;

pub(crate) use read::has_block_option;
pub use read::keys_at;

use super::{SLOW_READ, SLOW_WRITE, arity_error};
use crate::entity::topics::is_topic;
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::Notify,
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{self, Failure, SYNTAX},
        number,
    },
    frame::Frame,
    types::{
        stream::{EntryId, Group, Stream},
        tree::{ScanOrder, TreeResult, try_count},
    },
};
use bytes::Bytes;

const GROUP: &str = "stream";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("xadd", -5, xadd).deterministic_if(has_explicit_id).access(KeyAccess::WRITE)
        .notify(Notify::Never).about(GROUP, "5.0.0", "Adds an entry to a stream."),
    reader("xlen", 2, xlen).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "5.0.0", "Returns the number of entries."),
    reader("xrange", -4, |exec, args| xrange(exec, args, false)).flags(SLOW_READ).deterministic()
        .about(GROUP, "5.0.0", "Returns a range of entries."),
    reader("xrevrange", -4, |exec, args| xrange(exec, args, true)).flags(SLOW_READ).deterministic()
        .about(GROUP, "5.0.0", "Returns a range of entries, the last first."),
    writer("xdel", -3, xdel).allowed_on_full_disk().deterministic().access(KeyAccess::WRITE)
        .about(GROUP, "5.0.0", "Deletes entries."),
    writer("xtrim", -4, xtrim).flags(SLOW_WRITE).allowed_on_full_disk().deterministic()
        .access(KeyAccess::WRITE).about(GROUP, "5.0.0", "Deletes the oldest entries."),
    writer("xsetid", -3, xsetid).access(KeyAccess::WRITE)
        .about(GROUP, "5.0.0", "Sets the last id of a stream."),
    reader("xread", -4, read::xread).keys(0, 0, 0).flags(&["readonly", "blocking", "movablekeys"])
        .about(GROUP, "5.0.0", "Returns the entries after an id, and may wait for some."),
    reader("xread|last", 2, last_id)
        .about(GROUP, "5.0.0", "Returns the last id of a stream for `$`."),
    writer("xreadgroup", -7, groups::xreadgroup).keys(0, 0, 0).allowed_on_full_disk()
        .flags(&["write", "blocking", "movablekeys"]).access(KeyAccess::READ).notify(Notify::Never)
        .about(GROUP, "5.0.0", "Returns entries to a consumer of a group, and may wait for some."),
    reader("xreadgroup|ready", 3, groups::is_ready)
        .about(GROUP, "5.0.0", "Counts a group's undelivered entries."),
    writer("xgroup", -2, groups::xgroup).keys(2, 2, 1).flags(SLOW_WRITE).access(KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(groups::xgroup_events))
        .about(GROUP, "5.0.0", "Creates and removes groups and consumers."),
    writer("xack", -4, pending::xack)
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::Never)
        .about(GROUP, "5.0.0", "Acknowledges entries that were delivered to a consumer."),
    reader("xpending", -3, pending::xpending).flags(SLOW_READ)
        .about(GROUP, "5.0.0", "Returns the pending entries of a group."),
    writer("xclaim", -6, pending::xclaim).access(KeyAccess::WRITE).notify(Notify::Never)
        .allowed_on_full_disk()
        .about(GROUP, "5.0.0", "Transfers pending entries to another consumer."),
    writer("xautoclaim", -6, pending::xautoclaim).access(KeyAccess::WRITE).notify(Notify::Never)
        .allowed_on_full_disk()
        .about(GROUP, "6.2.0", "Transfers the oldest pending entries to another consumer."),
    reader("xinfo", -2, info::xinfo).keys(2, 2, 1).flags(SLOW_READ)
        .about(GROUP, "5.0.0", "Describes a stream, its groups and their consumers."),
];

const BAD_ID: Failure =
    Failure::Borrowed("ERR Invalid stream ID specified as stream command argument");

/// Parses an id such as `5-1`. `number` is the default sequence number.
fn id(input: &[u8], number: u64) -> Result<EntryId, Failure> {
    let text = std::str::from_utf8(input).map_err(|_| BAD_ID)?;
    let (millis, number) = match text.split_once('-') {
        Some((millis, input)) => (millis, parse_u64(input)?),
        None => (text, number),
    };
    Ok(EntryId { millis: parse_u64(millis)?, number })
}

fn parse_u64(input: &str) -> Result<u64, Failure> {
    let digits = !input.is_empty() && input.bytes().all(|byte| byte.is_ascii_digit());
    input.parse().ok().filter(|_| digits).ok_or(BAD_ID)
}

/// Parses a range bound: `-`, `+`, an id, or an exclusive id after `(`.
fn bound(input: &[u8], is_end: bool) -> Result<EntryId, Failure> {
    match input {
        b"-" => Ok(EntryId::FIRST),
        b"+" => Ok(EntryId::LAST),
        [b'(', rest @ ..] => {
            let id = id(rest, if is_end { u64::MAX } else { 0 })?;
            let (next, what) = if is_end { (id.previous(), "end") } else { (id.next(), "start") };
            next.ok_or_else(|| format!("ERR invalid {what} ID for the interval").into())
        }
        _ => id(input, if is_end { u64::MAX } else { 0 }),
    }
}

fn entry_frame(id: EntryId, fields: &[Bytes]) -> Frame {
    let fields = fields.iter().map(|part| Frame::bulk(part)).collect();
    Frame::Array(vec![Frame::text(id.to_string()), Frame::Array(fields)])
}

/// The `MAXLEN` or `MINID` option.
#[derive(Clone, Copy)]
struct Trim {
    to: Threshold,
    /// The most entries to delete.
    max: usize,
}

#[derive(Clone, Copy)]
enum Threshold {
    Length(usize),
    Id(EntryId),
}

/// The options of `XADD` and `XTRIM` that describe a [`Trim`], in any order.
#[derive(Default)]
struct TrimOptions {
    to: Option<Threshold>,
    is_approximate: bool,
    limit: Option<usize>,
}

impl TrimOptions {
    /// Parses one option and returns the remaining arguments. `None` if the option is unknown.
    fn take<'a>(&mut self, input: &'a [Bytes]) -> Result<Option<&'a [Bytes]>, Failure> {
        let [option, rest @ ..] = input else { return Ok(None) };
        if args::is(option, "LIMIT")
            && let [limit, rest @ ..] = rest
        {
            let limit = usize::try_from(args::need_integer(limit)?);
            self.limit = Some(limit.map_err(|_| "ERR The LIMIT argument must be >= 0.")?);
            return Ok(Some(rest));
        }
        let by_length = args::is(option, "MAXLEN");
        if !by_length && !args::is(option, "MINID") {
            return Ok(None);
        }
        if self.to.is_some() {
            return Err(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                    .into(),
            );
        }
        self.is_approximate = rest.first().is_some_and(|operator| *operator == "~");
        let rest = match rest {
            [operator, rest @ ..] if *operator == "~" || *operator == "=" => rest,
            rest => rest,
        };
        let [threshold, rest @ ..] = rest else { return Err(SYNTAX) };
        self.to = Some(if by_length {
            let length = usize::try_from(args::need_integer(threshold)?);
            Threshold::Length(length.map_err(|_| "ERR The MAXLEN argument must be >= 0.")?)
        } else {
            Threshold::Id(id(threshold, 0)?)
        });
        Ok(Some(rest))
    }

    fn finish(self) -> Result<Option<Trim>, Failure> {
        let max = self.limit.filter(|limit| *limit > 0);
        if max.is_some() && self.to.is_none() {
            return Err(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
                    .into(),
            );
        }
        if self.limit.is_some() && !self.is_approximate {
            return Err(
                "ERR syntax error, LIMIT cannot be used without the special ~ option".into()
            );
        }
        Ok(self.to.map(|to| Trim { to, max: max.unwrap_or(usize::MAX) }))
    }
}

impl Trim {
    /// Trims the stream. Returns the number of deleted entries.
    fn apply(self, stream: &mut Stream) -> TreeResult<usize> {
        let excess = match self.to {
            Threshold::Length(length) => stream.len().saturating_sub(length).min(self.max),
            Threshold::Id(id) => stream.count(..id, self.max)?,
        };
        stream.trim(excess).map(|()| excess)
    }
}

/// The id argument of `XADD`.
enum IdSpec {
    /// `*`: generated from the clock.
    Time,
    /// `5-*`: the next sequence number of this millisecond.
    Next(u64),
    Exactly(EntryId),
}

impl IdSpec {
    fn parse(input: &[u8]) -> Result<IdSpec, Failure> {
        match input {
            b"*" => Ok(IdSpec::Time),
            [millis @ .., b'-', b'*'] => Ok(IdSpec::Next(id(millis, 0)?.millis)),
            _ => id(input, 0).map(IdSpec::Exactly),
        }
    }

    fn choose(&self, last: EntryId, wall: u64) -> Result<EntryId, Failure> {
        const SMALLER: Failure = Failure::Borrowed(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item",
        );
        const NO_MORE: Failure = Failure::Borrowed(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        );
        let after = last.next().ok_or(NO_MORE)?;
        match self {
            IdSpec::Time if wall > last.millis => Ok(EntryId { millis: wall, number: 0 }),
            IdSpec::Time => Ok(after),
            IdSpec::Next(millis) if *millis > last.millis => {
                Ok(EntryId { millis: *millis, number: 0 })
            }
            IdSpec::Next(millis) if *millis == after.millis && *millis == last.millis => Ok(after),
            IdSpec::Exactly(id) if *id > last => Ok(*id),
            IdSpec::Next(_) | IdSpec::Exactly(_) => Err(SMALLER),
        }
    }
}

fn xadd(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (mut may_create, mut trim, mut rest) = (true, TrimOptions::default(), options);
    while let [option, after @ ..] = rest {
        if args::is(option, "NOMKSTREAM") {
            may_create = false;
            rest = after;
        } else if let Some(after) = trim.take(rest)? {
            rest = after;
        } else {
            break;
        }
    }
    let [input, fields @ ..] = rest else { return Err(arity_error(args).into()) };
    let wanted = IdSpec::parse(input)?;
    let trim = trim.finish()?;
    if fields.is_empty() || fields.len() % 2 != 0 {
        return Err(arity_error(args).into());
    }
    if matches!(wanted, IdSpec::Exactly(EntryId::FIRST)) {
        return Err("ERR The ID specified in XADD must be greater than 0-0".into());
    }
    let last = match exec.read::<Stream>(key)? {
        Some(stream) => stream.last_id(),
        None if may_create => EntryId::FIRST,
        None => return Ok(Frame::Nil),
    };
    let id = wanted.choose(last, exec.wall())?;
    if id.millis > 0 && last.millis == 0 && is_topic(key) {
        return Err("ERR the ids of a topic are its positions: use 0-*".into());
    }
    let trimmed = exec.try_write(key, |stream: &mut Stream| {
        stream.append(id, fields.to_vec())?;
        trim.map_or(Ok(0), |trim| trim.apply(stream))
    })?;
    exec.emit(b't', "xadd", key);
    if trimmed > 0 {
        exec.emit(b't', "xtrim", key);
    }
    Ok(Frame::text(id.to_string()))
}

fn xlen(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(exec.read_or_empty::<Stream>(key)?.len()))
}

/// Parses `COUNT`. A negative count is treated as 0.
fn count_option(input: &[u8]) -> Result<usize, Failure> {
    Ok(usize::try_from(args::need_integer(input)?).unwrap_or(0))
}

fn xrange(exec: &mut Execution, args: &[Bytes], reverse: bool) -> CommandResult {
    let [_, key, from, to, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (from, to) = if reverse { (to, from) } else { (from, to) };
    let (from, to) = (bound(from, false)?, bound(to, true)?);
    let max = options.chunks(2).try_fold(usize::MAX, |_, option| match option {
        [word, count] if args::is(word, "COUNT") => count_option(count),
        _ => Err(SYNTAX),
    })?;
    let Some(stream) = exec.read::<Stream>(key)? else { return Ok(Frame::Array(Vec::new())) };
    if max == 0 {
        return Ok(Frame::NilArray);
    }
    if from > to {
        return Ok(Frame::Array(Vec::new()));
    }
    let order = if reverse { ScanOrder::Descending } else { ScanOrder::Ascending };
    Ok(Frame::Array(stream.map_range(from..=to, order, max, entry_frame)?))
}

fn xdel(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, ids @ ..] = args else { return Err(arity_error(args).into()) };
    if exec.read::<Stream>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    let ids = ids.iter().map(|input| id(input, 0)).collect::<Result<Vec<_>, _>>()?;
    let deleted =
        exec.try_write(key, |stream: &mut Stream| try_count(ids, |id| stream.delete(id)))?;
    Ok(Frame::length(deleted))
}

fn xtrim(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let mut trim = TrimOptions::default();
    let mut rest = options;
    while !rest.is_empty() {
        rest = trim.take(rest)?.ok_or(SYNTAX)?;
    }
    let trim = trim.finish()?.ok_or(SYNTAX)?;
    if exec.read::<Stream>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    Ok(Frame::length(exec.try_write(key, |stream: &mut Stream| trim.apply(stream))?))
}

fn xsetid(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, input, options @ ..] = args else { return Err(arity_error(args).into()) };
    let last = id(input, 0)?;
    let (mut added, mut deleted) = (None, None);
    let (pairs, odd) = options.as_chunks::<2>();
    for [option, given] in pairs {
        if args::is(option, "ENTRIESADDED") {
            let count = number::integer(given).and_then(|count| u64::try_from(count).ok());
            added = Some(count.ok_or("ERR entries_added must be positive")?);
        } else if args::is(option, "MAXDELETEDID") {
            let id = id(given, 0)?;
            if id > last {
                return Err("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id".into());
            }
            deleted = Some(id);
        } else {
            return Err(SYNTAX.into());
        }
    }
    if !odd.is_empty() {
        return Err(SYNTAX.into());
    }
    let stream = exec.read::<Stream>(key)?.ok_or("ERR no such key")?;
    if last < stream.max_deleted_id() {
        return Err(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id".into()
        );
    }
    let top = stream.map_range(.., ScanOrder::Descending, 1, |id, _| id)?.pop();
    if top.is_some_and(|top| last < top) {
        return Err(
            "ERR The ID specified in XSETID is smaller than the target stream top item".into()
        );
    }
    if added.is_some_and(|added| added < stream.len() as u64) {
        return Err(
            "ERR The entries_added specified in XSETID is smaller than the target stream length"
                .into(),
        );
    }
    let deleted = deleted.unwrap_or(stream.max_deleted_id());
    let added = added.unwrap_or(stream.entries_added());
    drop(stream);
    exec.write(key, |stream: &mut Stream| stream.set_counters(last, deleted, added))?;
    Ok(Frame::Ok)
}

fn last_id(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::text(exec.read_or_empty::<Stream>(key)?.last_id().to_string()))
}

/// Fails if this many pending entries, each stored with the consumer's name, take too much memory.
fn check_pending(consumer: &[u8], entries: usize) -> Result<(), Stop> {
    const BYTES_MAX: usize = 64 * 1024 * 1024;
    if consumer.len().saturating_mul(entries) > BYTES_MAX {
        return Err(format!(
            "ERR the pending entries would have more than {BYTES_MAX} bytes: use COUNT or a shorter consumer name"
        )
        .into());
    }
    Ok(())
}

/// Returns the group, or `None` if it or the key does not exist.
fn find_group(exec: &mut Execution, key: &[u8], name: &Bytes) -> Result<Option<Group>, Stop> {
    Ok(exec.read_or_empty::<Stream>(key)?.group(name)?)
}

/// Emits `xgroup-createconsumer` if the command is about to create the consumer.
fn emit_if_new_consumer(
    exec: &mut Execution,
    key: &Bytes,
    group: &Bytes,
    consumer: &Bytes,
) -> Result<(), Stop> {
    if exec.events.is_some()
        && let Some(group) = find_group(exec, key, group)?
        && exec.read_or_empty::<Stream>(key)?.consumer(group, consumer)?.is_none()
    {
        exec.emit(b't', "xgroup-createconsumer", key);
    }
    Ok(())
}

fn no_group(key: &[u8], group: &[u8], context: &str) -> Stop {
    let (key, group) = (args::text(key), args::text(group));
    format!("NOGROUP No such key '{key}' or consumer group '{group}'{context}").into()
}

/// Whether no argument of `XADD` is `*`, which would take the id from the clock.
fn has_explicit_id(args: &[Bytes]) -> bool {
    !args.iter().any(|arg| arg == "*")
}
