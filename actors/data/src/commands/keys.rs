//! Generic key commands: `DEL`, `RENAME`, `COPY`, `OBJECT`, `DUMP`, `RESTORE` and others.

use super::{
    SLOW_READ, SLOW_WRITE, arity_error,
    entities::{give_keys_to_claims, keep_running_tries},
    hashes, help, no_subcommand, sort,
    strings::native,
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
    operation::Command,
    rdb,
    types::{Hash, KeyData, List, LiveKey, Set, SortedSet, tree::TreeResult},
    value::{CollectionType, database::Database},
};
use bytes::Bytes;
use std::rc::Rc;

const GROUP: &str = "generic";
const SAME_KEY: &str = "ERR source and destination objects are the same";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("del", -2, |exec, args| count_over_keys(exec, args, &Command::Del)).keys(1, -1, 1)
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::Never)
        .about(GROUP, "1.0.0", "Deletes keys."),
    writer("unlink", -2, |exec, args| count_over_keys(exec, args, &Command::Del)).keys(1, -1, 1)
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::Never)
        .about(GROUP, "4.0.0", "Deletes keys; the same as DEL."),
    reader("exists", -2, |exec, args| count_over_keys(exec, args, &Command::Exists)).keys(1, -1, 1)
        .access(KeyAccess::METADATA).about(GROUP, "1.0.0", "Counts the keys that exist."),
    reader("touch", -2, |exec, args| count_over_keys(exec, args, &Command::Exists)).keys(1, -1, 1)
        .access(KeyAccess::METADATA)
        .about(GROUP, "3.2.1", "Counts the keys that exist; the same as EXISTS."),
    CommandSpec::read("type", 2, native(|_, _| Ok(Command::Type))).access(KeyAccess::METADATA)
        .about(GROUP, "1.0.0", "Returns the type of a key."),
    writer("rename", 3, |exec, args| rename(exec, args, false)).keys(1, 2, 1).flags(SLOW_WRITE)
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(rename_events)).about(GROUP, "1.0.0", "Renames a key."),
    writer("renamenx", 3, |exec, args| rename(exec, args, true)).keys(1, 2, 1)
        .accesses(KeyAccess::READ_WRITE, KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(rename_events))
        .about(GROUP, "1.0.0", "Renames a key if the new name is unused."),
    writer("copy", -3, copy).keys(1, 2, 1).flags(SLOW_WRITE)
        .accesses(KeyAccess::READ, KeyAccess::WRITE).notify(Notify::OnChangeWith(copy_events))
        .about(GROUP, "6.2.0", "Copies a key."),
    writer("move", 3, move_key).notify(Notify::OnChangeWith(move_events))
        .about(GROUP, "1.0.0", "Moves a key to another database if the name is unused there."),
    reader("object", -2, object).keys(2, 2, 1).flags(SLOW_READ).access(KeyAccess::METADATA)
        .about(GROUP, "2.2.3", "Returns a key's internals: ENCODING, FREQ, IDLETIME, REFCOUNT."),
    reader("memory", -2, memory).keys(2, 2, 1).flags(SLOW_READ).access(KeyAccess::METADATA)
        .about("server", "4.0.0", "USAGE returns the stored size of a key and its value."),
    reader("dump", 2, dump).flags(SLOW_READ)
        .about(GROUP, "2.6.0", "Returns a key's value in RDB format."),
    writer("restore", -4, restore).flags(SLOW_WRITE).access(KeyAccess::WRITE)
        .notify(Notify::Custom(restore_events))
        .about(GROUP, "2.6.0", "Creates a key from a DUMP payload."),
    writer("sort", -2, sort::sort).flags(&["write", "movablekeys"]).access(KeyAccess::READ)
        .access_with(sort::access).notify(Notify::OnChangeWith(sort::events))
        .about(GROUP, "1.0.0", "Sorts the elements of a key, and may store them."),
    reader("sort_ro", -2, sort::sort).flags(&["readonly", "movablekeys"]).deterministic()
        .access_with(sort::access).about(GROUP, "7.0.0", "Sorts the elements of a key."),
];

fn count_over_keys(exec: &mut Execution, args: &[Bytes], command: &Command) -> CommandResult {
    let mut sum = 0;
    for key in args.iter().skip(1) {
        exec.get(key)?;
    }
    for key in args.iter().skip(1) {
        if let Frame::Int(one) = exec.apply(key, command)? {
            sum += one;
        }
    }
    Ok(Frame::Int(sum))
}

fn rename(exec: &mut Execution, args: &[Bytes], only_free: bool) -> CommandResult {
    let [_, from, to] = args else { return Err(arity_error(args).into()) };
    give_keys_to_claims(exec, from)?;
    let live = exec.get(from)?.cloned().ok_or("ERR no such key")?;
    let taken = exec.exists(to)?;
    if only_free && taken {
        return Ok(Frame::Int(0));
    }
    if from != to {
        exec.put(from, None)?;
        exec.put(to, Some(live))?;
    }
    Ok(if only_free { Frame::Int(1) } else { Frame::Ok })
}

