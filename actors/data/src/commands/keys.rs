//! Generic key commands: `DEL`, `RENAME`, `COPY`, `OBJECT`, `DUMP`, `RESTORE` and others.

use super::{SLOW_READ, SLOW_WRITE, help, no_subcommand, sort, strings::alone, wrong};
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
    operation::Command,
    rdb,
    types::{Hash, KeyContent, List, LiveKey, Set, SortedSet},
    value::{CollectionType, database::Database},
};
use bytes::Bytes;

const GROUP: &str = "generic";
const SAME: &str = "ERR source and destination objects are the same";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<How>] = &[
    writer("del", -2, |run, args| each(run, args, &Command::Del)).keys(1, -1, 1).never_grows()
        .access(KeyUse::WRITES).notify(Notify::Never).about(GROUP, "1.0.0", "Deletes keys."),
    writer("unlink", -2, |run, args| each(run, args, &Command::Del)).keys(1, -1, 1).never_grows()
        .access(KeyUse::WRITES).notify(Notify::Never)
        .about(GROUP, "4.0.0", "Deletes keys; the same as DEL."),
    reader("exists", -2, |run, args| each(run, args, &Command::Exists)).keys(1, -1, 1)
        .access(KeyUse::ASKS).about(GROUP, "1.0.0", "Counts the keys that exist."),
    reader("touch", -2, |run, args| each(run, args, &Command::Exists)).keys(1, -1, 1)
        .access(KeyUse::ASKS)
        .about(GROUP, "3.2.1", "Counts the keys that exist; the same as EXISTS."),
    CommandSpec::read("type", 2, alone(|_, _| Ok(Command::Type))).access(KeyUse::ASKS)
        .about(GROUP, "1.0.0", "Returns the type of a key."),
    writer("rename", 3, |run, args| rename(run, args, false)).keys(1, 2, 1).flags(SLOW_WRITE)
        .accesses(KeyUse::CHANGES, KeyUse::WRITES).notify(Notify::OnChangeWith(rename_events))
        .about(GROUP, "1.0.0", "Gives a key another name."),
    writer("renamenx", 3, |run, args| rename(run, args, true)).keys(1, 2, 1)
        .accesses(KeyUse::CHANGES, KeyUse::WRITES).notify(Notify::OnChangeWith(rename_events))
        .about(GROUP, "1.0.0", "Gives a key another name that is free."),
    writer("copy", -3, copy).keys(1, 2, 1).flags(SLOW_WRITE)
        .accesses(KeyUse::READS, KeyUse::WRITES).notify(Notify::OnChangeWith(copy_events))
        .about(GROUP, "6.2.0", "Copies a key."),
    writer("move", 3, move_key).notify(Notify::OnChangeWith(move_events))
        .about(GROUP, "1.0.0", "Moves a key to another database where the name is free."),
    reader("object", -2, object).keys(2, 2, 1).flags(SLOW_READ).access(KeyUse::ASKS)
        .about(GROUP, "2.2.3", "Describes how a key is kept: ENCODING, FREQ, IDLETIME, REFCOUNT."),
    reader("memory", -2, memory).keys(2, 2, 1).flags(SLOW_READ).access(KeyUse::ASKS)
        .about("server", "4.0.0", "USAGE returns the bytes of a key and its content, as they are stored."),
    reader("dump", 2, dumped).flags(SLOW_READ)
        .about(GROUP, "2.6.0", "Returns a key's content in Redis's own format."),
    writer("restore", -4, restore).flags(SLOW_WRITE).access(KeyUse::WRITES)
        .about(GROUP, "2.6.0", "Makes a key of what DUMP returned."),
    writer("sort", -2, sort::sort).flags(&["write", "movablekeys"]).access(KeyUse::READS)
        .access_with(sort::access).notify(Notify::OnChangeWith(sort::events))
        .about(GROUP, "1.0.0", "Sorts the elements of a key, and may store them."),
    reader("sort_ro", -2, sort::sort).flags(&["readonly", "movablekeys"]).deterministic()
        .access_with(sort::access).about(GROUP, "7.0.0", "Sorts the elements of a key."),
];

fn each(run: &mut Execution, args: &[Bytes], command: &Command) -> Done {
    let mut sum = 0;
    for key in args.iter().skip(1) {
        run.get(key)?;
    }
    for key in args.iter().skip(1) {
        if let Frame::Int(one) = run.apply(key, command)? {
            sum += one;
        }
    }
    Ok(Frame::Int(sum))
}

