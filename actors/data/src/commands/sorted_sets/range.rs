//! Sorted set ranges: by rank, by score and lexicographic.

use super::range_frame;
use crate::{
    commands::{
        arity_error,
        execution::{CommandResult, Execution},
        index_range,
        sets::put,
    },
    common::{
        args::{self, Failure, NOT_AN_INTEGER, SYNTAX},
        number,
    },
    frame::Frame,
    types::{
        Bound, SortedSet,
        tree::{ScanOrder, TreeResult},
    },
};
use bytes::Bytes;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RangeBy {
    Rank,
    Score,
    Lex,
}

pub(super) enum ParsedRange {
    Rank(i64, i64),
    Score(Bound<f64>, Bound<f64>),
    Lex(Bound<Bytes>, Bound<Bytes>),
}

impl ParsedRange {
    pub(super) fn ranks(&self, set: &SortedSet) -> TreeResult<Range<usize>> {
        match self {
            ParsedRange::Rank(start, end) => Ok(index_range(*start, *end, set.len())),
            ParsedRange::Score(from, to) => set.by_score(*from, *to),
            ParsedRange::Lex(from, to) => set.by_member(borrowed(from), borrowed(to)),
        }
    }
}

fn borrowed(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    match bound {
        Bound::First => Bound::First,
        Bound::Last => Bound::Last,
        Bound::Inclusive(name) => Bound::Inclusive(name),
        Bound::Exclusive(name) => Bound::Exclusive(name),
    }
}

pub(super) fn parse_range(by: RangeBy, from: &Bytes, to: &Bytes) -> Result<ParsedRange, Failure> {
    match by {
        RangeBy::Rank => Ok(ParsedRange::Rank(args::need_integer(from)?, args::need_integer(to)?)),
        RangeBy::Score => Ok(ParsedRange::Score(score(from)?, score(to)?)),
        RangeBy::Lex => Ok(ParsedRange::Lex(name(from)?, name(to)?)),
    }
}

fn score(input: &Bytes) -> Result<Bound<f64>, Failure> {
    const NONE: Failure = Failure::Borrowed("ERR min or max is not a float");
    match input.strip_prefix(b"(") {
        Some(rest) => Ok(Bound::Exclusive(number::read_double(rest).ok_or(NONE)?)),
        None => Ok(Bound::Inclusive(number::read_double(input).ok_or(NONE)?)),
    }
}

fn name(input: &Bytes) -> Result<Bound<Bytes>, Failure> {
    match &input[..] {
        b"-" => Ok(Bound::First),
        b"+" => Ok(Bound::Last),
        [b'[', ..] => Ok(Bound::Inclusive(input.slice(1..))),
        [b'(', ..] => Ok(Bound::Exclusive(input.slice(1..))),
        _ => Err("ERR min or max not valid string range item".into()),
    }
}

struct RangeOptions {
    by: RangeBy,
    reverse: bool,
    with_scores: bool,
    /// Offset and count. A negative count means no limit.
    limit: Option<(i64, i64)>,
}

impl RangeOptions {
    /// Parses the options. The caller sets `by` and `reverse` if the command name implies them.
    fn parse(
        input: &[Bytes],
        by: Option<RangeBy>,
        reverse: bool,
        store: bool,
    ) -> Result<RangeOptions, Failure> {
        let mut options = RangeOptions {
            by: by.unwrap_or(RangeBy::Rank),
            reverse,
            with_scores: false,
            limit: None,
        };
        let mut rest = input;
        while let [option, after @ ..] = rest {
            rest = after;
            if !store && args::is(option, "WITHSCORES") {
                options.with_scores = true;
            } else if args::is(option, "LIMIT")
                && let [skip, count, after @ ..] = after
            {
                let number = |input| args::integer(input).ok_or(NOT_AN_INTEGER);
                options.limit = Some((number(skip)?, number(count)?));
                rest = after;
            } else if by.is_none() && !options.reverse && args::is(option, "REV") {
                options.reverse = true;
            } else if by.is_none() && options.by == RangeBy::Rank && args::is(option, "BYSCORE") {
                options.by = RangeBy::Score;
            } else if by.is_none() && options.by == RangeBy::Rank && args::is(option, "BYLEX") {
                options.by = RangeBy::Lex;
            } else {
                return Err(SYNTAX);
            }
        }
        // With ranks, Redis takes a count of -1 for a missing `LIMIT`, and ignores its offset.
        if options.by == RangeBy::Rank && options.limit.take().is_some_and(|(_, count)| count != -1)
        {
            return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
        }
        if options.with_scores && options.by == RangeBy::Lex {
            return Err(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX".into()
            );
        }
        Ok(options)
    }