fn copy(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, from, to, options @ ..] = args else { return Err(arity_error(args).into()) };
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
    let other_database = match target {
        Some(target) if exec.database()? != target => Some(target),
        _ => None,
    };
    if from == to && other_database.is_none() {
        return Err(SAME_KEY.into());
    }
    give_keys_to_claims(exec, from)?;
    let Some(live) = exec.get(from)?.cloned() else { return Ok(Frame::Int(0)) };
    let put = |exec: &mut Execution| {
        let free = replace || !exec.exists(to)?;
        if free {
            exec.put(to, Some(live))?;
        }
        Ok(free)
    };
    let copied = match other_database {
        Some(target) => exec.within(target, put)?,
        None => put(exec)?,
    };
    Ok(Frame::flag(copied))
}

fn move_key(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, target] = args else { return Err(arity_error(args).into()) };
    let target = Database::parse(target)?;
    if exec.database()? == target {
        return Err(SAME_KEY.into());
    }
    give_keys_to_claims(exec, key)?;
    let Some(live) = exec.get(key)?.cloned() else { return Ok(Frame::Int(0)) };
    if exec.within(target, |exec| exec.exists(key))? {
        return Ok(Frame::Int(0));
    }
    exec.put(key, None)?;
    exec.within(target, |exec| exec.put(key, Some(live)))?;
    Ok(Frame::Int(1))
}

/// Returns the encoding that Redis would use for this value, for `OBJECT ENCODING`.
pub(super) fn encoding(live: &mut LiveKey) -> TreeResult<&'static str> {
    /// Redis's listpack limits: the number of elements, and bytes per element.
    const SMALL: (usize, usize) = (128, 64);
    /// Redis's limit on the fields of a hash in a listpack.
    const FIELDS_MAX: usize = 512;
    /// Redis's size limit of an intset.
    const INTEGERS_MAX: usize = 512;
    /// Redis's length limit of an `embstr`.
    const EMBEDDED_MAX: usize = 44;
    /// Redis's byte limit of a list in a single listpack.
    const LISTPACK_BYTES: usize = 8 * 1024;
    /// A collection of more stored bytes exceeds all those limits, so its pages are not read.
    const PAGED_BYTES_MAX: usize = 128 * 1024;
    let fits = |lengths: Vec<usize>| lengths.into_iter().all(|length| length <= SMALL.1);
    let content = &mut live.content;
    if let KeyData::Text(value) = content {
        return Ok(if number::integer(value).is_some() {
            "int"
        } else if value.len() <= EMBEDDED_MAX {
            "embstr"
        } else {
            "raw"
        });
    }
    let is_large = content.is_paged() && content.stored_bytes() > PAGED_BYTES_MAX;
    if let Some(list) = content.collection::<List>() {
        let bytes = || list.map_all(|element| element.len() + 2).map(|all| all.iter().sum());
        return Ok(if !is_large && LISTPACK_BYTES >= bytes()? { "listpack" } else { "quicklist" });
    }
    if let Some(set) = content.collection::<Set>() {
        return Ok(if is_large || set.len() > INTEGERS_MAX {
            "hashtable"
        } else if !set.map_all(|member| number::integer(member))?.contains(&None) {
            "intset"
        } else if set.len() <= SMALL.0 && fits(set.map_all(Bytes::len)?) {
            "listpack"
        } else {
            "hashtable"
        });
    }
    if let Some(set) = content.collection::<SortedSet>() {
        let is_small = !is_large && set.len() <= SMALL.0 && fits(set.map_all(|_, m| m.len())?);
        return Ok(if is_small { "listpack" } else { "skiplist" });
    }
    if let Some(hash) = content.collection::<Hash>() {
        let longer = |field: &Bytes, value: &Bytes| field.len().max(value.len());
        let is_small = !is_large && hash.len() <= FIELDS_MAX && fits(hash.map_all(longer)?);
        let small = if hash.has_expiries() { "listpackex" } else { "listpack" };
        return Ok(if is_small { small } else { "hashtable" });
    }
    Ok(live.content.kind().map_or("raw", CollectionType::name))
}

const OBJECT_HELP: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "FREQ <key>",
    "IDLETIME <key>",
    "REFCOUNT <key>",
];

fn object(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let known = ["ENCODING", "REFCOUNT", "IDLETIME", "FREQ", "HELP"];
    let (subcommand, key) = match args {
        [_, subcommand] if args::is(subcommand, "HELP") => return Ok(help(OBJECT_HELP)),
        [_, subcommand, key] if !args::is(subcommand, "HELP") => (subcommand, key),
        _ => return Err(no_subcommand("object", args)),
    };
    let Some(subcommand) = known.into_iter().find(|name| args::is(subcommand, name)) else {
        return Err(no_subcommand("object", args));
    };
    let Some(live) = exec.get(key)? else { return Ok(Frame::Nil) };
    match subcommand {
        "ENCODING" => Ok(Frame::text(encoding(live)?)),
        "REFCOUNT" => Ok(Frame::Int(1)),
        // Access times are not tracked.
        "IDLETIME" => Ok(Frame::Int(0)),
        _ => Err("ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.".into()),
    }
}

