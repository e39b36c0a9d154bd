//! Translation of the commands that Redis 7 and later propagate into commands for the cluster.
//!
//! The source has already replaced scripts by their writes, relative expiries by absolute ones, and
//! random or blocking commands by their effects.

use super::{
    checkpoint::CHECKPOINT_KEY,
    expiry::{self, Horizon},
    target::TargetCommand,
};
use crate::{backup::database, config::VALUE_BYTES_MAX};
use bytes::Bytes;
use simpledynamo_data::{common::args, dispatch::table, rdb, value::database::Database};

/// The commands that change no data. `PFCOUNT` only caches its result.
pub(super) const SKIPPED: [&str; 9] =
    ["ping", "select", "multi", "exec", "replconf", "publish", "spublish", "script", "pfcount"];
const MALFORMED: &str = "its arguments are not supported";
pub(super) const RESERVED: &str = "the key dynamo:import is reserved for the checkpoint";

pub(super) enum Translation {
    /// The command changes no data.
    Skip,
    Write(TargetCommand, KeyEffect),
    /// Empties one database, or all.
    Flush(Option<Database>),
    /// An idempotent `FUNCTION` command.
    Functions(Vec<Bytes>),
}

/// The effect of a write on the set of keys with deferred expiries.
pub(super) enum KeyEffect {
    None,
    Deleted(Vec<Bytes>),
    /// The keys may get a deferred expiry.
    Deferred(Vec<Bytes>),
    FieldsDeferred(Bytes),
    /// The key gets a value with unknown expiries.
    Replaced(Database, Bytes),
}

pub(super) fn translate(
    number: u64,
    original: &[Bytes],
    horizon: Horizon,
) -> Result<Translation, String> {
    let mut args = original.to_vec();
    let name = args::text(arg(original, 0)?).to_ascii_lowercase();
    match name.as_str() {
        name if SKIPPED.contains(&name) => return Ok(Translation::Skip),
        "flushall" => return Ok(Translation::Flush(None)),
        "flushdb" => return Ok(Translation::Flush(Some(database(number)?))),
        "function" => return functions(original).map(Translation::Functions),
        _ => {}
    }
    let spec = table::find(name.as_bytes())
        .filter(|it| it.has("write") && it.group != "scripting" && !name.contains('|'))
        .ok_or("the command is not supported")?;
    let database = database(number)?;
    let keys = spec.keys_of(original);
    if keys.iter().any(|key| key == CHECKPOINT_KEY) {
        return Err(RESERVED.into());
    }
    let of_keys = |stored: Option<u64>, keys| match stored {
        Some(at) if expiry::is_deferred(at) => KeyEffect::Deferred(keys),
        _ => KeyEffect::None,
    };
    let database_at = |at| Database::parse(arg(original, at)?).map_err(String::from);
    let key = || arg(original, 1).cloned();
    let defer = |at| horizon.defer(at);
    let effect = match name.as_str() {
        "del" | "unlink" => KeyEffect::Deleted(keys),
        "set" => of_keys(defer_option(&mut args, 3, defer)?, keys),
        "msetex" => of_keys(defer_option(&mut args, 2 + 2 * keys.len(), defer)?, keys),
        "pexpireat" => {
            // The condition has held at the source. Here, only one of its times may be deferred.
            args.truncate(3);
            of_keys(Some(defer_time(&mut args, 2, 1, defer)?), keys)
        }
        "hpexpireat" => {
            defer_time(&mut args, 2, 1, expiry::defer_field)?;
            KeyEffect::FieldsDeferred(key()?)
        }
        "hsetex" => {
            defer_option(&mut args, 2, expiry::defer_field)?;
            KeyEffect::FieldsDeferred(key()?)
        }
        "restore" => {
            restore(&mut args, horizon)?;
            KeyEffect::Replaced(database, key()?)
        }
        "rename" | "renamenx" | "copy" => {
            let option = args.iter().enumerate().skip(3).rfind(|(_, it)| args::is(it, "DB"));
            let to = option.map_or(Ok(database), |(at, _)| database_at(at + 1))?;
            KeyEffect::Replaced(to, arg(original, 2)?.clone())
        }
        "move" => KeyEffect::Replaced(database_at(2)?, key()?),
        "xadd" | "xtrim" => {
            let Some(kept) = without_settled_options(original)? else {
                return Ok(Translation::Skip);
            };
            args = kept;
            KeyEffect::None
        }
        "expire" | "pexpire" | "expireat" | "setex" | "psetex" | "getex" | "hexpire"
        | "hpexpire" | "hexpireat" | "hgetex" | "spop" => {
            return Err("the source has not replaced the command by its effect".into());
        }
        _ => KeyEffect::None,
    };
    Ok(Translation::Write(TargetCommand { database, args }, effect))
}

