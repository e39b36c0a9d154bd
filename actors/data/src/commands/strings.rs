//! String commands. Most functions here only parse arguments into a [`Command`], which
//! `operation/strings.rs` applies.

use super::{
    arity_error,
    expiry::{self, ExpiryUnit},
    lcs::lcs,
};
use crate::{
    acl::{CommandAccess, KeyAccess},
    commands::{
        execution::{CommandResult, Execution},
        notifications::{EventBuilder, Notify},
        spec::{CommandHandler, CommandSpec, ReplyShape, reader, writer},
    },
    common::args::{self, Failure},
    frame::Frame,
    operation::{Command, Condition, Context, Expiry},
    types::{KeyData, LiveKey},
};
use bytes::Bytes;

type Parsed = Result<Command, Failure>;

/// Creates a handler that parses its arguments into a dedicated [`Command`] variant.
pub(super) const fn native(parse: fn(&[Bytes], Context) -> Parsed) -> CommandHandler {
    CommandHandler::Native(parse, ReplyShape::Plain)
}

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    CommandSpec::read("get", 2, native(get))
        .about("string", "1.0.0", "Returns the value of a key."),
    CommandSpec::write("set", -3, native(set)).access_with(set_access)
        .notify(Notify::Custom(set_events)).about("string", "1.0.0", "Sets the value of a key."),
    CommandSpec::write("setnx", 3, CommandHandler::Native(setnx, ReplyShape::Flag))
        .access(KeyAccess::WRITE).notify(Notify::OnChange("set"))
        .about("string", "1.0.0", "Sets the value of a key that does not exist."),
    CommandSpec::write("setex", 4, native(|args, context| setex(args, context, ExpiryUnit::Seconds)))
        .access(KeyAccess::WRITE).notify(Notify::Custom(setex_events))
        .about("string", "2.0.0", "Sets the value of a key and its expiry in seconds."),
    CommandSpec::write("psetex", 4, native(|args, context| setex(args, context, ExpiryUnit::Millis)))
        .access(KeyAccess::WRITE).notify(Notify::Custom(setex_events))
        .about("string", "2.6.0", "Sets the value of a key and its expiry in milliseconds."),
    CommandSpec::write("getset", 3, native(getset)).notify(Notify::Always("set"))
        .about("string", "1.0.0", "Sets the value of a key and returns the previous one."),
    CommandSpec::write("getdel", 2, native(getdel)).allowed_on_full_disk().notify(Notify::Never)
        .about("string", "6.2.0", "Deletes a key and returns its value."),
    CommandSpec::write("getex", -2, native(getex)).notify(Notify::OnChangeWith(getex_events))
        .about("string", "6.2.0", "Returns the value of a key and sets its expiry."),
    CommandSpec::write("delifeq", 3, native(delifeq)).notify(Notify::Never)
        .about("string", "9.0.0", "Deletes a key whose value is the one given."),
    reader("mget", -2, mget).keys(1, -1, 1)
        .about("string", "1.0.0", "Returns the values of several keys."),
    writer("mset", -3, mset).keys(1, -1, 2).access(KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(mset_events))
        .about("string", "1.0.1", "Sets the values of several keys."),
    writer("msetnx", -3, msetnx).keys(1, -1, 2).access(KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(mset_events))
        .about("string", "1.0.1", "Sets the values of several keys if none of them exists."),
    reader("lcs", -3, lcs).keys(1, 2, 1).flags(&["readonly"])
        .about("string", "7.0.0", "Finds the longest common subsequence of two values."),
    CommandSpec::write("incr", 2, native(|args, context| increment_by(args, context, 1)))
        .notify(Notify::Always("incrby"))
        .about("string", "1.0.0", "Adds one to the integer value of a key."),
    CommandSpec::write("decr", 2, native(|args, context| increment_by(args, context, -1)))
        .notify(Notify::Always("incrby"))
        .about("string", "1.0.0", "Subtracts one from the integer value of a key."),
    CommandSpec::write("incrby", 3, native(incrby)).notify(Notify::Always("incrby"))
        .about("string", "1.0.0", "Adds to the integer value of a key."),
    CommandSpec::write("decrby", 3, native(decrby)).notify(Notify::Always("incrby"))
        .about("string", "1.0.0", "Subtracts from the integer value of a key."),
    CommandSpec::write("incrbyfloat", 3, native(incrbyfloat)).notify(Notify::IfKeyExists)
        .about("string", "2.6.0", "Adds to the floating point value of a key."),
    CommandSpec::write("append", 3, native(append)).access(KeyAccess::WRITE)
        .notify(Notify::IfKeyExists).about("string", "2.0.0", "Appends to the value of a key."),
    CommandSpec::read("strlen", 2, native(strlen)).access(KeyAccess::METADATA)
        .about("string", "2.2.0", "Returns the length of the value of a key."),
    CommandSpec::read("getrange", 4, native(getrange))
        .about("string", "2.4.0", "Returns a part of the value of a key."),
    CommandSpec::read("substr", 4, native(getrange))
        .about("string", "1.0.0", "Returns a part of the value of a key."),
    CommandSpec::write("setrange", 4, native(setrange)).access(KeyAccess::WRITE)
        .notify(Notify::IfKeyExists)
        .about("string", "2.2.0", "Overwrites a part of the value of a key."),
];

