//! `XINFO`: describes a stream, its groups and their consumers.

use super::entry_frame;
use crate::{
    commands::{
        execution::{CommandResult, Execution},
        help, no_subcommand,
    },
    common::args::{self, SYNTAX},
    frame::Frame,
    types::stream::{Consumer, Delivery, EntryId, Group, Stream},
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
                [] => Ok(summary(&stream)),
                [full] if args::is(full, "FULL") => Ok(full_info(&stream, 10)),
                [full, word, count] if args::is(full, "FULL") && args::is(word, "COUNT") => {
                    let count = usize::try_from(args::need_integer(count)?).unwrap_or(10);
                    Ok(full_info(&stream, if count == 0 { usize::MAX } else { count }))
                }
                _ => Err(SYNTAX.into()),
            }
        }
        [_, subcommand, key] if args::is(subcommand, "GROUPS") => {
            let stream = exec.read::<Stream>(key)?.ok_or("ERR no such key")?;
            let describe = |(name, group): (&Bytes, &Group)| {
                Frame::map([
                    ("name", Frame::bulk(name)),
                    ("consumers", Frame::length(group.consumers().len())),
                    ("pending", Frame::length(group.pending_count())),
                    ("last-delivered-id", Frame::text(group.last_id().to_string())),
                    ("entries-read", group.entries_read().map_or(Frame::Nil, Frame::count)),
                    ("lag", lag(&stream, group)),
                ])
            };
            Ok(Frame::Array(stream.groups().map(describe).collect()))
        }
        [_, subcommand, key, name] if args::is(subcommand, "CONSUMERS") => {
            let stream = exec.read::<Stream>(key)?.ok_or("ERR no such key")?;
            let group = stream.group(name).ok_or_else(|| {
                let (name, key) = (args::text(name), args::text(key));
                format!("NOGROUP No such consumer group '{name}' for key name '{key}'")
            })?;
            let since = |then: u64| Frame::count(now.saturating_sub(then));
            let pending = by_consumer(group);
            let describe = |(name, consumer): (&Bytes, &Consumer)| {
                Frame::map([
                    ("name", Frame::bulk(name)),
                    ("pending", Frame::length(pending.get(name).map_or(0, Vec::len))),
                    ("idle", since(consumer.seen)),
                    ("inactive", consumer.active.map_or(Frame::Int(-1), since)),
                ])
            };
            Ok(Frame::Array(group.consumers().map(describe).collect()))
        }
        _ => Err(no_subcommand(args, &["STREAM", "GROUPS", "CONSUMERS", "HELP"])),
    }
}

type PendingByConsumer<'a> = BTreeMap<&'a Bytes, Vec<(EntryId, &'a Delivery)>>;

fn by_consumer(group: &Group) -> PendingByConsumer<'_> {
    let mut pending = PendingByConsumer::new();
    for entry in group.pending(..) {
        pending.entry(&entry.1.consumer).or_default().push(entry);
    }
    pending
}

/// The number of entries not yet delivered to a group, or nil if it is unknown.
fn lag(stream: &Stream, group: &Group) -> Frame {
    let read = match group.entries_read() {
        _ if stream.entries_added() == 0 => Some(0),
        Some(read) if !stream.has_gap_after(group.last_id()) => Some(read),
        _ => stream.count_up_to(group.last_id()),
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

fn summary(stream: &Stream) -> Frame {
    let entry = |entry: Option<_>| entry.map_or(Frame::Nil, entry_frame);
    let mut pairs = common_fields(stream);
    pairs.extend([
        (Frame::text("groups"), Frame::length(stream.groups().len())),
        (Frame::text("first-entry"), entry(stream.range(..).next())),
        (Frame::text("last-entry"), entry(stream.range(..).next_back())),
    ]);
    Frame::Map(pairs)
}

fn full_info(stream: &Stream, max: usize) -> Frame {
    let consumer = |all: &PendingByConsumer<'_>, (name, consumer): (&Bytes, &Consumer)| {
        let own = all.get(name).map_or(&[][..], Vec::as_slice);
        let pending = own.iter().take(max).map(|(id, pending)| {
            let parts = [
                Frame::text(id.to_string()),
                Frame::count(pending.at),
                Frame::count(pending.times),
            ];
            Frame::Array(parts.into())
        });
        Frame::map([
            ("name", Frame::bulk(name)),
            ("seen-time", Frame::count(consumer.seen)),
            ("active-time", consumer.active.map_or(Frame::Int(-1), Frame::count)),
            ("pel-count", Frame::length(own.len())),
            ("pending", Frame::Array(pending.collect())),
        ])
    };
    let group = |(name, group): (&Bytes, &Group)| {
        let all = by_consumer(group);
        let pending = group.pending(..).take(max).map(|(id, pending)| {
            Frame::Array(vec![
                Frame::text(id.to_string()),
                Frame::bulk(&pending.consumer),
                Frame::count(pending.at),
                Frame::count(pending.times),
            ])
        });
        Frame::map([
            ("name", Frame::bulk(name)),
            ("last-delivered-id", Frame::text(group.last_id().to_string())),
            ("entries-read", group.entries_read().map_or(Frame::Nil, Frame::count)),
            ("lag", lag(stream, group)),
            ("pel-count", Frame::length(group.pending_count())),
            ("pending", Frame::Array(pending.collect())),
            ("consumers", Frame::Array(group.consumers().map(|one| consumer(&all, one)).collect())),
        ])
    };
    let mut pairs = common_fields(stream);
    let entries = stream.range(..).take(max).map(entry_frame).collect();
    pairs.extend([
        (Frame::text("entries"), Frame::Array(entries)),
        (Frame::text("groups"), Frame::Array(stream.groups().map(group).collect())),
    ]);
    Frame::Map(pairs)
}
