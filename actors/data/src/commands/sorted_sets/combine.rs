//! Sorted set algebra: `ZUNION`, `ZINTER`, `ZDIFF` and their variants. Members of plain sets have a
//! score of 1.

use super::range_frame;
use crate::{
    commands::{
        cost,
        execution::{CommandResult, Execution, Stop},
        parse_limit,
        sets::put,
    },
    common::{
        args::{self, SYNTAX},
        number,
    },
    frame::Frame,
    operation::WRONG_TYPE,
    types::{
        LiveKey, Set, SortedSet,
        tree::{ScanOrder, TreeResult, try_each},
    },
};
use bytes::Bytes;
use std::{collections::HashMap, rc::Rc};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Combine {
    Union,
    Inter,
    Diff,
}

#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // Opposite infinities sum to 0, as in Redis.
            Aggregate::Sum if (a + b).is_nan() => 0.0,
            Aggregate::Sum => a + b,
            Aggregate::Min => a.min(b),
            Aggregate::Max => a.max(b),
        }
    }
}

struct CombineOptions {
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
}

impl CombineOptions {
    fn parse(
        input: &[Bytes],
        keys: usize,
        how: Combine,
        store: bool,
    ) -> Result<CombineOptions, Stop> {
        let mut options = CombineOptions {
            weights: vec![1.0; keys],
            aggregate: Aggregate::Sum,
            with_scores: false,
        };
        let mut rest = input;
        while let [option, after @ ..] = rest {
            rest = after;
            if !store && args::is(option, "WITHSCORES") {
                options.with_scores = true;
            } else if how != Combine::Diff
                && args::is(option, "WEIGHTS")
                && let Some((weights, after)) = after.split_at_checked(keys)
            {
                let read = |weight: &Bytes| number::read_double(weight);
                let weights: Option<Vec<f64>> = weights.iter().map(read).collect();
                options.weights = weights.ok_or("ERR weight value is not a float")?;
                rest = after;
            } else if how != Combine::Diff
                && args::is(option, "AGGREGATE")
                && let [word, after @ ..] = after
            {
                let all =
                    [("SUM", Aggregate::Sum), ("MIN", Aggregate::Min), ("MAX", Aggregate::Max)];
                let found = all.into_iter().find(|(name, _)| args::is(word, name));
                options.aggregate = found.ok_or(SYNTAX)?.1;
                rest = after;
            } else {
                return Err(SYNTAX.into());
            }
        }
        Ok(options)
    }
}

/// An input of the algebra.
enum Operand {
    Sorted(Rc<SortedSet>),
    Plain(Rc<Set>),
}

impl Operand {
    fn read(exec: &mut Execution, key: &[u8]) -> Result<Operand, Stop> {
        let Some(LiveKey { content, .. }) = exec.get(key)? else {
            return Ok(Operand::Sorted(Rc::default()));
        };
        if let Some(set) = content.collection::<SortedSet>() {
            return Ok(Operand::Sorted(Rc::clone(set)));
        }
        Ok(Operand::Plain(Rc::clone(content.collection::<Set>().ok_or(WRONG_TYPE)?)))
    }

    fn len(&self) -> usize {
        match self {
            Operand::Sorted(set) => set.len(),
            Operand::Plain(set) => set.len(),
        }
    }

    fn is_paged(&self) -> bool {
        match self {
            Operand::Sorted(set) => set.is_paged(),
            Operand::Plain(set) => set.is_paged(),
        }
    }

    fn visit_all(&self, mut visitor: impl FnMut(f64, &Bytes)) -> TreeResult<()> {
        match self {
            Operand::Sorted(set) => set.map_all(visitor).map(drop),
            Operand::Plain(set) => set.map_all(|member| visitor(1.0, member)).map(drop),
        }
    }

    /// Visits at least those members that `other` has too. A larger paged set is not read in full.
    fn visit_common(
        &self,
        other: &Operand,
        mut visitor: impl FnMut(f64, &Bytes),
    ) -> TreeResult<()> {
        if !self.is_paged() || self.len() <= other.len() {
            return self.visit_all(visitor);
        }
        let mut candidates = Vec::new();
        other.visit_all(|_, member| candidates.push(member.clone()))?;
        try_each(&candidates, |member| {
            let score = match self {
                Operand::Sorted(set) => set.score(member)?,
                Operand::Plain(set) => set.contains(member)?.then_some(1.0),
            };
            score.into_iter().for_each(|score| visitor(score, member));
            Ok(())
        })
    }
}

