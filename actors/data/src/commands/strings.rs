//! String commands. Most functions here only parse arguments into a [`Command`], which
//! `operation/strings.rs` applies.

use super::comparisons::{self, Comparison};
use super::execution::Stop;
use super::{
    arity_error,
    expiry::{self, ExpiryUnit},
    lcs::lcs,
};
use crate::operation::TypedCommand;
use crate::types::{StoredString, tree::try_map};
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

/// The internal command for the comparisons of `SET` that [`Condition`] lacks.
const SET_IF: &str = "set|if";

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
        .allowed_on_full_disk().about("string", "6.2.0", "Returns the value of a key and sets its expiry."),
    CommandSpec::write("delifeq", 3, native(delifeq)).notify(Notify::Never)
        .about("string", "9.0.0", "Deletes a key whose value is the one given."),
    writer("delex", -2, comparisons::delex).allowed_on_full_disk().notify(Notify::Never)
        .access_with(|args, access| access.keys.iter_mut().for_each(|it| it.1.reads = args.len() > 2))
        .about("string", "8.4.0", "Deletes a key if a comparison of its value or digest holds."),
    reader("digest", 2, comparisons::digest)
        .about("string", "8.4.0", "Returns the XXH3 hash of the value of a key."),
    writer(SET_IF, -5, set_if).about("string", "8.4.0", "Sets a key if a comparison holds."),
    writer("msetex", -4, msetex).keys(0, 0, 2).counted(1).flags(super::MOVABLE_WRITE)
        .access(KeyAccess::WRITE).notify(Notify::OnChangeWith(msetex_events))
        .about("string", "8.4.0", "Sets the values of several keys, and their expiry."),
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
    Compared(Comparison<'a>),
}

impl SetWhen<'_> {
    fn is_same_option(self, other: Self) -> bool {
        match (self, other) {
            (SetWhen::Compared(a), SetWhen::Compared(b)) => {
                a.is_negated == b.is_negated && a.is_digest == b.is_digest
            }
            _ => self == other,
        }
    }
}