fn rename(run: &mut Execution, args: &[Bytes], only_free: bool) -> Done {
    let [_, from, to] = args else { return Err(wrong(args).into()) };
    let live = run.get(from)?.cloned().ok_or("ERR no such key")?;
    let taken = run.exists(to)?;
    if only_free && taken {
        return Ok(Frame::Int(0));
    }
    if from != to {
        run.put(from, None)?;
        run.put(to, Some(live))?;
    }
    Ok(if only_free { Frame::Int(1) } else { Frame::Ok })
}

fn copy(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, from, to, options @ ..] = args else { return Err(wrong(args).into()) };
    let (mut replace, mut target, mut rest) = (false, None, options);
    while let [option, after @ ..] = rest {
        rest = after;
        if args::is(option, "REPLACE") {
            replace = true;
        } else if args::is(option, "DB")
            && let [index, after @ ..] = after
        {
            target = Some(Database::parse(index)?);
            rest = after;
        } else {
            return Err(SYNTAX.into());
        }
    }
    let elsewhere = match target {
        Some(target) if run.database()? != target => Some(target),
        _ => None,
    };
    if from == to && elsewhere.is_none() {
        return Err(SAME.into());
    }
    let Some(live) = run.get(from)?.cloned() else { return Ok(Frame::Int(0)) };
    let put = |run: &mut Execution| {
        let free = replace || !run.exists(to)?;
        if free {
            run.put(to, Some(live))?;
        }
        Ok(free)
    };
    let copied = match elsewhere {
        Some(target) => run.within(target, put)?,
        None => put(run)?,
    };
    Ok(Frame::flag(copied))
}

fn move_key(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, target] = args else { return Err(wrong(args).into()) };
    let target = Database::parse(target)?;
    if run.database()? == target {
        return Err(SAME.into());
    }
    let Some(live) = run.get(key)?.cloned() else { return Ok(Frame::Int(0)) };
    if run.within(target, |run| run.exists(key))? {
        return Ok(Frame::Int(0));
    }
    run.put(key, None)?;
    run.within(target, |run| run.put(key, Some(live)))?;
    Ok(Frame::Int(1))
}

/// The encoding that Redis would use for this value.
fn encoding(live: &mut LiveKey) -> Option<&'static str> {
    /// Redis's listpack limits: the number of elements, and bytes per element.
    const SMALL: (usize, usize) = (128, 64);
    /// Redis's size limit of an intset.
    const INTEGERS_MAX: usize = 512;
    /// Redis's length limit of an `embstr`.
    const EMBEDDED_MAX: usize = 44;
    /// Redis's byte limit of a list in a single listpack.
    const PIECE_BYTES: usize = 8 * 1024;
    let fits = |count: usize, mut longest: Box<dyn Iterator<Item = usize> + '_>| {
        count <= SMALL.0 && longest.all(|length| length <= SMALL.1)
    };
    let content = &mut live.content;
    if let KeyContent::Text(value) = content {
        return Some(if number::integer(value).is_some() {
            "int"
        } else if value.len() <= EMBEDDED_MAX {
            "embstr"
        } else {
            "raw"
        });
    }
    if let Some(list) = content.collection::<List>() {
        let bytes: usize = list.iter().map(|element| element.len() + 2).sum();
        return Some(if bytes <= PIECE_BYTES { "listpack" } else { "quicklist" });
    }
    if let Some(set) = content.collection::<Set>() {
        let integers = set.iter().all(|member| number::integer(member).is_some());
        return Some(if integers && set.len() <= INTEGERS_MAX {
            "intset"
        } else if fits(set.len(), Box::new(set.iter().map(Bytes::len))) {
            "listpack"
        } else {
            "hashtable"
        });
    }
    if let Some(set) = content.collection::<SortedSet>() {
        let small = fits(set.len(), Box::new(set.iter().map(|(_, member)| member.len())));
        return Some(if small { "listpack" } else { "skiplist" });
    }
    if let Some(hash) = content.collection::<Hash>() {
        let lengths = hash.iter().map(|(field, value)| field.len().max(value.len()));
        return Some(if fits(hash.len(), Box::new(lengths)) { "listpack" } else { "hashtable" });
    }
    Some(live.content.kind().map_or("raw", CollectionType::name))
}

const OBJECT_HELP: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "FREQ <key>",
    "IDLETIME <key>",
    "REFCOUNT <key>",
];