fn arg(args: &[Bytes], at: usize) -> Result<&Bytes, String> {
    args.get(at).ok_or_else(|| MALFORMED.into())
}

/// Replaces the time at an index, which counts units of `millis`. Returns the new time.
fn defer_time(
    args: &mut [Bytes],
    at: usize,
    millis: u64,
    defer: impl Fn(u64) -> Result<u64, String>,
) -> Result<u64, String> {
    let time = args.get_mut(at).ok_or(MALFORMED)?;
    let original = args::integer(time).ok_or(MALFORMED)?.max(1).unsigned_abs();
    let stored = defer(original.saturating_mul(millis))?;
    *time = stored.to_string().into();
    Ok(stored)
}

/// Defers the expiry among the options from an index on. Returns the new time, if there is one.
fn defer_option(
    args: &mut [Bytes],
    mut at: usize,
    defer: impl Fn(u64) -> Result<u64, String>,
) -> Result<Option<u64>, String> {
    let mut stored = None;
    while let Some(option) = args.get_mut(at) {
        at += match &option.to_ascii_uppercase()[..] {
            unit @ (b"PXAT" | b"EXAT") => {
                *option = "PXAT".into();
                let millis = if unit == b"EXAT" { 1_000 } else { 1 };
                stored = Some(defer_time(args, at + 1, millis, &defer)?);
                2
            }
            b"EX" | b"PX" => return Err("its expiry is relative".into()),
            b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => 2,
            b"FIELDS" => {
                let count: usize = args::text(arg(args, at + 1)?).parse().map_err(|_| MALFORMED)?;
                2 + 2 * count.min(args.len())
            }
            _ => 1,
        };
    }
    Ok(stored)
}

fn restore(args: &mut [Bytes], horizon: Horizon) -> Result<(), String> {
    let [_, _, time, payload, options @ ..] = args else { return Err(MALFORMED.into()) };
    let mut content = rdb::restore_within(payload, VALUE_BYTES_MAX).map_err(|it| it.to_string())?;
    expiry::defer_fields(&mut content)?;
    *payload = rdb::dump(&mut content).map_err(|it| it.to_string())?.into();
    if *time == "0" {
        return Ok(());
    }
    if !options.iter().any(|it| args::is(it, "ABSTTL")) {
        return Err("its expiry is relative".into());
    }
    defer_time(args, 2, 1, |at| horizon.defer(at)).map(drop)
}

/// Removes the options of `XADD` and `XTRIM` that no longer affect the entries: the source has made
/// the threshold exact. Returns `None` for a repeated `IDMP` entry, to which the source gave no id.
fn without_settled_options(args: &[Bytes]) -> Result<Option<Vec<Bytes>>, String> {
    let (mut rest, mut is_idempotent) = (args, false);
    let mut kept = rest.split_off(..2).ok_or(MALFORMED)?.to_vec();
    while let Some(option) = rest.first() {
        let option = option.to_ascii_uppercase();
        is_idempotent |= option.starts_with(b"IDMP");
        let (count, is_kept) = match &option[..] {
            b"*" if is_idempotent => return Ok(None),
            b"*" => return Err("the source has not replaced * by an id".into()),
            b"MAXLEN" | b"MINID" => {
                (2 + usize::from(matches!(&arg(rest, 1)?[..], b"=" | b"~")), true)
            }
            b"NOMKSTREAM" => (1, true),
            b"KEEPREF" => (1, false),
            b"LIMIT" | b"IDMPAUTO" => (2, false),
            b"IDMP" => (3, false),
            b"DELREF" | b"ACKED" => return Err("DELREF and ACKED are not supported".into()),
            _ => (rest.len(), true),
        };
        let words = rest.split_off(..count).ok_or(MALFORMED)?;
        if is_kept {
            kept.extend_from_slice(words);
        }
    }
    Ok(Some(kept))
}

