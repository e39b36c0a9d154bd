//! List commands.
//!
//! A blocking pop makes one attempt here and returns nil if all lists are empty. The front end
//! waits and retries.

use super::{SLOW_READ, SLOW_WRITE, counted, place, places, positive, wrong};
use crate::{
    acl::KeyUse,
    commands::{
        execution::{Done, Execution, Stop},
        notifications::{EventBuilder, Notify},
        spec::{CommandSpec, How, reader, writer},
    },
    common::{
        args::{self, SYNTAX},
        number,
    },
    frame::Frame,
    types::{List, ListEnd},
};
use bytes::Bytes;

const GROUP: &str = "list";
const BLOCKING: &[&str] = &["write", "blocking"];

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<How>] = &[
    writer("lpush", -3, |run, args| push(run, args, ListEnd::Left, false)).deterministic()
        .access(KeyUse::WRITES).about(GROUP, "1.0.0", "Puts elements in front of a list."),
    writer("rpush", -3, |run, args| push(run, args, ListEnd::Right, false)).deterministic()
        .access(KeyUse::WRITES).about(GROUP, "1.0.0", "Puts elements at the end of a list."),
    writer("lpushx", -3, |run, args| push(run, args, ListEnd::Left, true)).deterministic()
        .access(KeyUse::WRITES).notify(Notify::OnChange("lpush"))
        .about(GROUP, "2.2.0", "Puts elements in front of a list that exists."),
    writer("rpushx", -3, |run, args| push(run, args, ListEnd::Right, true)).deterministic()
        .access(KeyUse::WRITES).notify(Notify::OnChange("rpush"))
        .about(GROUP, "2.2.0", "Puts elements at the end of a list that exists."),
    writer("lpop", -2, |run, args| pop(run, args, ListEnd::Left)).never_grows().deterministic()
        .about(GROUP, "1.0.0", "Takes the first elements of a list."),
    writer("rpop", -2, |run, args| pop(run, args, ListEnd::Right)).never_grows().deterministic()
        .about(GROUP, "1.0.0", "Takes the last elements of a list."),
    reader("llen", 2, llen).deterministic().access(KeyUse::ASKS)
        .about(GROUP, "1.0.0", "Returns the length of a list."),
    reader("lindex", 3, lindex).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns an element by its place."),
    writer("lset", 4, lset).flags(SLOW_WRITE).deterministic().access(KeyUse::WRITES)
        .about(GROUP, "1.0.0", "Replaces an element by its place."),
    writer("linsert", 5, linsert).flags(SLOW_WRITE).deterministic().access(KeyUse::WRITES)
        .about(GROUP, "2.2.0", "Puts an element before or after another one."),
    reader("lrange", 4, lrange).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns a range of elements."),
    writer("ltrim", 4, ltrim).flags(SLOW_WRITE).never_grows().deterministic()
        .access(KeyUse::WRITES).about(GROUP, "1.0.0", "Keeps a range of elements only."),
    reader("lpos", -3, lpos).flags(SLOW_READ).deterministic()
        .about(GROUP, "6.0.6", "Returns the places of an element."),
    writer("lrem", 4, lrem).flags(SLOW_WRITE).never_grows().deterministic().access(KeyUse::WRITES)
        .about(GROUP, "1.0.0", "Removes equal elements."),
    writer("rpoplpush", 3, rpoplpush).keys(1, 2, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyUse::CHANGES, KeyUse::WRITES).notify(Notify::OnChangeWith(rpoplpush_events))
        .about(GROUP, "1.2.0", "Moves the last element of a list to the front of another."),
    writer("lmove", 5, lmove).keys(1, 2, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyUse::CHANGES, KeyUse::WRITES).notify(Notify::OnChangeWith(lmove_events))
        .about(GROUP, "6.2.0", "Moves an element from one list to another."),
    writer("lmpop", -4, |run, args| lmpop(run, args, 1)).keys(0, 0, 0).counted(1)
        .flags(&["write", "movablekeys"]).never_grows().deterministic()
        .notify(Notify::OnChangeWith(lmpop_events))
        .about(GROUP, "7.0.0", "Takes elements of the first list that has any."),
    writer("blpop", -3, |run, args| pop_first(run, args, ListEnd::Left)).keys(1, -2, 1)
        .flags(BLOCKING).never_grows()
        .notify(Notify::OnChangeWith(|events| events.emit_popped("lpop")))
        .about(GROUP, "2.0.0", "Takes the first element of a list, and waits for one."),
    writer("brpop", -3, |run, args| pop_first(run, args, ListEnd::Right)).keys(1, -2, 1)
        .flags(BLOCKING).never_grows()
        .notify(Notify::OnChangeWith(|events| events.emit_popped("rpop")))
        .about(GROUP, "2.0.0", "Takes the last element of a list, and waits for one."),
    writer("brpoplpush", 4, rpoplpush).keys(1, 2, 1).flags(BLOCKING)
        .accesses(KeyUse::CHANGES, KeyUse::WRITES).notify(Notify::OnChangeWith(rpoplpush_events))
        .about(GROUP, "2.2.0", "Moves the last element of a list to the front of another, and waits for one."),
    writer("blmove", 6, lmove).keys(1, 2, 1).flags(BLOCKING)
        .accesses(KeyUse::CHANGES, KeyUse::WRITES).notify(Notify::OnChangeWith(lmove_events))
        .about(GROUP, "6.2.0", "Moves an element from one list to another, and waits for one."),
    writer("blmpop", -5, |run, args| lmpop(run, args, 2)).keys(0, 0, 0).counted(2)
        .flags(&["write", "blocking", "movablekeys"]).never_grows()
        .notify(Notify::OnChangeWith(lmpop_events))
        .about(GROUP, "7.0.0", "Takes elements of the first list that has any, and waits for one."),
];