fn object(run: &mut Execution, args: &[Bytes]) -> Done {
    let known = ["ENCODING", "REFCOUNT", "IDLETIME", "FREQ", "HELP"];
    let (what, key) = match args {
        [_, what] if args::is(what, "HELP") => return Ok(help(OBJECT_HELP)),
        [_, what, key] if !args::is(what, "HELP") => (what, key),
        _ => return Err(no_subcommand(args, &known)),
    };
    let Some(what) = known.into_iter().find(|name| args::is(what, name)) else {
        return Err(no_subcommand(args, &known));
    };
    let Some(live) = run.get(key)? else { return Ok(Frame::Nil) };
    match what {
        "ENCODING" => encoding(live).map(Frame::text).ok_or(Stop::from(SYNTAX)),
        "REFCOUNT" => Ok(Frame::Int(1)),
        // Access times are not tracked.
        "IDLETIME" => Ok(Frame::Int(0)),
        _ => Err("ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.".into()),
    }
}

const MEMORY_HELP: &[&str] = &[
    "MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "USAGE <key> [SAMPLES <count>]",
];

fn memory(run: &mut Execution, args: &[Bytes]) -> Done {
    let key = match args {
        [_, what] if args::is(what, "HELP") => return Ok(help(MEMORY_HELP)),
        [_, what, key] if args::is(what, "USAGE") => key,
        [_, what, key, word, count] if args::is(what, "USAGE") && args::is(word, "SAMPLES") => {
            args::need_integer(count)?;
            key
        }
        _ => return Err(no_subcommand(args, &["USAGE", "HELP"])),
    };
    let Some(live) = run.get(key)? else { return Ok(Frame::Nil) };
    let value = live.content.store(None).value().map_or(0, |value| value.len());
    Ok(Frame::length(key.len() + value))
}

fn dumped(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key] = args else { return Err(wrong(args).into()) };
    match run.get(key)? {
        None => Ok(Frame::Nil),
        Some(live) => Ok(Frame::Bulk(rdb::dump(&mut live.content).into())),
    }
}

fn restore(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, span, bytes, options @ ..] = args else { return Err(wrong(args).into()) };
    let (mut replace, mut absolute, mut rest) = (false, false, options);
    while let [option, after @ ..] = rest {
        rest = after;
        if args::is(option, "REPLACE") {
            replace = true;
        } else if args::is(option, "ABSTTL") {
            absolute = true;
        } else if (args::is(option, "IDLETIME") || args::is(option, "FREQ"))
            && let [given, after @ ..] = after
        {
            // Validated as in Redis and then ignored, because accesses are not tracked.
            let given = args::need_integer(given)?;
            if given < 0 || (args::is(option, "FREQ") && given > 255) {
                let name = args::text(option).to_uppercase();
                return Err(format!("ERR Invalid {name} value, must be >= 0").into());
            }
            rest = after;
        } else {
            return Err(SYNTAX.into());
        }
    }
    if run.exists(key)? && !replace {
        return Err("BUSYKEY Target key name already exists.".into());
    }
    let span = args::need_integer(span)?;
    let span = u64::try_from(span).map_err(|_| "ERR Invalid TTL value, must be >= 0")?;
    let content = rdb::restore_within(bytes, run.value_bytes_max());
    let content = content.map_err(|error| format!("ERR {error}"))?;
    let expires_at = match span {
        0 => None,
        at if absolute => Some(at),
        span => Some(run.wall().saturating_add(span)),
    };
    let passed = expires_at.is_some_and(|at| at <= run.wall());
    run.put(key, (!passed).then_some(LiveKey { content, expires_at }))?;
    Ok(Frame::Ok)
}

fn rename_events(events: &mut EventBuilder<'_>) {
    events.emit("rename_from", 1);
    events.emit("rename_to", 2);
    events.reports_deletions = false;
}

fn move_events(events: &mut EventBuilder<'_>) {
    events.emit("move_from", 1);
    events.database = events.args.get(2).and_then(|number| Database::parse(number).ok());
    events.emit("move_to", 1);
    events.reports_deletions = false;
}

fn copy_events(events: &mut EventBuilder<'_>) {
    let option = events.args.iter().rposition(|arg| args::is(arg, "DB"));
    events.database = option.and_then(|at| Database::parse(events.args.get(at + 1)?).ok());
    events.emit("copy_to", 2);
}
