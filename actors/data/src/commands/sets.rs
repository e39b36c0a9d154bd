//! Set commands.

use super::{
    MOVABLE_READ, RandomChoice, SLOW_READ, SLOW_WRITE, arity_error, cost, parse_count, parse_limit,
    scan::ElementScan, split_numkeys,
};
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::Notify,
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::args::SYNTAX,
    frame::Frame,
    types::{
        Collection, KeyData, LiveKey, Set,
        tree::{TreeResult, try_count, try_each, try_map},
    },
};
use bytes::Bytes;
use indexmap::IndexSet;
use std::{collections::HashSet, rc::Rc};

const GROUP: &str = "set";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("sadd", -3, sadd).deterministic().access(KeyAccess::WRITE)
        .about(GROUP, "1.0.0", "Adds members to a set."),
    writer("srem", -3, srem).allowed_on_full_disk().deterministic().access(KeyAccess::WRITE)
        .about(GROUP, "1.0.0", "Removes members from a set."),
    writer("smove", 4, smove).keys(1, 2, 1).deterministic()
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::Custom(|events| events.reports_deletions = false))
        .about(GROUP, "1.0.0", "Moves a member from one set to another."),
    reader("sismember", 3, sismember).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "1.0.0", "Checks whether a set has a member."),
    reader("smismember", -3, smismember).deterministic()
        .about(GROUP, "6.2.0", "Checks whether a set has each of several members."),
    reader("scard", 2, scard).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "1.0.0", "Returns the number of members."),
    reader("smembers", 2, smembers).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns all members."),
    writer("spop", -2, spop).allowed_on_full_disk().about(GROUP, "1.0.0", "Pops random members."),
    reader("srandmember", -2, srandmember).flags(SLOW_READ)
        .about(GROUP, "1.0.0", "Returns random members."),
    reader("sscan", -3, sscan).flags(SLOW_READ).deterministic()
        .about(GROUP, "2.8.0", "Iterates over the members."),
    reader("sinter", -2, |exec, args| combine_and_reply(exec, args, SetOperation::Inter))
        .keys(1, -1, 1).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns the members that all sets have."),
    reader("sunion", -2, |exec, args| combine_and_reply(exec, args, SetOperation::Union))
        .keys(1, -1, 1).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns the members that any of the sets has."),
    reader("sdiff", -2, |exec, args| combine_and_reply(exec, args, SetOperation::Diff))
        .keys(1, -1, 1).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns the members that only the first set has."),
    writer("sinterstore", -3, |exec, args| combine_and_store(exec, args, SetOperation::Inter))
        .keys(1, -1, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyAccess::WRITE, KeyAccess::READ)
        .about(GROUP, "1.0.0", "Stores the members that all sets have."),
    writer("sunionstore", -3, |exec, args| combine_and_store(exec, args, SetOperation::Union))
        .keys(1, -1, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyAccess::WRITE, KeyAccess::READ)
        .about(GROUP, "1.0.0", "Stores the members that any of the sets has."),
    writer("sdiffstore", -3, |exec, args| combine_and_store(exec, args, SetOperation::Diff))
        .keys(1, -1, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyAccess::WRITE, KeyAccess::READ)
        .about(GROUP, "1.0.0", "Stores the members that only the first set has."),
    reader("sintercard", -3, sintercard).keys(0, 0, 0).counted(1).flags(MOVABLE_READ)
        .deterministic().about(GROUP, "7.0.0", "Counts the members that all sets have."),
];

fn sadd(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(arity_error(args).into()) };
    let new =
        exec.try_write(key, |set: &mut Set| try_count(members, |member| set.insert(member)))?;
    Ok(Frame::length(new))
}

fn srem(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(arity_error(args).into()) };
    if exec.read::<Set>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    let removed =
        exec.try_write(key, |set: &mut Set| try_count(members, |member| set.remove(member)))?;
    Ok(Frame::length(removed))
}

fn smove(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, from, to, member] = args else { return Err(arity_error(args).into()) };
    let Some(source) = exec.read::<Set>(from)? else { return Ok(Frame::Int(0)) };
    exec.read::<Set>(to)?;
    if !source.contains(member)? {
        return Ok(Frame::Int(0));
    }
    drop(source);
    if from != to {
        exec.try_write(from, |set: &mut Set| set.remove(member))?;
        exec.emit(b's', "srem", from);
        if !exec.exists(from)? {
            exec.emit(b'g', "del", from);
        }
        if exec.try_write(to, |set: &mut Set| set.insert(member))? {
            exec.emit(b's', "sadd", to);
        }
    }
    Ok(Frame::Int(1))
}

fn sismember(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, member] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::flag(exec.read_or_empty::<Set>(key)?.contains(member)?))
}

fn smismember(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(arity_error(args).into()) };
    let set = exec.read_or_empty::<Set>(key)?;
    Ok(Frame::Array(try_map(members, |member| set.contains(member).map(Frame::flag))?))
}

fn scard(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(exec.read_or_empty::<Set>(key)?.len()))
}

fn frames(set: &Set) -> CommandResult {
    Ok(Frame::Set(set.map_all(|member| Frame::bulk(member))?))
}

fn smembers(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    frames(&*exec.read_or_empty::<Set>(key)?)
}

