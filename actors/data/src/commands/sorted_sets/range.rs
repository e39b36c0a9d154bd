//! Sorted set ranges: by rank, by score and lexicographic.

use super::replied;
use crate::{
    commands::{
        execution::{Done, Execution},
        places,
        sets::put,
        wrong,
    },
    common::{
        args::{self, Failure, NOT_AN_INTEGER, SYNTAX},
        number,
    },
    frame::Frame,
    types::{Bound, SortedSet},
};
use bytes::Bytes;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// A parsed range.
pub(super) enum Typed {
    Rank(i64, i64),
    Score(Bound<f64>, Bound<f64>),
    Lex(Bound<Bytes>, Bound<Bytes>),
}

impl Typed {
    /// The ranks that the range covers.
    pub(super) fn places(&self, set: &SortedSet) -> Range<usize> {
        match self {
            Typed::Rank(start, end) => places(*start, *end, set.len()),
            Typed::Score(from, to) => set.by_score(*from, *to),
            Typed::Lex(from, to) => set.by_member(borrowed(from), borrowed(to)),
        }
    }
}

fn borrowed(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    match bound {
        Bound::First => Bound::First,
        Bound::Last => Bound::Last,
        Bound::With(name) => Bound::With(name),
        Bound::Without(name) => Bound::Without(name),
    }
}

/// Parses the lower and the upper bound.
pub(super) fn typed_range(by: By, from: &Bytes, to: &Bytes) -> Result<Typed, Failure> {
    match by {
        By::Rank => Ok(Typed::Rank(args::need_integer(from)?, args::need_integer(to)?)),
        By::Score => Ok(Typed::Score(score(from)?, score(to)?)),
        By::Lex => Ok(Typed::Lex(name(from)?, name(to)?)),
    }
}

fn score(typed: &Bytes) -> Result<Bound<f64>, Failure> {
    const NONE: Failure = Failure::Borrowed("ERR min or max is not a float");
    match typed.strip_prefix(b"(") {
        Some(rest) => Ok(Bound::Without(number::read_double(rest).ok_or(NONE)?)),
        None => Ok(Bound::With(number::read_double(typed).ok_or(NONE)?)),
    }
}

fn name(typed: &Bytes) -> Result<Bound<Bytes>, Failure> {
    match &typed[..] {
        b"-" => Ok(Bound::First),
        b"+" => Ok(Bound::Last),
        [b'[', ..] => Ok(Bound::With(typed.slice(1..))),
        [b'(', ..] => Ok(Bound::Without(typed.slice(1..))),
        _ => Err("ERR min or max not valid string range item".into()),
    }
}

struct RangeOptions {
    by: By,
    reverse: bool,
    with_scores: bool,
    /// Offset and count. A negative count means no limit.
    limit: Option<(i64, i64)>,
}

impl RangeOptions {
    /// `by` and `reverse` are preset if the command name implies them.
    fn parse(
        typed: &[Bytes],
        by: Option<By>,
        reverse: bool,
        store: bool,
    ) -> Result<RangeOptions, Failure> {
        let mut options =
            RangeOptions { by: by.unwrap_or(By::Rank), reverse, with_scores: false, limit: None };
        let mut rest = typed;
        while let [option, after @ ..] = rest {
            rest = after;
            if !store && args::is(option, "WITHSCORES") {
                options.with_scores = true;
            } else if args::is(option, "LIMIT")
                && let [skip, count, after @ ..] = after
            {
                let number = |typed| args::integer(typed).ok_or(NOT_AN_INTEGER);
                options.limit = Some((number(skip)?, number(count)?));
                rest = after;
            } else if by.is_none() && !options.reverse && args::is(option, "REV") {
                options.reverse = true;
            } else if by.is_none() && options.by == By::Rank && args::is(option, "BYSCORE") {
                options.by = By::Score;
            } else if by.is_none() && options.by == By::Rank && args::is(option, "BYLEX") {
                options.by = By::Lex;
            } else {
                return Err(SYNTAX);
            }
        }
        if options.limit.is_some() && options.by == By::Rank {
            return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
        }
        if options.with_scores && options.by == By::Lex {
            return Err(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX".into()
            );
        }
        Ok(options)
    }

    /// The members of a range, in the requested order.
    fn members<'a>(
        &self,
        set: &'a SortedSet,
        from: &Bytes,
        to: &Bytes,
    ) -> Result<Vec<(f64, &'a Bytes)>, Failure> {
        let turned = self.reverse && self.by != By::Rank;
        let (from, to) = if turned { (to, from) } else { (from, to) };
        let mut places = typed_range(self.by, from, to)?.places(set);
        if self.reverse && self.by == By::Rank {
            places = set.len() - places.end..set.len() - places.start;
        }
        let mut members: Vec<_> = set.range(places).collect();
        if self.reverse {
            members.reverse();
        }
        if let Some((skip, count)) = self.limit {
            let Ok(skip) = usize::try_from(skip) else { return Ok(Vec::new()) };
            members.drain(..skip.min(members.len()));
            members.truncate(usize::try_from(count).unwrap_or(usize::MAX));
        }
        Ok(members)
    }
}

/// `ZRANGE` and its variants.
pub(super) fn pick(run: &mut Execution, args: &[Bytes], by: Option<By>, reverse: bool) -> Done {
    let [_, key, from, to, options @ ..] = args else { return Err(wrong(args).into()) };
    let options = RangeOptions::parse(options, by, reverse, false)?;
    // Invalid bounds are an error even if the key does not exist.
    options.members(&SortedSet::default(), from, to)?;
    let set = run.read_any::<SortedSet>(key)?;
    Ok(replied(options.members(&set, from, to)?, options.with_scores))
}

/// ZRANGESTORE.
pub(super) fn store_range(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, into, key, from, to, options @ ..] = args else { return Err(wrong(args).into()) };
    let options = RangeOptions::parse(options, None, false, true)?;
    options.members(&SortedSet::default(), from, to)?;
    let set = run.read_any::<SortedSet>(key)?;
    let members = options.members(&set, from, to)?;
    let chosen: SortedSet =
        members.into_iter().map(|(score, member)| (member.clone(), score)).collect();
    let length = chosen.len();
    put(run, into, chosen)?;
    Ok(Frame::length(length))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`.
pub(super) fn removed(run: &mut Execution, args: &[Bytes], by: By) -> Done {
    let [_, key, from, to] = args else { return Err(wrong(args).into()) };
    let range = typed_range(by, from, to)?;
    let Some(set) = run.read::<SortedSet>(key)? else { return Ok(Frame::Int(0)) };
    let places = range.places(&set);
    drop(set);
    let count = run.write(key, |set: &mut SortedSet| set.take(places).len())?;
    Ok(Frame::length(count))
}

/// ZLEXCOUNT.
pub(super) fn lexcount(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, from, to] = args else { return Err(wrong(args).into()) };
    let range = typed_range(By::Lex, from, to)?;
    Ok(Frame::length(range.places(&*run.read_any::<SortedSet>(key)?).len()))
}
