//! List commands.
//!
//! A blocking pop makes one attempt here and returns nil if all lists are empty. The front end
//! waits and retries.

use super::{
    SLOW_READ, SLOW_WRITE, arity_error, index_range, parse_count, parse_pop_count, resolve_index,
    split_numkeys,
};
use crate::{
    acl::KeyAccess,
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::{EventBuilder, Notify},
        spec::{CommandHandler, CommandSpec, reader, writer},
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
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("lpush", -3, |exec, args| push(exec, args, ListEnd::Left, false)).deterministic()
        .access(KeyAccess::WRITE).about(GROUP, "1.0.0", "Prepends elements to a list."),
    writer("rpush", -3, |exec, args| push(exec, args, ListEnd::Right, false)).deterministic()
        .access(KeyAccess::WRITE).about(GROUP, "1.0.0", "Appends elements to a list."),
    writer("lpushx", -3, |exec, args| push(exec, args, ListEnd::Left, true)).deterministic()
        .access(KeyAccess::WRITE).notify(Notify::OnChange("lpush"))
        .about(GROUP, "2.2.0", "Prepends elements to a list that exists."),
    writer("rpushx", -3, |exec, args| push(exec, args, ListEnd::Right, true)).deterministic()
        .access(KeyAccess::WRITE).notify(Notify::OnChange("rpush"))
        .about(GROUP, "2.2.0", "Appends elements to a list that exists."),
    writer("lpop", -2, |exec, args| pop(exec, args, ListEnd::Left))
        .allowed_on_full_disk().deterministic()
        .about(GROUP, "1.0.0", "Pops the first elements of a list."),
    writer("rpop", -2, |exec, args| pop(exec, args, ListEnd::Right))
        .allowed_on_full_disk().deterministic()
        .about(GROUP, "1.0.0", "Pops the last elements of a list."),
    reader("llen", 2, llen).deterministic().access(KeyAccess::METADATA)
        .about(GROUP, "1.0.0", "Returns the length of a list."),
    reader("lindex", 3, lindex).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns an element by its index."),
    writer("lset", 4, lset).flags(SLOW_WRITE).deterministic().access(KeyAccess::WRITE)
        .about(GROUP, "1.0.0", "Replaces an element by its index."),
    writer("linsert", 5, linsert).flags(SLOW_WRITE).deterministic().access(KeyAccess::WRITE)
        .about(GROUP, "2.2.0", "Inserts an element before or after another one."),
    reader("lrange", 4, lrange).flags(SLOW_READ).deterministic()
        .about(GROUP, "1.0.0", "Returns a range of elements."),
    writer("ltrim", 4, ltrim).flags(SLOW_WRITE).allowed_on_full_disk().deterministic()
        .access(KeyAccess::WRITE).notify(Notify::Never)
        .about(GROUP, "1.0.0", "Keeps a range of elements only."),
    reader("lpos", -3, lpos).flags(SLOW_READ).deterministic()
        .about(GROUP, "6.0.6", "Returns the indexes of an element."),
    writer("lrem", 4, lrem).flags(SLOW_WRITE).allowed_on_full_disk().deterministic()
        .access(KeyAccess::WRITE).about(GROUP, "1.0.0", "Removes equal elements."),
    writer("rpoplpush", 3, rpoplpush).keys(1, 2, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(rpoplpush_events))
        .about(GROUP, "1.2.0", "Moves the last element of a list to the front of another."),
    writer("lmove", 5, lmove).keys(1, 2, 1).flags(SLOW_WRITE).deterministic()
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(lmove_events))
        .about(GROUP, "6.2.0", "Moves an element from one list to another."),
    writer("lmpop", -4, |exec, args| lmpop(exec, args, 1)).keys(0, 0, 0).counted(1)
        .flags(&["write", "movablekeys"]).allowed_on_full_disk().deterministic()
        .notify(Notify::OnChangeWith(lmpop_events))
        .about(GROUP, "7.0.0", "Pops elements of the first non-empty list."),
    writer("blpop", -3, |exec, args| pop_first(exec, args, ListEnd::Left)).keys(1, -2, 1)
        .flags(BLOCKING).allowed_on_full_disk()
        .notify(Notify::OnChangeWith(|events| events.emit_popped("lpop")))
        .about(GROUP, "2.0.0", "Pops the first element of a list or blocks until there is one."),
    writer("brpop", -3, |exec, args| pop_first(exec, args, ListEnd::Right)).keys(1, -2, 1)
        .flags(BLOCKING).allowed_on_full_disk()
        .notify(Notify::OnChangeWith(|events| events.emit_popped("rpop")))
        .about(GROUP, "2.0.0", "Pops the last element of a list or blocks until there is one."),
    writer("brpoplpush", 4, rpoplpush).keys(1, 2, 1).flags(BLOCKING)
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(rpoplpush_events))
        .about(GROUP, "2.2.0", "Like RPOPLPUSH, but blocks if the source is empty."),
    writer("blmove", 6, lmove).keys(1, 2, 1).flags(BLOCKING)
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(lmove_events))
        .about(GROUP, "6.2.0", "Moves an element from one list to another or blocks until there is one."),
    writer("blmpop", -5, |exec, args| lmpop(exec, args, 2)).keys(0, 0, 0).counted(2)
        .flags(&["write", "blocking", "movablekeys"]).allowed_on_full_disk()
        .notify(Notify::OnChangeWith(lmpop_events))
        .about(GROUP, "7.0.0", "Pops elements of the first non-empty list or blocks until there is one."),
];

