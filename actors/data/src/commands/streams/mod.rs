//! Stream commands: adding, reading and trimming entries.

mod groups;
mod info;
mod pending;

use super::{SLOW_READ, SLOW_WRITE, wrong};
use crate::{
    acl::KeyUse,
    commands::{
        execution::{Done, Execution, Stop},
        notifications::Notify,
        spec::{CommandSpec, How, reader, writer},
    },
    common::{
        args::{self, Failure, SYNTAX},
        number,
    },
    frame::Frame,
    types::stream::{EntryId, Stream, StreamEntry},
};
use bytes::Bytes;

const GROUP: &str = "stream";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<How>] = &[
    writer("xadd", -5, xadd).deterministic_if(has_explicit_id).access(KeyUse::WRITES)
        .about(GROUP, "5.0.0", "Adds an entry to a stream."),
    reader("xlen", 2, xlen).deterministic().access(KeyUse::ASKS)
        .about(GROUP, "5.0.0", "Returns the number of entries."),
    reader("xrange", -4, |run, args| xrange(run, args, false)).flags(SLOW_READ).deterministic()
        .about(GROUP, "5.0.0", "Returns a range of entries."),
    reader("xrevrange", -4, |run, args| xrange(run, args, true)).flags(SLOW_READ).deterministic()
        .about(GROUP, "5.0.0", "Returns a range of entries, the last first."),
    writer("xdel", -3, xdel).never_grows().deterministic().access(KeyUse::WRITES)
        .about(GROUP, "5.0.0", "Deletes entries."),
    writer("xtrim", -4, xtrim).flags(SLOW_WRITE).never_grows().deterministic()
        .access(KeyUse::WRITES).about(GROUP, "5.0.0", "Deletes the oldest entries."),
    writer("xsetid", -3, xsetid).access(KeyUse::WRITES)
        .about(GROUP, "5.0.0", "Sets the last id of a stream."),
    reader("xread", -4, xread).keys(0, 0, 0).flags(&["readonly", "blocking", "movablekeys"])
        .about(GROUP, "5.0.0", "Returns the entries after an id, and may wait for some."),
    reader("xread|last", 2, last_id)
        .about(GROUP, "5.0.0", "Returns the last id of a stream: what `$` stands for."),
    writer("xreadgroup", -7, groups::xreadgroup).keys(0, 0, 0)
        .flags(&["write", "blocking", "movablekeys"]).access(KeyUse::READS).notify(Notify::Never)
        .about(GROUP, "5.0.0", "Returns entries to a consumer of a group, and may wait for some."),
    reader("xreadgroup|ready", 3, groups::is_ready)
        .about(GROUP, "5.0.0", "Tells whether a group has entries that nobody was given."),
    writer("xgroup", -2, groups::xgroup).keys(2, 2, 1).flags(SLOW_WRITE).access(KeyUse::WRITES)
        .notify(Notify::OnChangeWith(groups::xgroup_events))
        .about(GROUP, "5.0.0", "Makes and removes groups and consumers."),
    writer("xack", -4, pending::xack).never_grows().access(KeyUse::WRITES).notify(Notify::Never)
        .about(GROUP, "5.0.0", "Acknowledges entries that a consumer was given."),
    reader("xpending", -3, pending::xpending).flags(SLOW_READ)
        .about(GROUP, "5.0.0", "Returns the entries that were given out and not acknowledged."),
    writer("xclaim", -6, pending::xclaim).access(KeyUse::WRITES).notify(Notify::Never)
        .about(GROUP, "5.0.0", "Gives entries that were not acknowledged to another consumer."),
    writer("xautoclaim", -6, pending::xautoclaim).access(KeyUse::WRITES).notify(Notify::Never)
        .about(GROUP, "6.2.0", "Gives the oldest entries that were not acknowledged to another consumer."),
    reader("xinfo", -2, info::xinfo).keys(2, 2, 1).flags(SLOW_READ)
        .about(GROUP, "5.0.0", "Describes a stream, its groups and their consumers."),
];

const BAD_ID: Failure =
    Failure::Borrowed("ERR Invalid stream ID specified as stream command argument");

/// Parses an id such as `5-1`. `number` is the default sequence number.
fn id(typed: &[u8], number: u64) -> Result<EntryId, Failure> {
    let text = std::str::from_utf8(typed).map_err(|_| BAD_ID)?;
    let (millis, number) = match text.split_once('-') {
        Some((millis, typed)) => (millis, whole(typed)?),
        None => (text, number),
    };
    Ok(EntryId { millis: whole(millis)?, number })
}

fn whole(typed: &str) -> Result<u64, Failure> {
    let digits = !typed.is_empty() && typed.bytes().all(|byte| byte.is_ascii_digit());
    typed.parse().ok().filter(|_| digits).ok_or(BAD_ID)
}