fn get(_: &[Bytes], _: Context) -> Parsed {
    Ok(Command::Get)
}

/// The options of `SET`. As in Redis, they may repeat, but a conflict is a syntax error.
#[derive(Default)]
struct SetOptions<'a> {
    when: Option<SetWhen<'a>>,
    keep: bool,
    expiry: Option<(ExpiryUnit, &'a Bytes)>,
    get: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SetWhen<'a> {
    Absent,
    Present,
    Equals(&'a Bytes),
}

impl SetOptions<'_> {
    fn parse(options: &[Bytes]) -> Result<SetOptions<'_>, Failure> {
        let mut parsed = SetOptions::default();
        let mut rest = options;
        while let [option, after @ ..] = rest {
            rest = after;
            let when = if args::is(option, "NX") {
                Some(SetWhen::Absent)
            } else if args::is(option, "XX") {
                Some(SetWhen::Present)
            } else if args::is(option, "IFEQ")
                && let [value, after @ ..] = after
            {
                rest = after;
                Some(SetWhen::Equals(value))
            } else {
                None
            };
            if let Some(when) = when {
                if parsed.when.replace(when).is_some_and(|before| before != when) {
                    return Err(args::SYNTAX);
                }
            } else if args::is(option, "GET") {
                parsed.get = true;
            } else if args::is(option, "KEEPTTL") && parsed.expiry.is_none() {
                parsed.keep = true;
            } else if let Some(unit) = ExpiryUnit::option(option)
                && let [number, after @ ..] = after
                && !parsed.keep
                && parsed.expiry.is_none_or(|(before, _)| before == unit)
            {
                rest = after;
                parsed.expiry = Some((unit, number));
            } else {
                return Err(args::SYNTAX);
            }
        }
        Ok(parsed)
    }
}

fn set(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, value, options @ ..] = args else { return Err(arity_error(args)) };
    let SetOptions { when, keep, expiry, get } = SetOptions::parse(options)?;
    let condition = match when {
        None => Condition::Always,
        Some(SetWhen::Absent) => Condition::IfAbsent,
        Some(SetWhen::Present) => Condition::IfPresent,
        Some(SetWhen::Equals(old)) => Condition::IfEquals(context.value(old)?),
    };
    let expiry = match expiry {
        Some((unit, number)) => expiry::parse_expiry("set", unit, number, context.wall)?,
        None if keep => Expiry::Keep,
        None => Expiry::Clear,
    };
    Ok(Command::Set { value: context.value(value)?, condition, expiry, get })
}

fn setnx(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, value] = args else { return Err(arity_error(args)) };
    let (value, condition) = (context.value(value)?, Condition::IfAbsent);
    Ok(Command::Set { value, condition, expiry: Expiry::Clear, get: false })
}

fn setex(args: &[Bytes], context: Context, unit: ExpiryUnit) -> Parsed {
    let [_, _, input, value] = args else { return Err(arity_error(args)) };
    let name = if unit == ExpiryUnit::Seconds { "setex" } else { "psetex" };
    plain_set(value, context, expiry::parse_expiry(name, unit, input, context.wall)?, false)
}

fn getset(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, value] = args else { return Err(arity_error(args)) };
    plain_set(value, context, Expiry::Clear, true)
}

fn plain_set(value: &Bytes, context: Context, expiry: Expiry, get: bool) -> Parsed {
    Ok(Command::Set { value: context.value(value)?, condition: Condition::Always, expiry, get })
}

fn getdel(_: &[Bytes], _: Context) -> Parsed {
    Ok(Command::GetDel)
}

fn getex(args: &[Bytes], context: Context) -> Parsed {
    let expiry = match args.get(2..).unwrap_or_default() {
        [] => Expiry::Keep,
        [persist] if args::is(persist, "PERSIST") => Expiry::Clear,
        [option, number] => {
            let unit = ExpiryUnit::option(option).ok_or(args::SYNTAX)?;
            expiry::parse_expiry("getex", unit, number, context.wall)?
        }
        _ => return Err(args::SYNTAX),
    };
    Ok(Command::GetEx(expiry))
}

fn delifeq(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, value] = args else { return Err(arity_error(args)) };
    Ok(Command::DelIfEq(context.value(value)?))
}