fn push(exec: &mut Execution, args: &[Bytes], end: ListEnd, only_existing: bool) -> CommandResult {
    let [_, key, elements @ ..] = args else { return Err(arity_error(args).into()) };
    if exec.read::<List>(key)?.is_none() && only_existing {
        return Ok(Frame::Int(0));
    }
    let length =
        exec.try_write(key, |list: &mut List| list.push(end, elements).map(|()| list.len()))?;
    Ok(Frame::length(length))
}

fn take(exec: &mut Execution, key: &[u8], end: ListEnd, count: usize) -> Result<Vec<Frame>, Stop> {
    exec.try_write(key, |list: &mut List| list.pop(end, count, |element| Frame::bulk(&element)))
}

fn pop(exec: &mut Execution, args: &[Bytes], end: ListEnd) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let count = match options {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(arity_error(args).into()),
    };
    if exec.read::<List>(key)?.is_none() {
        return Ok(if count.is_some() { Frame::NilArray } else { Frame::Nil });
    }
    match count {
        Some(0) => Ok(Frame::Array(Vec::new())),
        Some(count) => Ok(Frame::Array(take(exec, key, end, count)?)),
        None => Ok(take(exec, key, end, 1)?.pop().unwrap_or(Frame::Nil)),
    }
}

/// Tries `BLPOP` or `BRPOP` once, without blocking.
fn pop_first(exec: &mut Execution, args: &[Bytes], end: ListEnd) -> CommandResult {
    let [_, keys @ .., _timeout] = args else { return Err(arity_error(args).into()) };
    for key in keys {
        if exec.read::<List>(key)?.is_some() {
            let element = take(exec, key, end, 1)?.pop().unwrap_or(Frame::Nil);
            return Ok(Frame::Array(vec![Frame::bulk(key), element]));
        }
    }
    Ok(Frame::NilArray)
}

/// Executes `LMPOP`, or tries `BLMPOP` once. `at` is the index of the `numkeys` argument.
fn lmpop(exec: &mut Execution, args: &[Bytes], at: usize) -> CommandResult {
    let (keys, options) = split_numkeys(args, at)?;
    let [end, options @ ..] = options else { return Err(SYNTAX.into()) };
    let end = side(end)?;
    let count = parse_pop_count(options)?;
    for key in keys {
        if exec.read::<List>(key)?.is_some() {
            let taken = Frame::Array(take(exec, key, end, count)?);
            return Ok(Frame::Array(vec![Frame::bulk(key), taken]));
        }
    }
    Ok(Frame::NilArray)
}

fn side(input: &Bytes) -> Result<ListEnd, Stop> {
    if args::is(input, "LEFT") {
        Ok(ListEnd::Left)
    } else if args::is(input, "RIGHT") {
        Ok(ListEnd::Right)
    } else {
        Err(SYNTAX.into())
    }
}

fn rpoplpush(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, from, to, ..] = args else { return Err(arity_error(args).into()) };
    move_element(exec, (from, ListEnd::Right), (to, ListEnd::Left))
}

fn lmove(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, from, to, out, into, ..] = args else { return Err(arity_error(args).into()) };
    let (out, into) = (side(out)?, side(into)?);
    move_element(exec, (from, out), (to, into))
}

fn move_element(
    exec: &mut Execution,
    from: (&Bytes, ListEnd),
    to: (&Bytes, ListEnd),
) -> CommandResult {
    // Check the source first, so that the destination is not fetched if there is nothing to move.
    if exec.read::<List>(from.0)?.is_none() {
        return Ok(Frame::Nil);
    }
    exec.read::<List>(to.0)?;
    let is_rotation = from.0 == to.0;
    let moved = exec.try_write(from.0, |list: &mut List| {
        let moved = list.pop(from.1, 1, |element| element)?;
        // A list that is empty between two writes would lose its expiry.
        if is_rotation {
            list.push(to.1, &moved)?;
        }
        Ok(moved)
    })?;
    if !is_rotation {
        exec.try_write(to.0, |list: &mut List| list.push(to.1, &moved))?;
    }
    Ok(Frame::bulk_or_nil(moved.first()))
}