/// Parses a range bound: `-`, `+`, an id, or an exclusive id after `(`.
fn bound(typed: &[u8], is_end: bool) -> Result<EntryId, Failure> {
    match typed {
        b"-" => Ok(EntryId::FIRST),
        b"+" => Ok(EntryId::LAST),
        [b'(', rest @ ..] => {
            let id = id(rest, if is_end { u64::MAX } else { 0 })?;
            let (next, what) = if is_end { (id.previous(), "end") } else { (id.next(), "start") };
            next.ok_or_else(|| format!("ERR invalid {what} ID for the interval").into())
        }
        _ => id(typed, if is_end { u64::MAX } else { 0 }),
    }
}

fn shown((id, fields): StreamEntry<'_>) -> Frame {
    let fields = fields.iter().map(|part| Frame::bulk(part)).collect();
    Frame::Array(vec![Frame::text(id.to_string()), Frame::Array(fields)])
}

/// The `MAXLEN` or `MINID` option.
#[derive(Clone, Copy)]
struct Trim {
    to: Threshold,
    /// The most entries to delete.
    most: usize,
}

#[derive(Clone, Copy)]
enum Threshold {
    Length(usize),
    Id(EntryId),
}

impl Trim {
    /// Parses an option such as `MAXLEN ~ 1000 LIMIT 100`. `None` if the next argument is something
    /// else.
    fn parse(typed: &[Bytes]) -> Result<Option<(Trim, &[Bytes])>, Failure> {
        let [how, rest @ ..] = typed else { return Ok(None) };
        let by_length = args::is(how, "MAXLEN");
        if !by_length && !args::is(how, "MINID") {
            return Ok(None);
        }
        let (about, rest) = match rest {
            [mark, rest @ ..] if *mark == "~" => (true, rest),
            [mark, rest @ ..] if *mark == "=" => (false, rest),
            rest => (false, rest),
        };
        let [threshold, rest @ ..] = rest else { return Err(SYNTAX) };
        let to = if by_length {
            let length = usize::try_from(args::need_integer(threshold)?);
            Threshold::Length(length.map_err(|_| "ERR The MAXLEN argument must be >= 0.")?)
        } else {
            Threshold::Id(id(threshold, 0)?)
        };
        let (most, rest) = match rest {
            [word, limit, rest @ ..] if args::is(word, "LIMIT") => {
                let limit = usize::try_from(args::need_integer(limit)?);
                let limit = limit.map_err(|_| "ERR The LIMIT argument must be >= 0.")?;
                if !about {
                    return Err(
                        "ERR syntax error, LIMIT cannot be used without the special ~ option"
                            .into(),
                    );
                }
                (if limit == 0 { usize::MAX } else { limit }, rest)
            }
            rest => (usize::MAX, rest),
        };
        Ok(Some((Trim { to, most }, rest)))
    }

    /// Trims the stream. Returns the number of deleted entries.
    fn apply(self, stream: &mut Stream) -> usize {
        let mut deleted = 0;
        while deleted < self.most
            && let Some(first) = stream.first()
        {
            let too_much = match self.to {
                Threshold::Length(length) => stream.len() > length,
                Threshold::Id(id) => first < id,
            };
            if !too_much {
                break;
            }
            stream.trim_first();
            deleted += 1;
        }
        deleted
    }
}

/// The id argument of `XADD`.
enum WantedId {
    /// `*`: generated from the clock.
    Time,
    /// `5-*`: the next sequence number of this millisecond.
    Next(u64),
    Exactly(EntryId),
}

impl WantedId {
    fn parse(typed: &[u8]) -> Result<WantedId, Failure> {
        match typed {
            b"*" => Ok(WantedId::Time),
            [millis @ .., b'-', b'*'] => Ok(WantedId::Next(id(millis, 0)?.millis)),
            _ => id(typed, 0).map(WantedId::Exactly),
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
            WantedId::Time if wall > last.millis => Ok(EntryId { millis: wall, number: 0 }),
            WantedId::Time => Ok(after),
            WantedId::Next(millis) if *millis > last.millis => {
                Ok(EntryId { millis: *millis, number: 0 })
            }
            WantedId::Next(millis) if *millis == after.millis && *millis == last.millis => {
                Ok(after)
            }
            WantedId::Exactly(EntryId::FIRST) => {
                Err("ERR The ID specified in XADD must be greater than 0-0".into())
            }
            WantedId::Exactly(id) if *id > last => Ok(*id),
            WantedId::Next(_) | WantedId::Exactly(_) => Err(SMALLER),
        }
    }
}