fn mget(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let mut values = Vec::with_capacity(args.len());
    for key in args.iter().skip(1) {
        values.push(match exec.get(key)? {
            Some(LiveKey { content: KeyData::Text(value), .. }) => Frame::Bulk(value.clone()),
            // As in Redis, a key of another type reads as nil.
            Some(_) | None => Frame::Nil,
        });
    }
    // The frames share the values, which are copied only when the reply is encoded.
    let mut budget =
        super::cost::ReplyBudget::new(values.iter().map(Frame::size).max().unwrap_or(0));
    values.iter().try_for_each(|value| budget.take(value.size()))?;
    Ok(Frame::Array(values))
}

fn mset(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    put_all(exec, args, false)
}

fn msetnx(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    put_all(exec, args, true)
}

fn put_all(exec: &mut Execution, args: &[Bytes], only_new: bool) -> CommandResult {
    let (pairs, odd) = args.get(1..).unwrap_or_default().as_chunks::<2>();
    if !odd.is_empty() {
        return Err(arity_error(args).into());
    }
    let mut taken = false;
    for [key, _] in pairs {
        taken |= exec.exists(key)?;
    }
    if only_new && taken {
        return Ok(Frame::Int(0));
    }
    let context = exec.context();
    let values: Result<Vec<_>, _> = pairs.iter().map(|[_, value]| context.value(value)).collect();
    for ([key, _], value) in pairs.iter().zip(values?) {
        exec.put(key, Some(LiveKey { content: KeyData::Text(value), expires_at: None }))?;
    }
    Ok(if only_new { Frame::Int(1) } else { Frame::Ok })
}

fn increment_by(_: &[Bytes], _: Context, by: i64) -> Parsed {
    Ok(Command::IncrBy(by))
}

fn incrby(args: &[Bytes], _: Context) -> Parsed {
    let [_, _, by] = args else { return Err(arity_error(args)) };
    Ok(Command::IncrBy(args::need_integer(by)?))
}

fn decrby(args: &[Bytes], _: Context) -> Parsed {
    let [_, _, by] = args else { return Err(arity_error(args)) };
    let by = args::need_integer(by)?.checked_neg();
    Ok(Command::IncrBy(by.ok_or("ERR decrement would overflow")?))
}

fn incrbyfloat(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, by] = args else { return Err(arity_error(args)) };
    Ok(Command::IncrByFloat(context.value(by)?))
}

fn append(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, value] = args else { return Err(arity_error(args)) };
    Ok(Command::Append(context.value(value)?))
}

fn strlen(_: &[Bytes], _: Context) -> Parsed {
    Ok(Command::StrLen)
}

fn getrange(args: &[Bytes], _: Context) -> Parsed {
    let [_, _, start, end] = args else { return Err(arity_error(args)) };
    Ok(Command::GetRange { start: args::need_integer(start)?, end: args::need_integer(end)? })
}

fn setrange(args: &[Bytes], context: Context) -> Parsed {
    let [_, _, offset, value] = args else { return Err(arity_error(args)) };
    let offset = u64::try_from(args::need_integer(offset)?);
    let offset = offset.map_err(|_| "ERR offset is out of range")?;
    Ok(Command::SetRange { offset, value: context.value(value)? })
}

const EXPIRY_OPTIONS: [&str; 4] = ["EX", "PX", "EXAT", "PXAT"];

/// Whether `option` is among the arguments that follow the value of `SET`.
fn set_has(args: &[Bytes], option: &str) -> bool {
    args.iter().skip(3).any(|arg| args::is(arg, option))
}

fn set_access(args: &[Bytes], access: &mut CommandAccess) {
    let reads = set_has(args, "GET") || set_has(args, "IFEQ");
    access.keys.iter_mut().for_each(|(_, needs)| needs.reads = reads);
}

fn set_events(events: &mut EventBuilder<'_>) {
    let (args, reply) = (events.args, events.reply);
    let existed = events.keys.first().is_some_and(|key| key.before);
    // With `GET`, the reply is the old value even if nothing was set, so evaluate the condition
    // again.
    let was_set = match args.iter().skip(3).skip_while(|arg| !args::is(arg, "IFEQ")).nth(1) {
        _ if !set_has(args, "GET") => *reply == Frame::Ok,
        Some(expected) => matches!(reply, Frame::Bulk(old) if old[..] == expected[..]),
        None => !set_has(args, if existed { "NX" } else { "XX" }),
    };
    if was_set {
        events.emit("set", 1);
        if EXPIRY_OPTIONS.iter().any(|option| set_has(args, option)) {
            events.emit_generic("expire");
        }
    }
}

fn setex_events(events: &mut EventBuilder<'_>) {
    events.emit("set", 1);
    events.emit_generic("expire");
}

fn mset_events(events: &mut EventBuilder<'_>) {
    (1..events.args.len()).step_by(2).for_each(|index| events.emit("set", index));
}

fn getex_events(events: &mut EventBuilder<'_>) {
    if events.any_key_exists() && EXPIRY_OPTIONS.iter().any(|option| events.has(option)) {
        events.emit_generic("expire");
    } else if events.has("PERSIST") {
        events.emit_generic("persist");
    }
}
