//! Pending entries: `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use super::{
    arity_error, bound, check_pending, emit_if_new_consumer, entry_frame, find_group, groups::ids,
    id, no_group,
};
use crate::{
    commands::{
        cost,
        execution::{CommandResult, Execution},
    },
    common::{
        args::{self, SYNTAX},
        number,
    },
    frame::Frame,
    types::{
        stream::{Consumer, Delivery, EntryId, Group, Stream},
        tree::{ScanOrder, TreeResult, try_count, try_each, try_map},
    },
};
use bytes::Bytes;

pub(super) fn xack(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, group, input @ ..] = args else { return Err(arity_error(args).into()) };
    let Some(group) = find_group(exec, key, group)? else { return Ok(Frame::Int(0)) };
    let ids = ids(input)?;
    let count = exec
        .try_write(key, |stream: &mut Stream| try_count(ids, |id| stream.acknowledge(group, id)))?;
    Ok(Frame::length(count))
}

fn since(now: u64, then: u64) -> Frame {
    Frame::count(now.saturating_sub(then))
}

pub(super) fn xpending(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, name, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (idle, range) = match options {
        [word, idle, rest @ ..] if args::is(word, "IDLE") => {
            (u64::try_from(args::need_integer(idle)?).unwrap_or(0), rest)
        }
        rest => (0, rest),
    };
    let range = match range {
        [] if options.is_empty() => None,
        [from, to, count] => Some((from, to, count, None)),
        [from, to, count, consumer] => Some((from, to, count, Some(consumer))),
        _ => return Err(SYNTAX.into()),
    };
    let range = match range {
        None => None,
        Some((from, to, count, consumer)) => {
            let count = usize::try_from(args::need_integer(count)?).unwrap_or(0);
            Some((bound(from, false)?, bound(to, true)?, count, consumer))
        }
    };
    let now = exec.wall();
    let stream = exec.read_or_empty::<Stream>(key)?;
    let group = stream.group(name)?.ok_or_else(|| no_group(key, name, ""))?;
    let Some((from, to, count, consumer)) = range else { return Ok(summary(&stream, group)?) };
    if from > to {
        return Ok(Frame::Array(Vec::new()));
    }
    let show = |id: EntryId, pending: &Delivery| {
        (now.saturating_sub(pending.at) >= idle).then(|| {
            Frame::Array(vec![
                Frame::text(id.to_string()),
                Frame::bulk(&pending.consumer),
                since(now, pending.at),
                Frame::count(pending.times),
            ])
        })
    };
    Ok(Frame::Array(match consumer {
        Some(consumer) => stream.pending_of(group, consumer, from..=to, count, show)?,
        None => stream.filter_pending(group, from..=to, count, show)?,
    }))
}

fn summary(stream: &Stream, group: Group) -> TreeResult<Frame> {
    let end = |order| stream.map_pending(group, EntryId::ALL, order, 1, |id, _| id);
    let (Some(first), Some(last)) =
        (end(ScanOrder::Ascending)?.pop(), end(ScanOrder::Descending)?.pop())
    else {
        return Ok(Frame::Array(vec![Frame::Int(0), Frame::Nil, Frame::Nil, Frame::NilArray]));
    };
    let owners = stream.consumers(group)?.into_iter().filter(|(_, one)| one.pending() > 0);
    let owner = |(name, consumer): (Bytes, Consumer)| {
        Frame::Array(vec![Frame::bulk(&name), Frame::text(consumer.pending().to_string())])
    };
    Ok(Frame::Array(vec![
        Frame::length(stream.pending_count(group, usize::MAX)?),
        Frame::text(first.to_string()),
        Frame::text(last.to_string()),
        Frame::Array(owners.map(owner).collect()),
    ]))
}

/// The options for transferring pending entries to a consumer.
struct Claim<'a> {
    consumer: &'a Bytes,
    /// The minimum idle time in milliseconds.
    idle: u64,
    now: u64,
    /// The new delivery time.
    at: u64,
    times: Option<u64>,
    force: bool,
    ids_only: bool,
}

impl Claim<'_> {
    /// Claims one entry and returns its reply, or `None` if it is not claimed. A deleted entry is
    /// removed from the pending list.
    fn take(&self, stream: &mut Stream, group: Group, id: EntryId) -> TreeResult<Option<Frame>> {
        let Some(fields) = stream.get(id)? else {
            return stream.acknowledge(group, id).map(|_| None);
        };
        let before = match stream.delivery(group, id)? {
            Some(delivery) if self.now.saturating_sub(delivery.at) >= self.idle => delivery.times,
            None if self.force => 1,
            _ => return Ok(None),
        };
        let reply =
            if self.ids_only { Frame::text(id.to_string()) } else { entry_frame(id, &fields) };
        let times = self.times.unwrap_or_else(|| before.saturating_add((!self.ids_only).into()));
        let delivery = Delivery { consumer: self.consumer.clone(), at: self.at, times };
        stream.set_delivery(group, id, delivery)?;
        stream
            .update_consumer(group, self.consumer, |consumer| consumer.active = Some(self.now))?;
        Ok(Some(reply))
    }
}

fn idle_time(input: &[u8], command: &str) -> Result<u64, String> {
    let idle = number::integer(input);
    let idle = idle.ok_or_else(|| format!("ERR Invalid min-idle-time argument for {command}"))?;
    Ok(u64::try_from(idle).unwrap_or(0))
}

