//! `LCS`: the longest common subsequence of two strings.

use super::{
    arity_error,
    execution::{CommandResult, Execution},
};
use crate::{common::args, frame::Frame};
use bytes::Bytes;

pub(super) fn lcs(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, first, second, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (mut length_only, mut with_indexes, mut with_lengths, mut shortest) =
        (false, false, false, 0);
    let mut rest = options;
    while let [option, after @ ..] = rest {
        rest = after;
        if args::is(option, "LEN") {
            length_only = true;
        } else if args::is(option, "IDX") {
            with_indexes = true;
        } else if args::is(option, "WITHMATCHLEN") {
            with_lengths = true;
        } else if args::is(option, "MINMATCHLEN")
            && let [number, after @ ..] = after
        {
            shortest = usize::try_from(args::need_integer(number)?).unwrap_or(0);
            rest = after;
        } else {
            return Err(args::SYNTAX.into());
        }
    }
    if length_only && with_indexes {
        return Err("ERR If you want both the length and indexes, please just use IDX.".into());
    }
    let not_text = |_| "ERR The specified keys must contain string values";
    for key in [first, second] {
        // Access both keys first, so that `not_text` cannot turn a `Stop::Fetch` into a type error.
        exec.get(key)?;
    }
    let a = exec.string(first).map_err(not_text)?.unwrap_or_default().read_all()?;
    let b = exec.string(second).map_err(not_text)?.unwrap_or_default().read_all()?;
    /// The size limit of the dynamic programming table, in cells of four bytes.
    const CELLS_MAX: usize = 16 * 1024 * 1024;
    let width = b.len() + 1;
    if (a.len() + 1).saturating_mul(width) > CELLS_MAX {
        return Err(format!(
            "ERR LCS of strings of {} and {} bytes: the product of their lengths is at most {CELLS_MAX}",
            a.len(),
            b.len()
        )
        .into());
    }
    // lengths[i * width + j] is the LCS length of a[..i] and b[..j].
    let mut lengths = vec![0_u32; (a.len() + 1) * width];
    let at = |lengths: &[u32], i: usize, j: usize| lengths.get(i * width + j).copied().unwrap_or(0);
    for (i, x) in a.iter().enumerate() {
        for (j, y) in b.iter().enumerate() {
            let longest = if x == y {
                at(&lengths, i, j) + 1
            } else {
                at(&lengths, i, j + 1).max(at(&lengths, i + 1, j))
            };
            if let Some(span) = lengths.get_mut((i + 1) * width + j + 1) {
                *span = longest;
            }
        }
    }
    let total = at(&lengths, a.len(), b.len());
    if length_only {
        return Ok(Frame::Int(i64::from(total)));
    }
    let (mut common, mut matches) = (Vec::new(), Vec::new());
    let (mut i, mut j) = (a.len(), b.len());
    // The current match while backtracking: its end in both strings, and its length.
    let mut open: Option<(usize, usize, usize)> = None;
    let mut close = |open: &mut Option<(usize, usize, usize)>| {
        if let Some((a_end, b_end, length)) = open.take()
            && length >= shortest
        {
            let span = |end: usize| {
                Frame::Array(vec![Frame::length(end - length), Frame::length(end - 1)])
            };
            let mut entry = vec![span(a_end), span(b_end)];
            if with_lengths {
                entry.push(Frame::length(length));
            }
            matches.push(Frame::Array(entry));
        }
    };
    while i > 0 && j > 0 {
        if a.get(i - 1) == b.get(j - 1) {
            common.extend(a.get(i - 1));
            match &mut open {
                Some((_, _, length)) => *length += 1,
                None => open = Some((i, j, 1)),
            }
            (i, j) = (i - 1, j - 1);
        } else {
            close(&mut open);
            if at(&lengths, i - 1, j) > at(&lengths, i, j - 1) {
                i -= 1;
            } else {
                j -= 1;
            }
        }
    }
    close(&mut open);
    if with_indexes {
        let length = Frame::Int(i64::from(total));
        return Ok(Frame::map([("matches", Frame::Array(matches)), ("len", length)]));
    }
    common.reverse();
    Ok(Frame::Bulk(common.into()))
}