    fn order(&self) -> ScanOrder {
        if self.reverse { ScanOrder::Descending } else { ScanOrder::Ascending }
    }

    fn bounds(&self, from: &Bytes, to: &Bytes) -> Result<ParsedRange, Failure> {
        let is_swapped = self.reverse && self.by != RangeBy::Rank;
        let (from, to) = if is_swapped { (to, from) } else { (from, to) };
        parse_range(self.by, from, to)
    }

    /// The ranks that are within the bounds and the limit.
    fn ranks(&self, set: &SortedSet, bounds: &ParsedRange) -> TreeResult<Range<usize>> {
        let ranks = bounds.ranks(set)?;
        if self.reverse && self.by == RangeBy::Rank {
            return Ok(set.len() - ranks.end..set.len() - ranks.start);
        }
        let Some((skip, count)) = self.limit else { return Ok(ranks) };
        // A negative offset skips everything.
        let [skip, count] = [skip, count].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        let order = self.order();
        Ok(order.first(&order.skip(&ranks, skip), count))
    }
}

pub(super) fn zrange(
    exec: &mut Execution,
    args: &[Bytes],
    by: Option<RangeBy>,
    reverse: bool,
) -> CommandResult {
    let [_, key, from, to, options @ ..] = args else { return Err(arity_error(args).into()) };
    let options = RangeOptions::parse(options, by, reverse, false)?;
    // Invalid bounds are an error even if the key does not exist.
    let bounds = options.bounds(from, to)?;
    let set = exec.read_or_empty::<SortedSet>(key)?;
    Ok(range_frame(&set, options.ranks(&set, &bounds)?, options.order(), options.with_scores)?)
}

/// Executes `ZRANGESTORE`.
pub(super) fn store_range(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, into, key, from, to, options @ ..] = args else { return Err(arity_error(args).into()) };
    let options = RangeOptions::parse(options, None, false, true)?;
    let bounds = options.bounds(from, to)?;
    let set = exec.read_or_empty::<SortedSet>(key)?;
    let ranks = options.ranks(&set, &bounds)?;
    let chosen = SortedSet::from_iter(set.map_range(ranks, |score, name| (name.clone(), score))?);
    let length = chosen.len();
    put(exec, into, chosen)?;
    Ok(Frame::length(length))
}

pub(super) fn zremrange(exec: &mut Execution, args: &[Bytes], by: RangeBy) -> CommandResult {
    let [_, key, from, to] = args else { return Err(arity_error(args).into()) };
    let range = parse_range(by, from, to)?;
    let Some(set) = exec.read::<SortedSet>(key)? else { return Ok(Frame::Int(0)) };
    let ranks = range.ranks(&set)?;
    drop(set);
    exec.try_write(key, |set: &mut SortedSet| set.remove_range(ranks.clone()))?;
    Ok(Frame::length(ranks.len()))
}

pub(super) fn lexcount(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, from, to] = args else { return Err(arity_error(args).into()) };
    let range = parse_range(RangeBy::Lex, from, to)?;
    Ok(Frame::length(range.ranks(&*exec.read_or_empty::<SortedSet>(key)?)?.len()))
}