fn push(run: &mut Execution, args: &[Bytes], end: ListEnd, only_existing: bool) -> Done {
    let [_, key, elements @ ..] = args else { return Err(wrong(args).into()) };
    if run.read::<List>(key)?.is_none() && only_existing {
        return Ok(Frame::Int(0));
    }
    let length = run.write(key, |list: &mut List| {
        elements.iter().for_each(|element| list.push(end, element.clone()));
        list.len()
    })?;
    Ok(Frame::length(length))
}

/// Pops up to `count` elements from an existing list.
fn take(run: &mut Execution, key: &[u8], end: ListEnd, count: usize) -> Result<Vec<Frame>, Stop> {
    run.write(key, |list: &mut List| {
        let taken = std::iter::from_fn(|| list.pop(end)).take(count);
        taken.map(|element| Frame::bulk(&element)).collect()
    })
}

fn pop(run: &mut Execution, args: &[Bytes], end: ListEnd) -> Done {
    let [_, key, options @ ..] = args else { return Err(wrong(args).into()) };
    let count = match options {
        [] => None,
        [count] => Some(positive(count)?),
        _ => return Err(wrong(args).into()),
    };
    if run.read::<List>(key)?.is_none() {
        return Ok(if count.is_some() { Frame::NilArray } else { Frame::Nil });
    }
    match count {
        Some(0) => Ok(Frame::Array(Vec::new())),
        Some(count) => Ok(Frame::Array(take(run, key, end, count)?)),
        None => Ok(take(run, key, end, 1)?.pop().unwrap_or(Frame::Nil)),
    }
}

/// One non-blocking attempt of `BLPOP` or `BRPOP`.
fn pop_first(run: &mut Execution, args: &[Bytes], end: ListEnd) -> Done {
    let [_, keys @ .., _timeout] = args else { return Err(wrong(args).into()) };
    for key in keys {
        if run.read::<List>(key)?.is_some() {
            let element = take(run, key, end, 1)?.pop().unwrap_or(Frame::Nil);
            return Ok(Frame::Array(vec![Frame::bulk(key), element]));
        }
    }
    Ok(Frame::NilArray)
}

/// `LMPOP`, or one attempt of `BLMPOP`. `at` is the index of `numkeys`.
fn lmpop(run: &mut Execution, args: &[Bytes], at: usize) -> Done {
    let (keys, options) = counted(args, at)?;
    let [end, options @ ..] = options else { return Err(SYNTAX.into()) };
    let end = side(end)?;
    let count = match options {
        [] => 1,
        [word, count] if args::is(word, "COUNT") => {
            let count = number::integer(count).and_then(|count| usize::try_from(count).ok());
            count.filter(|count| *count > 0).ok_or("ERR count should be greater than 0")?
        }
        _ => return Err(SYNTAX.into()),
    };
    for key in keys {
        if run.read::<List>(key)?.is_some() {
            let taken = Frame::Array(take(run, key, end, count)?);
            return Ok(Frame::Array(vec![Frame::bulk(key), taken]));
        }
    }
    Ok(Frame::NilArray)
}

fn side(typed: &Bytes) -> Result<ListEnd, Stop> {
    if args::is(typed, "LEFT") {
        Ok(ListEnd::Left)
    } else if args::is(typed, "RIGHT") {
        Ok(ListEnd::Right)
    } else {
        Err(SYNTAX.into())
    }
}

fn rpoplpush(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, from, to, ..] = args else { return Err(wrong(args).into()) };
    shift(run, (from, ListEnd::Right), (to, ListEnd::Left))
}

fn lmove(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, from, to, out, into, ..] = args else { return Err(wrong(args).into()) };
    let (out, into) = (side(out)?, side(into)?);
    shift(run, (from, out), (to, into))
}

fn shift(run: &mut Execution, from: (&Bytes, ListEnd), to: (&Bytes, ListEnd)) -> Done {
    // The destination is needed only if there is an element to move.
    if run.read::<List>(from.0)?.is_none() {
        return Ok(Frame::Nil);
    }
    run.read::<List>(to.0)?;
    let Some(element) = run.write(from.0, |list: &mut List| list.pop(from.1))? else {
        return Ok(Frame::Nil);
    };
    run.write(to.0, |list: &mut List| list.push(to.1, element.clone()))?;
    Ok(Frame::bulk(&element))
}