fn xadd(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, options @ ..] = args else { return Err(wrong(args).into()) };
    let (mut make, mut trim, mut rest) = (true, None, options);
    while let [option, after @ ..] = rest {
        if args::is(option, "NOMKSTREAM") {
            make = false;
            rest = after;
        } else if let Some((found, after)) = Trim::parse(rest)? {
            if trim.replace(found).is_some() {
                return Err("ERR syntax error, MAXLEN and MINID options at the same time are not compatible".into());
            }
            rest = after;
        } else {
            break;
        }
    }
    let [typed, fields @ ..] = rest else { return Err(wrong(args).into()) };
    let wanted = WantedId::parse(typed)?;
    if fields.is_empty() || fields.len() % 2 != 0 {
        return Err(wrong(args).into());
    }
    let last = match run.read::<Stream>(key)? {
        Some(stream) => stream.last_id(),
        None if make => EntryId::FIRST,
        None => return Ok(Frame::Nil),
    };
    let id = wanted.choose(last, run.wall())?;
    run.write(key, |stream: &mut Stream| {
        stream.append(id, fields.to_vec());
        if let Some(trim) = trim {
            trim.apply(stream);
        }
    })?;
    Ok(Frame::text(id.to_string()))
}

fn xlen(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key] = args else { return Err(wrong(args).into()) };
    Ok(Frame::length(run.read_any::<Stream>(key)?.len()))
}

/// Parses `COUNT`. A negative count is treated as 0.
fn count_option(typed: &[u8]) -> Result<usize, Failure> {
    Ok(usize::try_from(args::need_integer(typed)?).unwrap_or(0))
}

fn xrange(run: &mut Execution, args: &[Bytes], reverse: bool) -> Done {
    let [_, key, from, to, options @ ..] = args else { return Err(wrong(args).into()) };
    let (from, to) = if reverse { (to, from) } else { (from, to) };
    let (from, to) = (bound(from, false)?, bound(to, true)?);
    let most = match options {
        [] => usize::MAX,
        [word, count] if args::is(word, "COUNT") => count_option(count)?,
        _ => return Err(SYNTAX.into()),
    };
    let Some(stream) = run.read::<Stream>(key)? else { return Ok(Frame::Array(Vec::new())) };
    if options.len() == 2 && most == 0 {
        return Ok(Frame::NilArray);
    }
    if from > to {
        return Ok(Frame::Array(Vec::new()));
    }
    let range = stream.range(from..=to);
    Ok(Frame::Array(if reverse {
        range.rev().take(most).map(shown).collect()
    } else {
        range.take(most).map(shown).collect()
    }))
}

fn xdel(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, ids @ ..] = args else { return Err(wrong(args).into()) };
    let ids = ids.iter().map(|typed| id(typed, 0)).collect::<Result<Vec<_>, _>>()?;
    if run.read::<Stream>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    let deleted = run.write(key, |stream: &mut Stream| {
        ids.into_iter().filter(|id| stream.delete(*id)).count()
    })?;
    Ok(Frame::length(deleted))
}

fn xtrim(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, options @ ..] = args else { return Err(wrong(args).into()) };
    let (trim, rest) = Trim::parse(options)?.ok_or(SYNTAX)?;
    if !rest.is_empty() {
        return Err(SYNTAX.into());
    }
    if run.read::<Stream>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    Ok(Frame::length(run.write(key, |stream: &mut Stream| trim.apply(stream))?))
}

fn xsetid(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, typed, options @ ..] = args else { return Err(wrong(args).into()) };
    let last = id(typed, 0)?;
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
    let stream = run.read::<Stream>(key)?.ok_or("ERR no such key")?;
    if stream.range(..).next_back().is_some_and(|(top, _)| last < top) {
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
    if last < stream.max_deleted_id() && deleted.is_none() {
        return Err(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id".into()
        );
    }
    let deleted = deleted.unwrap_or(stream.max_deleted_id());
    let added = added.unwrap_or(stream.entries_added());
    drop(stream);
    run.write(key, |stream: &mut Stream| stream.set_counters(last, deleted, added))?;
    Ok(Frame::Ok)
}

/// The parsed arguments of `XREAD` or `XREADGROUP`.
#[derive(Default)]
struct StreamRead<'a> {
    /// 0 means no limit.
    count: usize,
    no_ack: bool,
    /// Group and consumer.
    group: Option<(&'a Bytes, &'a Bytes)>,
    /// Each key with its id argument.
    streams: Vec<(&'a Bytes, &'a Bytes)>,
}

/// The index of the first key of `XREAD` or `XREADGROUP`. `None` if the options are invalid. A
/// group may be named `STREAMS`.
#[must_use]
pub fn keys_at(args: &[Bytes]) -> Option<usize> {
    let at = option_positions(args).last()?;
    args::is(args.get(at)?, "STREAMS").then_some(at + 1)
}

