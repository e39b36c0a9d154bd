//! `XINFO`: describes a stream, its groups and their consumers.

use super::entry_frame;
use crate::{
    commands::{
        execution::{CommandResult, Execution},
        help, no_subcommand,
    },
    common::args::{self, SYNTAX},
    frame::Frame,
    types::{
        stream::{Consumer, Delivery, EntryId, Group, Stream},
        tree::{ScanOrder, TreeResult, try_map},
    },
};
use bytes::Bytes;
use std::collections::BTreeMap;

const HELP: &[&str] = &[
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "GROUPS <key>",
    "STREAM <key> [FULL [COUNT <count>]]",
];

pub(super) fn xinfo(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let now = exec.wall();
    match args {
        [_, subcommand] if args::is(subcommand, "HELP") => Ok(help(HELP)),
        [_, subcommand, key, options @ ..] if args::is(subcommand, "STREAM") => {
            let stream = exec.read::<Stream>(key)?.ok_or("ERR no such key")?;
            match options {
                [] => Ok(summary(&stream)?),
                [full] if args::is(full, "FULL") => Ok(full_info(&stream, 10)?),
                [full, word, count] if args::is(full, "FULL") && args::is(word, "COUNT") => {
                    let count = usize::try_from(args::need_integer(count)?).unwrap_or(10);
                    Ok(full_info(&stream, if count == 0 { usize::MAX } else { count })?)
                }
                _ => Err(SYNTAX.into()),
            }
        }
        [_, subcommand, key] if args::is(subcommand, "GROUPS") => {
            let stream = exec.read::<Stream>(key)?.ok_or("ERR no such key")?;
            let describe = |(name, group): (Bytes, Group)| {
                Ok(Frame::map([
                    ("name", Frame::bulk(&name)),
                    ("consumers", Frame::length(stream.consumer_count(group)?)),
                    ("pending", Frame::length(stream.pending_count(group, usize::MAX)?)),
                    ("last-delivered-id", Frame::text(group.last_id.to_string())),
                    ("entries-read", group.entries_read.map_or(Frame::Nil, Frame::count)),
                    ("lag", lag(&stream, group)),
                ]))
            };
            Ok(Frame::Array(try_map(stream.groups()?, describe)?))
        }
        [_, subcommand, key, name] if args::is(subcommand, "CONSUMERS") => {
            let stream = exec.read::<Stream>(key)?.ok_or("ERR no such key")?;
            let group = stream.group(name)?.ok_or_else(|| {
                let (name, key) = (args::text(name), args::text(key));
                format!("NOGROUP No such consumer group '{name}' for key name '{key}'")
            })?;
            let since = |then: u64| Frame::count(now.saturating_sub(then));
            let describe = |(name, consumer): &(Bytes, Consumer)| {
                Frame::map([
                    ("name", Frame::bulk(name)),
                    ("pending", Frame::length(consumer.pending())),
                    ("idle", since(consumer.seen)),
                    ("inactive", consumer.active.map_or(Frame::Int(-1), since)),
                ])
            };
            Ok(Frame::Array(stream.consumers(group)?.iter().map(describe).collect()))
        }
        _ => Err(no_subcommand("xinfo", args)),
    }
}

/// The number of entries not yet delivered to a group, or nil if it is unknown.
fn lag(stream: &Stream, group: Group) -> Frame {
    let is_before_first = |first| group.last_id < first && stream.max_deleted_id() < first;
    if stream.first().is_none_or(is_before_first) {
        return Frame::length(stream.len());
    }
    let read = match group.entries_read {
        Some(read) if !stream.has_gap_after(group.last_id) => Some(read),
        _ => stream.count_up_to(group.last_id),
    };
    read.map_or(Frame::Nil, |read| Frame::count(stream.entries_added().saturating_sub(read)))
}