fn llen(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key] = args else { return Err(wrong(args).into()) };
    Ok(Frame::length(run.read_any::<List>(key)?.len()))
}

fn lindex(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, at] = args else { return Err(wrong(args).into()) };
    let list = run.read_any::<List>(key)?;
    let at = place(args::need_integer(at)?, list.len());
    Ok(Frame::bulk_or_nil(at.and_then(|at| list.get(at))))
}

fn lset(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, at, element] = args else { return Err(wrong(args).into()) };
    let length = run.read::<List>(key)?.ok_or("ERR no such key")?.len();
    let at = place(args::need_integer(at)?, length).ok_or("ERR index out of range")?;
    run.write(key, |list: &mut List| {
        if let Some(place) = list.get_mut(at) {
            *place = element.clone();
        }
    })?;
    Ok(Frame::Ok)
}

fn linsert(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, side, pivot, element] = args else { return Err(wrong(args).into()) };
    let after = if args::is(side, "AFTER") {
        1
    } else if args::is(side, "BEFORE") {
        0
    } else {
        return Err(SYNTAX.into());
    };
    let Some(list) = run.read::<List>(key)? else { return Ok(Frame::Int(0)) };
    let Some(at) = list.iter().position(|other| other == pivot) else { return Ok(Frame::Int(-1)) };
    drop(list);
    let length = run.write(key, |list: &mut List| {
        list.insert(at + after, element.clone());
        list.len()
    })?;
    Ok(Frame::length(length))
}

fn lrange(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, start, end] = args else { return Err(wrong(args).into()) };
    let (start, end) = (args::need_integer(start)?, args::need_integer(end)?);
    let list = run.read_any::<List>(key)?;
    let range = places(start, end, list.len());
    Ok(Frame::Array(list.range(range).map(|element| Frame::bulk(element)).collect()))
}

fn ltrim(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, start, end] = args else { return Err(wrong(args).into()) };
    let (start, end) = (args::need_integer(start)?, args::need_integer(end)?);
    if let Some(list) = run.read::<List>(key)? {
        let range = places(start, end, list.len());
        drop(list);
        run.write(key, |list: &mut List| list.keep(&range))?;
    }
    Ok(Frame::Ok)
}

fn lpos(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, element, options @ ..] = args else { return Err(wrong(args).into()) };
    let (mut rank, mut count, mut most) = (1, None, 0);
    let (pairs, odd) = options.as_chunks::<2>();
    for [option, given] in pairs {
        if args::is(option, "RANK") {
            rank = args::need_integer(given)?;
            if rank == i64::MIN {
                return Err("ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807".into());
            }
            if rank == 0 {
                return Err("ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list".into());
            }
        } else if args::is(option, "COUNT") {
            let given = number::integer(given).and_then(|given| usize::try_from(given).ok());
            count = Some(given.ok_or("ERR COUNT can't be negative")?);
        } else if args::is(option, "MAXLEN") {
            let given = number::integer(given).and_then(|given| usize::try_from(given).ok());
            most = given.ok_or("ERR MAXLEN can't be negative")?;
        } else {
            return Err(SYNTAX.into());
        }
    }
    if !odd.is_empty() {
        return Err(SYNTAX.into());
    }
    let list = run.read_any::<List>(key)?;
    let wanted = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let looked_at = if most == 0 { list.len() } else { most };
    let skipped = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
    let fits = |(at, other): (usize, &Bytes)| (other == element).then_some(at);
    let found: Vec<usize> = if rank > 0 {
        list.iter()
            .enumerate()
            .take(looked_at)
            .filter_map(fits)
            .skip(skipped)
            .take(wanted)
            .collect()
    } else {
        let back = list.iter().enumerate().rev();
        back.take(looked_at).filter_map(fits).skip(skipped).take(wanted).collect()
    };
    let mut found = found.into_iter().map(Frame::length);
    Ok(match count {
        None => found.next().unwrap_or(Frame::Nil),
        Some(_) => Frame::Array(found.collect()),
    })
}

fn lrem(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, count, element] = args else { return Err(wrong(args).into()) };
    let count = args::need_integer(count)?;
    if run.read::<List>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    let most = match usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) {
        0 => usize::MAX,
        most => most,
    };
    let end = if count < 0 { ListEnd::Right } else { ListEnd::Left };
    Ok(Frame::length(run.write(key, |list: &mut List| list.remove(end, most, element))?))
}

fn rpoplpush_events(events: &mut EventBuilder<'_>) {
    events.emit("rpop", 1);
    events.emit("lpush", 2);
}

fn lmove_events(events: &mut EventBuilder<'_>) {
    if let [_, _, _, from, to, ..] = events.args {
        events.emit(if args::is(from, "LEFT") { "lpop" } else { "rpop" }, 1);
        events.emit(if args::is(to, "LEFT") { "lpush" } else { "rpush" }, 2);
    }
}

fn lmpop_events(events: &mut EventBuilder<'_>) {
    events.emit_popped(if events.has("LEFT") { "lpop" } else { "rpop" });
}