impl SetOptions<'_> {
    fn expiry(&self, command: &str, context: Context) -> Result<Expiry, Failure> {
        match self.expiry {
            Some((unit, number)) => expiry::parse_expiry(command, unit, number, context.wall),
            None => Ok(if self.keep { Expiry::Keep } else { Expiry::Clear }),
        }
    }

    fn parse(options: &[Bytes]) -> Result<SetOptions<'_>, Failure> {
        let mut parsed = SetOptions::default();
        let mut rest = options;
        while let [option, after @ ..] = rest {
            rest = after;
            let when = if args::is(option, "NX") {
                Some(SetWhen::Absent)
            } else if args::is(option, "XX") {
                Some(SetWhen::Present)
            } else if let [operand, after @ ..] = after
                && let Some(comparison) = Comparison::parse(option, operand)
            {
                rest = after;
                Some(SetWhen::Compared(comparison))
            } else {
                None
            };
            if let Some(when) = when {
                if parsed.when.replace(when).is_some_and(|before| !before.is_same_option(when)) {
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
    let options = SetOptions::parse(options)?;
    let expiry = options.expiry("set", context)?;
    let condition = match options.when {
        None => Condition::Always,
        Some(SetWhen::Absent) => Condition::IfAbsent,
        Some(SetWhen::Present) => Condition::IfPresent,
        Some(SetWhen::Compared(Comparison { operand, is_negated: false, is_digest: false })) => {
            Condition::IfEquals(context.value(operand)?)
        }
        Some(SetWhen::Compared(_)) => {
            let args = [&[SET_IF.into()], args.get(1..).unwrap_or_default()].concat();
            return Ok(Command::Call(TypedCommand::new(&args, 0)));
        }
    };
    Ok(Command::Set { value: context.value(value)?, condition, expiry, get: options.get })
}

fn set_if(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, value, options @ ..] = args else { return Err(arity_error(args).into()) };
    let options = SetOptions::parse(options)?;
    let Some(SetWhen::Compared(comparison)) = options.when else { return Err(args::SYNTAX.into()) };
    let set = plain_set(value, exec.context(), options.expiry("set", exec.context())?, false)?;
    let old = exec.text(key)?;
    let reply = if comparison.holds(old.as_deref())? { exec.apply(key, &set)? } else { Frame::Nil };
    Ok(if options.get { old.map_or(Frame::Nil, Frame::Bulk) } else { reply })
}

/// Splits the arguments of `MSETEX` into its keys with their values, and its options.
fn split_msetex(args: &[Bytes]) -> Result<(&[[Bytes; 2]], SetOptions<'_>), Failure> {
    let [_, count, rest @ ..] = args else { return Err(arity_error(args)) };
    let count = args::integer(count).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.and_then(|it| usize::try_from(it).ok()).ok_or("ERR invalid numkeys value")?;
    let (pairs, options) =
        rest.split_at_checked(2 * count).ok_or("ERR wrong number of key-value pairs")?;
    match SetOptions::parse(options)? {
        SetOptions { get: true, .. } | SetOptions { when: Some(SetWhen::Compared(_)), .. } => {
            Err(args::SYNTAX)
        }
        options => Ok((pairs.as_chunks().0, options)),
    }
}

fn msetex(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let (pairs, options) = split_msetex(args)?;
    let expiry = options.expiry("msetex", exec.context())?;
    let mut sets = Vec::with_capacity(pairs.len());
    for [key, value] in pairs {
        let refusing = if exec.exists(key)? { SetWhen::Absent } else { SetWhen::Present };
        if options.when == Some(refusing) {
            return Ok(Frame::Int(0));
        }
        sets.push((key, plain_set(value, exec.context(), expiry, false)?));
    }
    for (key, set) in sets {
        // The key holds an entity, and earlier keys may have changed.
        if let Err(Stop::Error(text)) = exec.apply(key, &set) {
            return Err(exec.abort(text));
        }
    }
    Ok(Frame::Int(1))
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
        options if options.iter().all(|option| args::is(option, "PERSIST")) => Expiry::Clear,
        [earlier @ .., option, number] => {
            let unit = ExpiryUnit::option(option).ok_or(args::SYNTAX)?;
            let is_same_option =
                |pair: &[Bytes]| matches!(pair, [word, _] if word.eq_ignore_ascii_case(option));
            if !earlier.chunks(2).all(is_same_option) {
                return Err(args::SYNTAX);
            }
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
    let mut strings = Vec::with_capacity(args.len());
    for key in args.iter().skip(1) {
        // As in Redis, a key of another type reads as nil.
        strings.push(exec.get(key)?.map_or(Ok(None), |live| StoredString::of(&live.content))?);
    }
    let mut lengths = strings.iter().map(|it| it.as_ref().map_or(0, StoredString::length));
    let largest = lengths.clone().max().unwrap_or(0);
    let mut budget =
        super::cost::ReplyBudget::new(largest.max(2 * exec.context().chunked_bytes_max));
    lengths.try_for_each(|length| budget.take(length))?;
    let read =
        |it: Option<StoredString>| it.map_or(Ok(Frame::Nil), |it| it.read_all().map(Frame::Bulk));
    Ok(Frame::Array(try_map(strings, read)?))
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

fn set_options(args: &[Bytes]) -> SetOptions<'_> {
    SetOptions::parse(args.get(3..).unwrap_or_default()).unwrap_or_default()
}

fn set_access(args: &[Bytes], access: &mut CommandAccess) {
    let options = set_options(args);
    let reads = options.get || matches!(options.when, Some(SetWhen::Compared(_)));
    access.keys.iter_mut().for_each(|(_, needs)| needs.reads = reads);
}

fn set_events(events: &mut EventBuilder<'_>) {
    if events.any_key_exists() {
        events.emit("set", 1);
        if set_options(events.args).expiry.is_some() {
            events.emit_generic("expire");
        }
    }
}

fn msetex_events(events: &mut EventBuilder<'_>) {
    let Ok((pairs, options)) = split_msetex(events.args) else { return };
    for index in (2..).step_by(2).take(pairs.len()) {
        if options.expiry.is_some() {
            events.class = b'g';
            events.emit("expire", index);
        }
        events.class = b'$';
        events.emit("set", index);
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