/// Whether `XREAD` or `XREADGROUP` has the option `BLOCK`. A group or consumer may have that name.
pub(crate) fn has_block_option(args: &[Bytes]) -> bool {
    option_positions(args).filter_map(|at| args.get(at)).any(|option| args::is(option, "BLOCK"))
}

/// The indexes of the option names, up to and including `STREAMS` or the first unknown one.
fn option_positions(args: &[Bytes]) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(1), |at| {
        let widths = [("COUNT", 2), ("BLOCK", 2), ("GROUP", 3), ("NOACK", 1)];
        let option = args.get(*at)?;
        widths.into_iter().find(|(name, _)| args::is(option, name)).map(|(_, width)| at + width)
    })
}

impl StreamRead<'_> {
    fn parse(args: &[Bytes]) -> Result<StreamRead<'_>, Failure> {
        let [name, typed @ ..] = args else { return Err(SYNTAX) };
        let in_group = args::is(name, "XREADGROUP");
        let (mut reading, mut rest) = (StreamRead::default(), typed);
        while let [option, after @ ..] = rest {
            rest = match after {
                [count, after @ ..] if args::is(option, "COUNT") => {
                    reading.count = count_option(count)?;
                    after
                }
                [span, after @ ..] if args::is(option, "BLOCK") => {
                    let span = args::integer(span);
                    let span = span.ok_or("ERR timeout is not an integer or out of range")?;
                    if span < 0 {
                        return Err("ERR timeout is negative".into());
                    }
                    after
                }
                [group, consumer, after @ ..] if args::is(option, "GROUP") => {
                    if !in_group {
                        return Err("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.".into());
                    }
                    reading.group = Some((group, consumer));
                    after
                }
                after if args::is(option, "NOACK") => {
                    if !in_group {
                        return Err("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.".into());
                    }
                    reading.no_ack = true;
                    after
                }
                streams if args::is(option, "STREAMS") && !streams.is_empty() => {
                    if streams.len() % 2 != 0 {
                        let (name, mark) =
                            if in_group { ("xreadgroup", '>') } else { ("xread", '$') };
                        return Err(format!("ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{mark}' must be specified.").into());
                    }
                    let (keys, ids) = streams.split_at(streams.len() / 2);
                    reading.streams = keys.iter().zip(ids).collect();
                    &[]
                }
                _ => return Err(SYNTAX),
            };
        }
        if reading.streams.is_empty() {
            return Err(SYNTAX);
        }
        if in_group && reading.group.is_none() {
            return Err("ERR Missing GROUP option for XREADGROUP".into());
        }
        Ok(reading)
    }

    fn most(&self) -> usize {
        if self.count == 0 { usize::MAX } else { self.count }
    }
}

/// One non-blocking attempt of `XREAD`. Returns nil if there are no newer entries.
fn xread(run: &mut Execution, args: &[Bytes]) -> Done {
    let reading = StreamRead::parse(args)?;
    super::cost::check_repeats(run, reading.streams.iter().map(|(key, _)| *key))?;
    let mut found = Vec::new();
    for (key, typed) in &reading.streams {
        let stream = run.read_any::<Stream>(key)?;
        let after = match &typed[..] {
            b"$" => stream.last_id(),
            b">" => return Err("ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.".into()),
            _ => id(typed, 0)?,
        };
        let Some(from) = after.next() else { continue };
        let entries: Vec<_> = stream.range(from..).take(reading.most()).map(shown).collect();
        if !entries.is_empty() {
            found.push((Frame::bulk(key), Frame::Array(entries)));
        }
    }
    Ok(if found.is_empty() { Frame::NilArray } else { Frame::Keyed(found) })
}

fn last_id(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key] = args else { return Err(wrong(args).into()) };
    Ok(Frame::text(run.read_any::<Stream>(key)?.last_id().to_string()))
}

/// Fails if this many pending entries cannot fit into a value. Each is stored with its consumer's
/// name.
fn check_pending(run: &Execution, consumer: &[u8], entries: usize) -> Result<(), Stop> {
    let most = run.value_bytes_max();
    if consumer.len().saturating_mul(entries) > most {
        return Err(format!(
            "ERR the pending entries would have more than {most} bytes (limits.value_bytes): use COUNT or a shorter consumer name"
        )
        .into());
    }
    Ok(())
}

fn no_group(key: &[u8], group: &[u8], where_asked: &str) -> Stop {
    let (key, group) = (args::text(key), args::text(group));
    format!("NOGROUP No such key '{key}' or consumer group '{group}'{where_asked}").into()
}

/// Whether `XADD` has no `*`, which would take the id from the clock.
fn has_explicit_id(args: &[Bytes]) -> bool {
    !args.iter().any(|arg| arg == "*")
}
