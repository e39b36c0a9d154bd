//! The commands that append to a topic's stream and read it.

use crate::{
    commands::{
        arity_error,
        execution::{CommandResult, Execution, Stop},
    },
    common::args::SYNTAX,
    entity::{
        SpanId,
        observer::{ObservedMessage, note_publication},
        topics::TopicPage,
    },
    frame::Frame,
    types::{
        stream::{EntryId, Stream},
        tree::ScanOrder,
    },
};
use bytes::Bytes;

/// A page ends once it has this many messages, or this many bytes.
const PAGE_MAX: (usize, usize) = (1_024, 256 * 1024);
/// The most messages that are read before the size of a page is checked.
const STEP_MAX: usize = 16;
/// The most messages that one publication trims, so that a lower retention causes no long command.
const TRIM_MAX: usize = 1_024;

fn number<T: std::str::FromStr>(arg: &[u8]) -> Result<T, Stop> {
    Ok(str::from_utf8(arg).ok().and_then(|text| text.parse().ok()).ok_or(SYNTAX)?)
}

pub(super) fn last_position(exec: &mut Execution, key: &[u8]) -> Result<u64, Stop> {
    match exec.read_or_empty::<Stream>(key)?.last_id() {
        EntryId { millis: 0, number } if number < i64::MAX.unsigned_abs() => Ok(number),
        id => {
            Err(format!("ERR the topic's stream has reached the id {id}, which is no position")
                .into())
        }
    }
}

/// Returns the position of the new message.
pub(super) fn append(
    exec: &mut Execution,
    key: &[u8],
    retention: &[u8],
    json: Bytes,
) -> Result<u64, Stop> {
    let (retention, max) = (number::<usize>(retention)?, exec.value_bytes_max());
    if json.len() > max {
        return Err(format!("ERR message of {} bytes: the largest has {max}", json.len()).into());
    }
    let position = last_position(exec, key)? + 1;
    exec.try_write(key, |stream: &mut Stream| {
        stream.append(EntryId { millis: 0, number: position }, vec!["message".into(), json])?;
        stream.trim(stream.len().saturating_sub(retention).min(TRIM_MAX))
    })?;
    Ok(position)
}

pub(super) fn publish(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, retention, json] = args else { return Err(arity_error(args).into()) };
    let position = append(exec, key, retention, json.clone())?;
    note_publication(|| ObservedMessage::publication(key, json, SpanId::NONE));
    Ok(Frame::Int(position.cast_signed()))
}

pub(super) fn messages(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, after] = args else { return Err(arity_error(args).into()) };
    let mut page = TopicPage { last: last_position(exec, key)?, messages: Vec::new() };
    let stream = exec.read_or_empty::<Stream>(key)?;
    let (mut after, mut bytes) = (number::<u64>(after)?, 0);
    while after < page.last && page.messages.len() < PAGE_MAX.0 && bytes < PAGE_MAX.1 {
        let next = EntryId { millis: 0, number: after + 1 };
        let count = page.messages.len().clamp(1, STEP_MAX);
        let found = stream.map_range(next.., ScanOrder::Ascending, count, |id, fields| {
            (id.number, fields.get(1).cloned().unwrap_or_default())
        })?;
        after = found.last().map_or(page.last, |(position, _)| *position);
        bytes += found.iter().map(|(_, json)| json.len()).sum::<usize>();
        page.messages.extend(found);
    }
    Ok(Frame::Bulk(page.pack()))
}