fn llen(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    Ok(Frame::length(exec.read_or_empty::<List>(key)?.len()))
}

fn lindex(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, at] = args else { return Err(arity_error(args).into()) };
    let Some(list) = exec.read::<List>(key)? else { return Ok(Frame::Nil) };
    let Some(at) = resolve_index(args::need_integer(at)?, list.len()) else {
        return Ok(Frame::Nil);
    };
    Ok(Frame::bulk_or_nil(list.get(at)?.as_ref()))
}

fn lset(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, at, element] = args else { return Err(arity_error(args).into()) };
    let length = exec.read::<List>(key)?.ok_or("ERR no such key")?.len();
    let at = resolve_index(args::need_integer(at)?, length).ok_or("ERR index out of range")?;
    exec.try_write(key, |list: &mut List| list.set(at, element))?;
    Ok(Frame::Ok)
}

fn linsert(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, side, pivot, element] = args else { return Err(arity_error(args).into()) };
    let after = if args::is(side, "AFTER") {
        1
    } else if args::is(side, "BEFORE") {
        0
    } else {
        return Err(SYNTAX.into());
    };
    let Some(list) = exec.read::<List>(key)? else { return Ok(Frame::Int(0)) };
    let Some(at) = list.find(pivot, ListEnd::Left, usize::MAX, 1)?.pop() else {
        return Ok(Frame::Int(-1));
    };
    drop(list);
    let length = exec
        .try_write(key, |list: &mut List| list.insert(at + after, element).map(|()| list.len()))?;
    Ok(Frame::length(length))
}

fn lrange(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, start, end] = args else { return Err(arity_error(args).into()) };
    let (start, end) = (args::need_integer(start)?, args::need_integer(end)?);
    let list = exec.read_or_empty::<List>(key)?;
    let range = index_range(start, end, list.len());
    Ok(Frame::Array(list.map_range(range, |element| Frame::bulk(element))?))
}

fn ltrim(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, start, end] = args else { return Err(arity_error(args).into()) };
    let (start, end) = (args::need_integer(start)?, args::need_integer(end)?);
    if let Some(list) = exec.read::<List>(key)? {
        let range = index_range(start, end, list.len());
        drop(list);
        exec.try_write(key, |list: &mut List| list.keep(&range))?;
        exec.emit(b'l', "ltrim", key);
    }
    Ok(Frame::Ok)
}

fn lpos(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, element, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (mut rank, mut count, mut max) = (1, None, 0);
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
            max = given.ok_or("ERR MAXLEN can't be negative")?;
        } else {
            return Err(SYNTAX.into());
        }
    }
    if !odd.is_empty() {
        return Err(SYNTAX.into());
    }
    let list = exec.read_or_empty::<List>(key)?;
    let wanted = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let scan_limit = if max == 0 { list.len() } else { max };
    let skipped = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
    let end = if rank > 0 { ListEnd::Left } else { ListEnd::Right };
    let found = list.find(element, end, scan_limit, skipped.saturating_add(wanted))?;
    let mut found = found.into_iter().skip(skipped).map(Frame::length);
    Ok(match count {
        None => found.next().unwrap_or(Frame::Nil),
        Some(_) => Frame::Array(found.collect()),
    })
}

fn lrem(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, count, element] = args else { return Err(arity_error(args).into()) };
    let count = args::need_integer(count)?;
    if exec.read::<List>(key)?.is_none() {
        return Ok(Frame::Int(0));
    }
    let max = match usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) {
        0 => usize::MAX,
        max => max,
    };
    let end = if count < 0 { ListEnd::Right } else { ListEnd::Left };
    Ok(Frame::length(exec.try_write(key, |list: &mut List| list.remove(end, max, element))?))
}

fn rpoplpush_events(events: &mut EventBuilder<'_>) {
    events.emit("lpush", 2);
    events.emit("rpop", 1);
}

fn lmove_events(events: &mut EventBuilder<'_>) {
    if let [_, _, _, from, to, ..] = events.args {
        events.emit(if args::is(to, "LEFT") { "lpush" } else { "rpush" }, 2);
        events.emit(if args::is(from, "LEFT") { "lpop" } else { "rpop" }, 1);
    }
}

fn lmpop_events(events: &mut EventBuilder<'_>) {
    events.emit_popped(if events.chose("LEFT", "RIGHT") { "lpop" } else { "rpop" });
}
