//! Pending entries: `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use super::{arity_error, bound, check_pending, entry_frame, groups::ids, id, no_group};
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
    types::stream::{Delivery, EntryId, Group, Stream},
};
use bytes::Bytes;
use std::collections::BTreeMap;

pub(super) fn xack(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, group, input @ ..] = args else { return Err(arity_error(args).into()) };
    let stream = exec.read::<Stream>(key)?;
    if stream.is_none_or(|stream| stream.group(group).is_none()) {
        return Ok(Frame::Int(0));
    }
    let ids = ids(input)?;
    let count = exec.write(key, |stream: &mut Stream| {
        let Some(group) = stream.group_mut(group) else { return 0 };
        ids.into_iter().filter(|id| group.acknowledge(*id)).count()
    })?;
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
    let stream = exec.read::<Stream>(key)?;
    let group = stream.as_ref().and_then(|stream| stream.group(name));
    let group = group.ok_or_else(|| no_group(key, name, ""))?;
    let Some((from, to, count, consumer)) = range else { return Ok(summary(group)) };
    if from > to {
        return Ok(Frame::Array(Vec::new()));
    }
    let fits = |(_, pending): &(EntryId, &Delivery)| {
        consumer.is_none_or(|consumer| pending.consumer == consumer)
            && now.saturating_sub(pending.at) >= idle
    };
    let show = |(id, pending): (EntryId, &Delivery)| {
        Frame::Array(vec![
            Frame::text(id.to_string()),
            Frame::bulk(&pending.consumer),
            since(now, pending.at),
            Frame::count(pending.times),
        ])
    };
    Ok(Frame::Array(group.pending(from..=to).filter(fits).take(count).map(show).collect()))
}

fn summary(group: &Group) -> Frame {
    let (Some((first, _)), Some((last, _))) =
        (group.pending(..).next(), group.pending(..).next_back())
    else {
        return Frame::Array(vec![Frame::Int(0), Frame::Nil, Frame::Nil, Frame::NilArray]);
    };
    let mut counts: BTreeMap<&Bytes, u64> = BTreeMap::new();
    for (_, pending) in group.pending(..) {
        *counts.entry(&pending.consumer).or_default() += 1;
    }
    let consumer = |(name, count): (&Bytes, u64)| {
        Frame::Array(vec![Frame::bulk(name), Frame::text(count.to_string())])
    };
    Frame::Array(vec![
        Frame::length(group.pending_count()),
        Frame::text(first.to_string()),
        Frame::text(last.to_string()),
        Frame::Array(counts.into_iter().map(consumer).collect()),
    ])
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
    fn take(&self, stream: &mut Stream, group: &Bytes, id: EntryId) -> Option<Frame> {
        let exists = stream.get(id).is_some();
        let group = stream.group_mut(group)?;
        if !exists {
            group.acknowledge(id);
            return None;
        }
        let before = match group.delivery(id) {
            Some(delivery) if self.now.saturating_sub(delivery.at) >= self.idle => delivery.times,
            None if self.force => 1,
            _ => return None,
        };
        let times = self.times.unwrap_or_else(|| before + u64::from(!self.ids_only));
        group.set_delivery(id, Delivery { consumer: self.consumer.clone(), at: self.at, times });
        group.consumer_mut(self.consumer).active = Some(self.now);
        Some(if self.ids_only {
            Frame::text(id.to_string())
        } else {
            entry_frame((id, stream.get(id)?))
        })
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
    let mut claim = Claim {
        consumer,
        idle: idle_time(idle, "XCLAIM")?,
        now,
        at: now,
        times: None,
        force: false,
        ids_only: false,
    };
    let stream = exec.read::<Stream>(key)?;
    if stream.is_none_or(|stream| stream.group(name).is_none()) {
        return Err(no_group(key, name, ""));
    }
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
    let entries = ids.iter().filter_map(|id| stream.get(*id));
    check_pending(exec, consumer, entries.clone().count())?;
    if !claim.ids_only {
        cost::check_reply(exec, key, entries.flatten().map(Bytes::len))?;
    }
    drop(stream);
    let claimed = exec.write(key, |stream: &mut Stream| {
        if let Some(group) = stream.group_mut(name) {
            group.set_position(group.last_id().max(last.unwrap_or_default()), group.entries_read());
            group.consumer_mut(consumer).seen = now;
        }
        ids.into_iter().filter_map(|id| claim.take(stream, name, id)).collect()
    })?;
    Ok(Frame::Array(claimed))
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
    let pending = exec.read::<Stream>(key)?.and_then(|it| Some(it.group(name)?.pending_count()));
    check_pending(exec, consumer, pending.ok_or_else(|| no_group(key, name, ""))?.min(count))?;
    let claim = Claim { consumer, idle, now, at: now, times: None, force: false, ids_only };
    let (next, claimed, deleted) = exec.write(key, |stream: &mut Stream| {
        let (mut claimed, mut deleted) = (Vec::new(), Vec::new());
        let Some(group) = stream.group_mut(name) else {
            return (EntryId::FIRST, claimed, deleted);
        };
        group.consumer_mut(consumer).seen = now;
        let ids: Vec<_> = group.pending(start..).map(|(id, _)| id).collect();
        let mut scans = count.saturating_mul(SCANS_PER_ENTRY);
        let mut ids = ids.into_iter();
        for id in ids.by_ref() {
            if stream.get(id).is_none() {
                deleted.push(Frame::text(id.to_string()));
            }
            claimed.extend(claim.take(stream, name, id));
            scans -= 1;
            if scans == 0 || claimed.len() + deleted.len() >= count {
                break;
            }
        }
        (ids.next().unwrap_or_default(), claimed, deleted)
    })?;
    Ok(Frame::Array(vec![
        Frame::text(next.to_string()),
        Frame::Array(claimed),
        Frame::Array(deleted),
    ]))
}