pub(super) fn load_library(code: Bytes) -> Vec<Bytes> {
    vec!["FUNCTION".into(), "LOAD".into(), "REPLACE".into(), code]
}

fn functions(args: &[Bytes]) -> Result<Vec<Bytes>, String> {
    Ok(match args {
        [_, verb, .., code] if args::is(verb, "LOAD") => load_library(code.clone()),
        [name, verb, payload, policy @ ..] if args::is(verb, "RESTORE") => {
            let flushes = policy.iter().any(|it| args::is(it, "FLUSH"));
            let policy = if flushes { "FLUSH" } else { "REPLACE" };
            vec![name.clone(), verb.clone(), payload.clone(), policy.into()]
        }
        [_, verb, ..] if args::is(verb, "DELETE") || args::is(verb, "FLUSH") => args.to_vec(),
        _ => return Err(MALFORMED.into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn translated(line: &str) -> Result<String, String> {
        let args = Vec::from_iter(line.split(' ').map(|it| Bytes::from(it.to_owned())));
        match translate(0, &args, Horizon::DEFER_ALL)? {
            Translation::Write(command, _) => Ok(args::text(&command.args.join(&b' '))),
            _ => Ok(String::new()),
        }
    }

    #[test]
    fn data_is_not_mistaken_for_an_option() {
        let key = Horizon::DEFER_ALL.defer(5_000).unwrap();
        let field = expiry::defer_field(5).unwrap();
        for (start, end, expected) in [
            ("SET PXAT PXAT IFEQ PX", "pxat 5000", format!("PXAT {key}")),
            ("MSETEX 2 a 1 PXAT 7 NX", "exat 5", format!("PXAT {key}")),
            ("HSETEX h FIELDS 1 PXAT 7", "PXAT 5", format!("PXAT {field}")),
            ("PEXPIREAT k", "5000 GT", key.to_string()),
            ("XADD LIMIT MAXLEN = 1", "LIMIT 9 1-1 LIMIT 2", "1-1 LIMIT 2".into()),
        ] {
            assert_eq!(translated(&format!("{start} {end}")), Ok(format!("{start} {expected}")));
        }
    }

    #[test]
    fn commands_with_another_effect_here_are_refused() {
        for line in ["SET k v EX 5", "EXPIRE k 5", "EVAL x 0", "SWAPDB 0 1", "DEL dynamo:import"] {
            assert!(translated(line).is_err(), "{line}");
        }
    }

    #[test]
    fn a_repeated_idempotent_entry_is_skipped() {
        assert_eq!(translated("XADD s IDMP p * 1-0 * v"), Ok("XADD s 1-0 * v".into()));
        for options in ["IDMP p 1", "MAXLEN ~ 5 IDMPAUTO p"] {
            assert_eq!(translated(&format!("XADD s {options} * f v")), Ok(String::new()));
        }
    }

    proptest! {
        #[test]
        fn any_command_is_translated_or_refused(
            name in "SET|MSETEX|HSETEX|H?PEXPIREAT|RESTORE|COPY|MOVE|XADD|FUNCTION",
            rest in "( (EXAT|FIELDS|DB|MAXLEN|=|IDMP|LOAD|-1|0|2|9223372036854775807)){0,7}",
        ) {
            let _ = translated(&(name + &rest));
        }
    }
}