fn spop(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let count = match options {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(SYNTAX.into()),
    };
    let length = exec.read_or_empty::<Set>(key)?.len();
    if length == 0 {
        return Ok(if count.is_some() { Frame::Set(Vec::new()) } else { Frame::Nil });
    }
    let mut taken = Vec::new();
    let max = count.unwrap_or(1).min(length);
    let picks: Vec<_> = (0..max).map(|at| exec.random_below(length - at)).collect();
    exec.try_write(key, |set: &mut Set| {
        try_each(picks, |at| set.take(at).map(|one| taken.extend(one.as_deref().map(Frame::bulk))))
    })?;
    Ok(if count.is_some() { Frame::Set(taken) } else { taken.pop().unwrap_or(Frame::Nil) })
}

fn srandmember(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let count = match options {
        [] => None,
        [count] => Some(RandomChoice::parse(count)?),
        _ => return Err(SYNTAX.into()),
    };
    let set = exec.read_or_empty::<Set>(key)?;
    let Some(count) = count else {
        let at = exec.random_below(set.len());
        return Ok(Frame::bulk_or_nil(set.at(at)?.as_ref()));
    };
    let chosen = count.pick(exec, (key, set.len()), |at| set.at(at), |member| [member.len()])?;
    Ok(Frame::Array(chosen.iter().map(|member| Frame::bulk(member)).collect()))
}

fn sscan(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let scan = ElementScan::of::<Set>(exec, key, options)?;
    let set = exec.read_or_empty::<Set>(key)?;
    let (mut matches, mut found) = (scan.filter(), Vec::new());
    let next =
        set.scan(scan.step, |name| found.extend(matches(name).then(|| Frame::bulk(name))))?;
    Ok(ElementScan::reply(next, found))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SetOperation {
    Inter,
    Union,
    Diff,
}

fn combine(exec: &mut Execution, keys: &[Bytes], how: SetOperation) -> Result<Set, Stop> {
    let mut sets = Vec::new();
    // Skip repeated keys, which cannot change the result. One repetition of the first key is kept,
    // because `SDIFF a a` is empty.
    let (first, others) = keys.split_at_checked(1).unwrap_or_default();
    for key in first.iter().chain(cost::distinct(others)) {
        sets.push(exec.read_or_empty::<Set>(key)?);
    }
    // The result has the order of the first set. A paged set has none to keep, so an intersection
    // may start from the smallest set.
    if how == SetOperation::Inter && sets.first().is_some_and(|first| first.is_paged()) {
        sets.sort_by_key(|set| set.len());
    }
    let [first, others @ ..] = &sets[..] else { return Ok(Set::default()) };
    Ok(match how {
        SetOperation::Union => {
            // One set at a time, because the sets may be many and have the same members.
            let mut union = IndexSet::new();
            try_each(&sets, |set| set.map_all(|member| union.insert(member.clone())).map(drop))?;
            union.into_iter().collect()
        }
        SetOperation::Inter => intersection(first, others)?,
        SetOperation::Diff => difference(first, others)?,
    })
}

fn intersection(first: &Set, others: &[Rc<Set>]) -> TreeResult<Set> {
    let mut common = Vec::new();
    try_each(first.map_all(Bytes::clone)?, |member| {
        for set in others {
            if !set.contains(&member)? {
                return Ok(());
            }
        }
        common.push(member);
        Ok(())
    })?;
    Ok(common.into_iter().collect())
}

fn difference(first: &Set, others: &[Rc<Set>]) -> TreeResult<Set> {
    let (members, mut gone) = (first.map_all(Bytes::clone)?, HashSet::new());
    for other in others {
        // The members of the smaller set are looked up in the larger one.
        let (candidates, larger) = if other.len() < first.len() {
            (&other.map_all(Bytes::clone)?, first)
        } else {
            (&members, &**other)
        };
        try_each(candidates, |member| {
            gone.extend(larger.contains(member)?.then(|| member.clone()));
            Ok(())
        })?;
    }
    Ok(members.into_iter().filter(|member| !gone.contains(member)).collect())
}

fn combine_and_reply(exec: &mut Execution, args: &[Bytes], how: SetOperation) -> CommandResult {
    frames(&combine(exec, args.get(1..).unwrap_or_default(), how)?)
}

fn combine_and_store(exec: &mut Execution, args: &[Bytes], how: SetOperation) -> CommandResult {
    let [_, to, keys @ ..] = args else { return Err(arity_error(args).into()) };
    let set = combine(exec, keys, how)?;
    let length = set.len();
    put(exec, to, set)?;
    Ok(Frame::length(length))
}

/// Replaces a key's value with a collection. An empty collection deletes the key.
pub(super) fn put<T: Collection>(
    exec: &mut Execution,
    key: &[u8],
    collection: T,
) -> Result<(), Stop> {
    let content: KeyData = T::into_content(Rc::new(collection));
    exec.put(key, Some(LiveKey { content, expires_at: None }))?;
    Ok(())
}

fn sintercard(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let (keys, options) = split_numkeys(args, 1)?;
    let max = parse_limit(options)?;
    let common = combine(exec, keys, SetOperation::Inter)?.len();
    Ok(Frame::length(if max == 0 { common } else { common.min(max) }))
}