/// Returns the fields of `XINFO STREAM` that appear with and without `FULL`. The radix tree counts
/// are estimates of what Redis would report.
fn common_fields(stream: &Stream) -> Vec<(Frame, Frame)> {
    let nodes = stream.len().div_ceil(100);
    let first = stream.first().unwrap_or(EntryId::FIRST);
    let Frame::Map(pairs) = Frame::map([
        ("length", Frame::length(stream.len())),
        ("radix-tree-keys", Frame::length(nodes)),
        ("radix-tree-nodes", Frame::length(nodes + 1)),
        ("last-generated-id", Frame::text(stream.last_id().to_string())),
        ("max-deleted-entry-id", Frame::text(stream.max_deleted_id().to_string())),
        ("entries-added", Frame::count(stream.entries_added())),
        ("recorded-first-entry-id", Frame::text(first.to_string())),
    ]) else {
        return Vec::new();
    };
    pairs
}

fn summary(stream: &Stream) -> TreeResult<Frame> {
    let end = |order| Ok(stream.map_range(.., order, 1, entry_frame)?.pop().unwrap_or(Frame::Nil));
    let mut pairs = common_fields(stream);
    pairs.extend([
        (Frame::text("groups"), Frame::length(stream.group_count())),
        (Frame::text("first-entry"), end(ScanOrder::Ascending)?),
        (Frame::text("last-entry"), end(ScanOrder::Descending)?),
    ]);
    Ok(Frame::Map(pairs))
}

/// Describes a group's consumers, each with its first `max` pending entries.
fn full_consumers(stream: &Stream, group: Group, max: usize) -> TreeResult<Vec<Frame>> {
    let consumers = stream.consumers(group)?;
    let mut shown: BTreeMap<_, _> = consumers.iter().map(|(name, _)| (name, Vec::new())).collect();
    let wanted = consumers.iter().map(|(_, consumer)| consumer.pending().min(max));
    let wanted = wanted.fold(0, usize::saturating_add);
    stream.filter_pending(group, EntryId::ALL, wanted, |id, pending| {
        let own = shown.get_mut(&pending.consumer).filter(|own| own.len() < max)?;
        let (at, times) = (Frame::count(pending.at), Frame::count(pending.times));
        own.push(Frame::Array(vec![Frame::text(id.to_string()), at, times]));
        Some(())
    })?;
    let describe = |((name, consumer), pending): (&(Bytes, Consumer), Vec<Frame>)| {
        Frame::map([
            ("name", Frame::bulk(name)),
            ("seen-time", Frame::count(consumer.seen)),
            ("active-time", consumer.active.map_or(Frame::Int(-1), Frame::count)),
            ("pel-count", Frame::length(consumer.pending())),
            ("pending", Frame::Array(pending)),
        ])
    };
    Ok(consumers.iter().zip(shown.into_values()).map(describe).collect())
}

fn full_info(stream: &Stream, max: usize) -> TreeResult<Frame> {
    let delivery = |id: EntryId, pending: &Delivery| {
        Frame::Array(vec![
            Frame::text(id.to_string()),
            Frame::bulk(&pending.consumer),
            Frame::count(pending.at),
            Frame::count(pending.times),
        ])
    };
    let group = |(name, group): (Bytes, Group)| {
        let pending =
            stream.map_pending(group, EntryId::ALL, ScanOrder::Ascending, max, delivery)?;
        Ok(Frame::map([
            ("name", Frame::bulk(&name)),
            ("last-delivered-id", Frame::text(group.last_id.to_string())),
            ("entries-read", group.entries_read.map_or(Frame::Nil, Frame::count)),
            ("lag", lag(stream, group)),
            ("pel-count", Frame::length(stream.pending_count(group, usize::MAX)?)),
            ("pending", Frame::Array(pending)),
            ("consumers", Frame::Array(full_consumers(stream, group, max)?)),
        ]))
    };
    let mut pairs = common_fields(stream);
    let entries = stream.map_range(.., ScanOrder::Ascending, max, entry_frame)?;
    pairs.extend([
        (Frame::text("entries"), Frame::Array(entries)),
        (Frame::text("groups"), Frame::Array(try_map(stream.groups()?, group)?)),
    ]);
    Ok(Frame::Map(pairs))
}
