//! The cost limit of a transaction, whose commands together can process one large key many times.
//!
//! Work is estimated from the sizes of the keys, in steps of about a nanosecond. A command that
//! costs only the size of its arguments and of its reply needs no estimate.

use crate::common::number::integer;
use crate::types::KeyData;
use crate::{
    commands::{
        cost::{ReplyBudget, searched_bytes, stored_bytes},
        execution::{Execution, Stop},
    },
    dispatch::table,
    frame::Frame,
    types::List,
};
use bytes::Bytes;

/// A transaction's work budget, in steps of about 1 ns per byte of the inline size limit. With the
/// default limit, the budget is about 1 s.
const STEPS_PER_VALUE_BYTE: usize = 1_024;
/// Bytes by which a transaction may extend strings, per byte of the inline size limit.
const GROWTH_PER_VALUE_BYTE: usize = 64;
/// A smaller inline size limit counts as this one when a transaction's budget is computed.
const VALUE_BYTES_MIN: usize = 1024 * 1024;

/// The steps that each command may take outside the budget, so that a transaction can have any
/// number of cheap commands.
const FREE_STEPS: usize = 32 * 1024;

/// A transaction moves to a dedicated thread once it has taken this many free steps.
const INLINE_FREE_STEPS: usize = 128 * 1024 * 1024;

pub(super) struct TransactionBudget {
    steps: usize,
    free_steps_taken: usize,
    growth: usize,
    reply: ReplyBudget,
}

impl TransactionBudget {
    pub(super) fn new(exec: &Execution) -> TransactionBudget {
        let scale = exec.value_bytes_max().max(VALUE_BYTES_MIN);
        TransactionBudget {
            steps: scale.saturating_mul(STEPS_PER_VALUE_BYTE),
            growth: scale
                .saturating_mul(GROWTH_PER_VALUE_BYTE)
                .max(2 * exec.context().chunked_bytes_max),
            free_steps_taken: 0,
            reply: ReplyBudget::new(scale.max(2 * exec.context().chunked_bytes_max)),
        }
    }

    /// Executes one command. As in Redis, a command's error becomes its reply. Exceeding the budget
    /// fails the whole transaction.
    pub(super) fn execute(&mut self, exec: &mut Execution, args: &[Bytes]) -> Result<Frame, Stop> {
        const TOO_COSTLY: &str =
            "ERR the transaction would process too much data, so it had no effect: split it";
        let (name, steps) = note_work(exec, args)?;
        self.steps = self.steps.checked_sub(steps.saturating_sub(FREE_STEPS)).ok_or(TOO_COSTLY)?;
        self.free_steps_taken += steps.min(FREE_STEPS);
        if self.free_steps_taken > INLINE_FREE_STEPS && !exec.is_offloaded() {
            return Err(Stop::Standalone);
        }
        // These commands make a long string from short arguments.
        let extended = match name {
            "setrange" | "setbit" | "bitfield" => args.get(1),
            "bitop" => args.get(2),
            _ => None,
        };
        let length = |exec: &mut Execution| extended.map_or(Ok(0), |key| stored_bytes(exec, key));
        let before = length(exec)?;
        let reply = match exec.execute(args) {
            Err(Stop::Error(text)) => exec.check_aborted().map(|()| Frame::Error(text))?,
            done => done?,
        };
        let growth = length(exec)?.saturating_sub(before);
        self.growth = self.growth.checked_sub(growth).ok_or(TOO_COSTLY)?;
        self.reply.take(reply.size())?;
        Ok(reply)
    }
}

/// Returns a command's name and its estimated steps, and adds these to the execution's work.
pub(in crate::dispatch) fn note_work(
    exec: &mut Execution,
    args: &[Bytes],
) -> Result<(&'static str, usize), Stop> {
    let spec = args.first().and_then(|name| table::find(name));
    let keys = || spec.map_or_else(Vec::new, |spec| spec.keys_of(args));
    let name = spec.map_or("", |spec| spec.name);
    let mut steps = steps(exec, name, keys)?;
    if reads_whole_strings(name, args) {
        for key in keys() {
            steps = steps.saturating_add(paged_string_bytes(exec, &key)?);
        }
    }
    let steps = steps.min(range_length(name, args).unwrap_or(usize::MAX));
    exec.work_nanos = exec.work_nanos.saturating_add(steps);
    Ok((name, steps))
}