pub(super) fn xclaim(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, name, consumer, idle, rest @ ..] = args else {
        return Err(arity_error(args).into());
    };
    let now = exec.wall();
    let mut group = find_group(exec, key, name)?.ok_or_else(|| no_group(key, name, ""))?;
    let mut claim = Claim {
        consumer,
        idle: idle_time(idle, "XCLAIM")?,
        now,
        at: now,
        times: None,
        force: false,
        ids_only: false,
    };
    // The options start at the first argument that is not an id.
    let count = rest.iter().take_while(|input| id(input, 0).is_ok()).count();
    let (input, mut options) = rest.split_at(count);
    let ids = ids(input)?;
    let mut last = None;
    while let [option, after @ ..] = options {
        options = match after {
            after if args::is(option, "FORCE") => {
                claim.force = true;
                after
            }
            after if args::is(option, "JUSTID") => {
                claim.ids_only = true;
                after
            }
            [given, after @ ..] if args::is(option, "IDLE") => {
                let given = args::integer(given);
                let given = given.ok_or("ERR Invalid IDLE option argument for XCLAIM")?;
                claim.at = now.saturating_sub(u64::try_from(given).unwrap_or(0));
                after
            }
            [given, after @ ..] if args::is(option, "TIME") => {
                let given = args::integer(given);
                let given = given.ok_or("ERR Invalid TIME option argument for XCLAIM")?;
                claim.at = u64::try_from(given).unwrap_or(now).min(now);
                after
            }
            [given, after @ ..] if args::is(option, "RETRYCOUNT") => {
                let given = number::integer(given).and_then(|given| u64::try_from(given).ok());
                claim.times =
                    Some(given.ok_or("ERR Invalid RETRYCOUNT option argument for XCLAIM")?);
                after
            }
            [given, after @ ..] if args::is(option, "LASTID") => {
                last = Some(id(given, 0)?);
                after
            }
            _ => {
                let option = args::text(option);
                return Err(format!("ERR Unrecognized XCLAIM option '{option}'").into());
            }
        };
    }
    let stream = exec.read_or_empty::<Stream>(key)?;
    let entries = try_map(&ids, |id| stream.get(*id))?;
    check_pending(consumer, entries.iter().flatten().count())?;
    if !claim.ids_only {
        let fields = entries.iter().flatten().flat_map(|fields| fields.iter());
        cost::check_reply(exec, key, fields.map(Bytes::len))?;
    }
    drop(entries);
    drop(stream);
    group.last_id = group.last_id.max(last.unwrap_or_default());
    emit_if_new_consumer(exec, key, name, consumer)?;
    let claimed = exec.try_write(key, |stream: &mut Stream| {
        stream.set_position(name, group)?;
        stream.update_consumer(group, consumer, |consumer| consumer.seen = now)?;
        try_map(ids, |id| claim.take(stream, group, id))
    })?;
    Ok(Frame::Array(claimed.into_iter().flatten().collect()))
}

pub(super) fn xautoclaim(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, name, consumer, idle, start, options @ ..] = args else {
        return Err(arity_error(args).into());
    };
    /// The most pending entries to examine for each entry of `COUNT`, as in Redis.
    const SCANS_PER_ENTRY: usize = 10;
    let now = exec.wall();
    let idle = idle_time(idle, "XAUTOCLAIM")?;
    let start = bound(start, false)?;
    let (mut count, mut ids_only, mut rest) = (100, false, options);
    while let [option, after @ ..] = rest {
        rest = match after {
            [given, after @ ..] if args::is(option, "COUNT") => {
                let given = args::integer(given).and_then(|given| usize::try_from(given).ok());
                // Redis refuses larger counts, because their size in bytes would overflow.
                let fits = |given: &usize| (1..=usize::MAX / 32).contains(given);
                count = given.filter(fits).ok_or("ERR COUNT must be > 0")?;
                after
            }
            after if args::is(option, "JUSTID") => {
                ids_only = true;
                after
            }
            _ => return Err(SYNTAX.into()),
        };
    }
    let group = find_group(exec, key, name)?.ok_or_else(|| no_group(key, name, ""))?;
    let pending = exec.read_or_empty::<Stream>(key)?.pending_count(group, count)?;
    check_pending(consumer, pending)?;
    let claim = Claim { consumer, idle, now, at: now, times: None, force: false, ids_only };
    let (mut claimed, mut deleted) = (Vec::new(), Vec::new());
    emit_if_new_consumer(exec, key, name, consumer)?;
    let next = exec.try_write(key, |stream: &mut Stream| {
        stream.update_consumer(group, consumer, |consumer| consumer.seen = now)?;
        let (rest, scans) = (start..=EntryId::LAST, count.saturating_mul(SCANS_PER_ENTRY));
        // The id after the examined ones is the next cursor.
        let ids = stream.map_pending(group, rest, ScanOrder::Ascending, scans + 1, |id, _| id)?;
        let mut examined = 0;
        try_each(ids.iter().take(scans), |id| {
            if claimed.len() + deleted.len() < count {
                examined += 1;
                if stream.get(*id)?.is_none() {
                    deleted.push(Frame::text(id.to_string()));
                }
                claimed.extend(claim.take(stream, group, *id)?);
            }
            Ok(())
        })?;
        Ok(ids.get(examined).copied().unwrap_or_default())
    })?;
    Ok(Frame::Array(vec![
        Frame::text(next.to_string()),
        Frame::Array(claimed),
        Frame::Array(deleted),
    ]))
}