fn combine(
    exec: &mut Execution,
    keys: &[Bytes],
    how: Combine,
    options: &CombineOptions,
) -> Result<SortedSet, Stop> {
    cost::check_repeats(exec, keys)?;
    let mut sets = Vec::with_capacity(keys.len());
    for key in keys {
        sets.push(Operand::read(exec, key)?);
    }
    // The set that has every member of the result.
    let superset = match how {
        Combine::Union => None,
        Combine::Inter => sets.iter().min_by_key(|set| set.len()),
        Combine::Diff => sets.first(),
    };
    // Redis combines the sets by ascending size, which decides how sums are rounded.
    let mut weighted: Vec<_> = sets.iter().zip(&options.weights).collect();
    if how != Combine::Diff {
        weighted.sort_by_key(|(set, _)| set.len());
    }
    let mut scores: HashMap<Bytes, (f64, usize)> = HashMap::new();
    for (at, (set, weight)) in weighted.into_iter().enumerate() {
        let add = |score: f64, member: &Bytes| {
            // Infinity times 0 counts as 0, except in the later sets of an intersection.
            let keeps_nan = how == Combine::Inter && at > 0;
            let score = Some(score * weight).filter(|it| keeps_nan || !it.is_nan()).unwrap_or(0.0);
            match scores.get_mut(member) {
                Some((sum, times)) if how != Combine::Diff => {
                    *sum = options.aggregate.of(*sum, score);
                    *times += 1;
                }
                Some((_, times)) => *times += 1,
                None if at == 0 || how == Combine::Union => {
                    scores.insert(member.clone(), (score, 1));
                }
                None => {}
            }
        };
        match superset {
            Some(superset) => set.visit_common(superset, add)?,
            None => set.visit_all(add)?,
        }
    }
    let stays = |times: usize| match how {
        Combine::Union => true,
        Combine::Inter => times == sets.len(),
        Combine::Diff => times == 1,
    };
    let kept = scores.into_iter().filter(|(_, (_, times))| stays(*times));
    Ok(kept.map(|(member, (score, _))| (member, score)).collect())
}

/// Executes `ZUNION`, `ZINTER` or `ZDIFF`.
pub(super) fn combined(exec: &mut Execution, args: &[Bytes], how: Combine) -> CommandResult {
    let (keys, input) = keys(exec, args, 1)?;
    let options = CombineOptions::parse(input, keys.len(), how, false)?;
    let set = combine(exec, keys, how, &options)?;
    Ok(range_frame(&set, 0..set.len(), ScanOrder::Ascending, options.with_scores)?)
}

/// Executes `ZUNIONSTORE`, `ZINTERSTORE` or `ZDIFFSTORE`.
pub(super) fn stored(exec: &mut Execution, args: &[Bytes], how: Combine) -> CommandResult {
    let into = args.get(1).ok_or(SYNTAX)?;
    let (keys, input) = keys(exec, args, 2)?;
    let options = CombineOptions::parse(input, keys.len(), how, true)?;
    let set = combine(exec, keys, how, &options)?;
    let length = set.len();
    put(exec, into, set)?;
    Ok(Frame::length(length))
}

/// Like `split_numkeys`, but with the error texts of the sorted set commands. It also checks the
/// types of the keys, which Redis does before it parses the options.
fn keys<'a>(
    exec: &mut Execution,
    args: &'a [Bytes],
    at: usize,
) -> Result<(&'a [Bytes], &'a [Bytes]), Stop> {
    let count = args::need_integer(args.get(at).ok_or(SYNTAX)?)?;
    if count < 1 {
        let name = args.first().map(|name| args::text(name).to_lowercase()).unwrap_or_default();
        return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
    }
    let after = args.get(at + 1..).unwrap_or_default();
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let (keys, options) = after.split_at_checked(count).ok_or(SYNTAX)?;
    keys.iter().try_for_each(|key| Operand::read(exec, key).map(drop))?;
    Ok((keys, options))
}

/// Executes `ZINTERCARD`.
pub(super) fn count(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let (keys, options) = keys(exec, args, 1)?;
    let max = parse_limit(options)?;
    let plain = CombineOptions::parse(&[], keys.len(), Combine::Inter, false)?;
    let common = combine(exec, keys, Combine::Inter, &plain)?.len();
    Ok(Frame::length(if max == 0 { common } else { common.min(max) }))
}