const MEMORY_HELP: &[&str] = &[
    "MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "STATS",
    "USAGE <key> [SAMPLES <count>]",
];

fn memory(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let key = match args {
        [_, subcommand] if args::is(subcommand, "HELP") => return Ok(help(MEMORY_HELP)),
        [_, subcommand] if args::is(subcommand, "STATS") => return exec.ask_node(args, None),
        [_, subcommand, key, options @ ..] if args::is(subcommand, "USAGE") => {
            for option in options.chunks(2) {
                let [word, count] = option else { return Err(SYNTAX.into()) };
                if !args::is(word, "SAMPLES") || args::need_integer(count)? < 0 {
                    return Err(SYNTAX.into());
                }
            }
            key
        }
        _ => return Err(no_subcommand("memory", args)),
    };
    let Some(live) = exec.get(key)? else { return Ok(Frame::Nil) };
    Ok(Frame::length(key.len() + live.content.stored_bytes()))
}

fn dump(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    hashes::expire_fields(exec, key)?;
    match exec.get(key)? {
        None => Ok(Frame::Nil),
        Some(live) => Ok(Frame::Bulk(rdb::dump(&mut live.content)?.into())),
    }
}

fn restore(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, ttl, bytes, options @ ..] = args else { return Err(arity_error(args).into()) };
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
    // A collection above the limit of a value takes too long for a thread that serves others.
    if bytes.len() > 2 * exec.value_bytes_max().max(256 * 1024) && !exec.is_offloaded() {
        return Err(Stop::Standalone);
    }
    if exec.exists(key)? && !replace {
        return Err("BUSYKEY Target key name already exists.".into());
    }
    let ttl = args::need_integer(ttl)?;
    let ttl = u64::try_from(ttl).map_err(|_| "ERR Invalid TTL value, must be >= 0")?;
    let mut content = rdb::restore_within(bytes, exec.value_bytes_max());
    // A compressed payload may hold a string of the largest size.
    let scale = exec.context().chunked_bytes_max / rdb::BUDGET_PER_BYTE;
    if matches!(content, Err(rdb::PayloadError::TooLarge)) && scale > exec.value_bytes_max() {
        if !exec.is_offloaded() {
            return Err(Stop::Standalone);
        }
        content = rdb::restore_within(bytes, scale);
    }
    let content = match content.map_err(|error| format!("ERR {error}"))? {
        KeyData::Hash(hash) if hash.has_expiries() => {
            KeyData::Hash(Rc::new(hashes::restorable(exec, &hash)?))
        }
        KeyData::Entity(entity)
            if (!entity.claims.is_empty() || entity.job_progress.is_some())
                && exec.context().entities.forbids_leases() =>
        {
            return Err(
                "ERR the key has data format 13: first start all nodes with the new program".into(),
            );
        }
        KeyData::Entity(mut entity) if entity.is_paused => {
            keep_running_tries(exec, key, Rc::make_mut(&mut entity))?;
            KeyData::Entity(entity)
        }
        other => other,
    };
    let expires_at = match ttl {
        0 => None,
        at if absolute => Some(at),
        ttl => Some(exec.wall().saturating_add(ttl)),
    };
    let is_expired = expires_at.is_some_and(|at| at <= exec.wall());
    exec.put(key, (!is_expired).then_some(LiveKey { content, expires_at }))?;
    Ok(Frame::Ok)
}

fn rename_events(events: &mut EventBuilder<'_>) {
    if events.args.get(1) == events.args.get(2) {
        return;
    }
    events.emit_new(2);
    events.emit("rename_from", 1);
    events.emit("rename_to", 2);
    events.reports_deletions = false;
}

fn move_events(events: &mut EventBuilder<'_>) {
    let target = events.args.get(2).and_then(|number| Database::parse(number).ok());
    events.database = target;
    events.emit_new(1);
    events.database = None;
    events.emit("move_from", 1);
    events.database = target;
    events.emit("move_to", 1);
    events.reports_deletions = false;
}

fn copy_events(events: &mut EventBuilder<'_>) {
    let option = events.args.iter().rposition(|arg| args::is(arg, "DB")).filter(|at| *at > 2);
    events.database = option.and_then(|at| Database::parse(events.args.get(at + 1)?).ok());
    events.emit_new(2);
    events.emit("copy_to", 2);
}

fn restore_events(events: &mut EventBuilder<'_>) {
    if events.any_key_exists() {
        events.emit_new(1);
        events.emit("restore", 1);
    }
}
