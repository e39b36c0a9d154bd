//! `XREAD`, and the options that it shares with `XREADGROUP`.

use super::{count_option, entry_frame, id};
use crate::{
    commands::{
        cost,
        execution::{CommandResult, Execution},
    },
    common::args::{self, Failure, SYNTAX},
    frame::Frame,
    types::{Stream, tree::ScanOrder},
};
use bytes::Bytes;

#[derive(Default)]
pub(super) struct StreamRead<'a> {
    /// 0 means no limit.
    count: usize,
    pub(super) no_ack: bool,
    /// The names of the group and the consumer.
    pub(super) group: Option<(&'a Bytes, &'a Bytes)>,
    /// Each key with its id argument.
    pub(super) streams: Vec<(&'a Bytes, &'a Bytes)>,
}

/// Returns the index of the first key of `XREAD` or `XREADGROUP`, or `None` for invalid options. A
/// group named `STREAMS` is not mistaken for the keyword.
#[must_use]
pub fn keys_at(args: &[Bytes]) -> Option<usize> {
    let at = option_positions(args).last()?;
    args::is(args.get(at)?, "STREAMS").then_some(at + 1)
}

/// Whether `XREAD` or `XREADGROUP` has the `BLOCK` option. A group or consumer named `BLOCK` is not
/// mistaken for it.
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
    pub(super) fn parse(args: &[Bytes]) -> Result<StreamRead<'_>, Failure> {
        let [name, input @ ..] = args else { return Err(SYNTAX) };
        let in_group = args::is(name, "XREADGROUP");
        let (mut reading, mut rest) = (StreamRead::default(), input);
        while let [option, after @ ..] = rest {
            rest = match after {
                [count, after @ ..] if args::is(option, "COUNT") => {
                    reading.count = count_option(count)?;
                    after
                }
                [timeout, after @ ..] if args::is(option, "BLOCK") => {
                    let timeout = args::integer(timeout);
                    let timeout = timeout.ok_or("ERR timeout is not an integer or out of range")?;
                    if timeout < 0 {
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
                        let (name, special_id) =
                            if in_group { ("xreadgroup", '>') } else { ("xread", '$') };
                        return Err(format!("ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{special_id}' must be specified.").into());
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

    pub(super) fn max(&self) -> usize {
        if self.count == 0 { usize::MAX } else { self.count }
    }
}

/// Tries `XREAD` once, without blocking. Returns nil if there are no newer entries.
pub(super) fn xread(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let reading = StreamRead::parse(args)?;
    cost::check_repeats(exec, reading.streams.iter().map(|(key, _)| *key))?;
    let mut found = Vec::new();
    for (key, input) in &reading.streams {
        let stream = exec.read_or_empty::<Stream>(key)?;
        let after = match &input[..] {
            b"$" => stream.last_id(),
            b">" => return Err("ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.".into()),
            _ => id(input, 0)?,
        };
        let Some(from) = after.next() else { continue };
        let entries = stream.map_range(from.., ScanOrder::Ascending, reading.max(), entry_frame)?;
        if !entries.is_empty() {
            found.push((Frame::bulk(key), Frame::Array(entries)));
        }
    }
    Ok(if found.is_empty() { Frame::NilArray } else { Frame::Keyed(found) })
}