/// The length of the range of `BITCOUNT` or `BITPOS`, if it does not depend on the string.
fn range_length(name: &str, args: &[Bytes]) -> Option<usize> {
    let (("bitcount", [_, _, start, end, ..]) | ("bitpos", [_, _, _, start, end, ..])) =
        (name, args)
    else {
        return None;
    };
    let (start, end) = (integer(start)?, integer(end)?);
    usize::try_from(end.abs_diff(start)).ok().filter(|_| (start < 0) == (end < 0))
}

/// Whether a command reads whole strings although its reply is short.
fn reads_whole_strings(name: &str, args: &[Bytes]) -> bool {
    let is_comparison = |arg: &Bytes| arg.get(..2).is_some_and(|it| it.eq_ignore_ascii_case(b"IF"));
    match name {
        "incr" | "decr" | "incrby" | "decrby" | "incrbyfloat" | "digest" | "delifeq" | "delex"
        | "lcs" | "bitcount" | "bitpos" | "bitop" | "pfadd" | "pfcount" | "pfmerge" => true,
        "set" => args.iter().skip(3).any(is_comparison),
        _ => false,
    }
}

/// Each read assembles a paged string anew, at about one step per byte.
fn paged_string_bytes(exec: &mut Execution, key: &[u8]) -> Result<usize, Stop> {
    let is_paged =
        exec.get(key)?.is_some_and(|live| matches!(live.content, KeyData::Paged(None, ..)));
    if is_paged { logical_bytes(exec, key) } else { Ok(0) }
}

fn logical_bytes(exec: &mut Execution, key: &[u8]) -> Result<usize, Stop> {
    Ok(exec.get(key)?.map_or(0, |live| live.content.store(None).logical_bytes()))
}

/// Estimates the steps that a command spends on its keys.
fn steps(exec: &mut Execution, name: &str, keys: impl Fn() -> Vec<Bytes>) -> Result<usize, Stop> {
    let searches = name.starts_with("geo")
        || matches!(name, "hscan" | "sscan" | "zscan" | "memory" | "object")
        || matches!(name, "xinfo" | "xautoclaim" | "xpending")
        || matches!(name, "append" | "setrange" | "setbit" | "bitfield" | "bitfield_ro");
    // A copy of a string shares its memory.
    if name == "copy"
        && let Some(source) = keys().first()
        && exec.get(source)?.is_some_and(|live| matches!(live.content, KeyData::Text(_)))
    {
        return Ok(0);
    }
    let size = if searches { searched_bytes } else { logical_bytes };
    let mut sizes = || keys().iter().map(|key| size(exec, key)).collect::<Result<Vec<_>, _>>();
    let sum = |sizes: Vec<usize>| sizes.into_iter().sum::<usize>();
    Ok(match name {
        "append" | "setrange" | "setbit" | "bitfield" | "bitfield_ro" | "bitcount" | "bitpos"
        | "bitop" => sum(sizes()?) / 16,
        "pfadd" | "pfcount" | "pfmerge" => keys().len() * 32 * 1024,
        "lcs" => sizes()?.into_iter().fold(2, usize::saturating_mul),
        "sort" | "sort_ro" => sum(sizes()?) * 64,
        "lrem" | "lpos" | "linsert" => match keys().first().map(|key| exec.read::<List>(key)) {
            Some(Ok(Some(list))) => list.len() * 4,
            _ => 0,
        },
        "memory" | "object" | "xinfo" | "xautoclaim" | "xpending" => sum(sizes()?) * 2,
        "copy"
        | "dump"
        | "hscan"
        | "sscan"
        | "zscan"
        | "zrangestore"
        | "georadius"
        | "georadius_ro"
        | "georadiusbymember"
        | "georadiusbymember_ro"
        | "geosearch"
        | "geosearchstore"
        | "sunion"
        | "sunionstore"
        | "sinter"
        | "sinterstore"
        | "sintercard"
        | "sdiff"
        | "sdiffstore"
        | "zunion"
        | "zunionstore"
        | "zinter"
        | "zinterstore"
        | "zintercard"
        | "zdiff"
        | "zdiffstore" => sum(sizes()?) * 16,
        _ => 0,
    })
}
