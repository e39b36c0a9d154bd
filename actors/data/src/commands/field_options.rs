//! The arguments of the commands on field expiry: options, and `FIELDS numfields field …`.
//!
//! Options may precede or follow the fields. The error texts are those of Redis 8.8, in which they
//! differ between the commands.

use super::{arity_error, expiry::ExpiryUnit};
use crate::{
    common::args::{self, Failure},
    operation::ExpireIf,
    value::WallMillis,
};
use bytes::Bytes;

/// The latest expiry that Redis accepts for a field.
const EXPIRY_MAX: WallMillis = (1 << 46) - 1;
const FIELDS_TWICE: &str = "ERR FIELDS keyword specified multiple times";
const NO_FIELDS: &str = "ERR missing FIELDS argument";

#[derive(Clone, Copy)]
pub(super) enum ExpiryOption {
    At(WallMillis),
    Keep,
    Persist,
}

/// The arguments of `HGETEX` or `HSETEX`.
pub(super) struct FieldOptions<'a> {
    pub(super) expiry: Option<ExpiryOption>,
    /// True for `FXX`, and false for `FNX`.
    pub(super) must_exist: Option<bool>,
    /// For `HSETEX`, each field is followed by its value.
    pub(super) fields: &'a [Bytes],
}

fn positive(input: &[u8]) -> Option<usize> {
    usize::try_from(args::integer(input)?).ok().filter(|count| *count > 0)
}

fn unknown(word: &Bytes) -> Failure {
    format!("ERR unknown argument: {}", args::text(word)).into()
}

fn timestamp(
    command: &Bytes,
    unit: ExpiryUnit,
    input: &[u8],
    now: WallMillis,
) -> Result<WallMillis, Failure> {
    let number = args::need_integer(input)?;
    if number < 0 {
        return Err("ERR invalid expire time, must be >= 0".into());
    }
    let at = unit.timestamp(number, now).and_then(|at| WallMillis::try_from(at).ok());
    at.filter(|at| *at <= EXPIRY_MAX)
        .ok_or_else(|| args::invalid_expire(&args::text(command).to_lowercase()))
}

/// Splits the arguments after `FIELDS` into the fields, each of `width` arguments, and the rest.
fn split_fields<'a>(
    input: &'a [Bytes],
    width: usize,
    invalid_count: &'static str,
) -> Result<(&'a [Bytes], &'a [Bytes]), Failure> {
    let (count, rest) = input.split_first().ok_or(invalid_count)?;
    let length = positive(count).ok_or(invalid_count)?.saturating_mul(width);
    Ok(rest.split_at_checked(length).ok_or("ERR wrong number of arguments")?)
}

/// Parses the arguments after the key, for a command without options.
pub(super) fn only_fields(input: &[Bytes]) -> Result<&[Bytes], Failure> {
    let error = match input {
        [word, count, fields @ ..] if args::is(word, "FIELDS") => match positive(count) {
            Some(count) if count == fields.len() => return Ok(fields),
            Some(_) => "ERR The `numfields` parameter must match the number of arguments",
            None => "ERR Number of fields must be a positive integer",
        },
        _ => "ERR Mandatory argument FIELDS is missing or not at the right position",
    };
    Err(error.into())
}

/// Returns the expiry, the condition and the fields.
pub(super) fn of_hexpire(
    args: &[Bytes],
    unit: ExpiryUnit,
    now: WallMillis,
) -> Result<(WallMillis, ExpireIf, &[Bytes]), Failure> {
    const CONDITIONS: [(&str, ExpireIf); 4] = [
        ("NX", ExpireIf::None),
        ("XX", ExpireIf::Some),
        ("GT", ExpireIf::Later),
        ("LT", ExpireIf::Earlier),
    ];
    let [name, _, time, options @ ..] = args else { return Err(args::SYNTAX) };
    let at = timestamp(name, unit, time, now)?;
    let (mut only, mut conflicts, mut fields, mut rest) = (None, false, None, options);
    while let [word, after @ ..] = rest {
        rest = after;
        if let Some((_, condition)) = CONDITIONS.iter().find(|(name, _)| args::is(word, name)) {
            conflicts |= only.replace(*condition).is_some_and(|other| other != *condition);
        } else if !args::is(word, "FIELDS") {
            return Err(unknown(word));
        } else if fields.is_some() {
            return Err(FIELDS_TWICE.into());
        } else if after.len() < 2 {
            return Err("ERR FIELDS requires at least numfields and one field argument".into());
        } else {
            let split =
                split_fields(after, 1, "ERR Parameter `numFields` should be greater than 0")?;
            (fields, rest) = (Some(split.0), split.1);
        }
    }
    let fields = fields.ok_or(NO_FIELDS)?;
    if conflicts {
        return Err("ERR Multiple condition flags specified".into());
    }
    Ok((at, only.unwrap_or(ExpireIf::Always), fields))
}

pub(super) fn of_hgetex(args: &[Bytes], now: WallMillis) -> Result<FieldOptions<'_>, Failure> {
    parse(args, now, false)
}

pub(super) fn of_hsetex(args: &[Bytes], now: WallMillis) -> Result<FieldOptions<'_>, Failure> {
    parse(args, now, true)
}

fn parse(args: &[Bytes], now: WallMillis, sets: bool) -> Result<FieldOptions<'_>, Failure> {
    let [name, _, options @ ..] = args else { return Err(args::SYNTAX) };
    let (flag, flag_option) =
        if sets { ("KEEPTTL", ExpiryOption::Keep) } else { ("PERSIST", ExpiryOption::Persist) };
    let (mut expiry, mut must_exist, mut fields, mut rest) = (None, None, None, options);
    while let [word, after @ ..] = rest {
        rest = after;
        let unit = ExpiryUnit::option(word);
        if args::is(word, "FIELDS") {
            if fields.is_some() {
                return Err(FIELDS_TWICE.into());
            } else if after.is_empty() {
                return Err(arity_error(args));
            }
            let split = split_fields(after, 1 + usize::from(sets), "ERR invalid number of fields")?;
            (fields, rest) = (Some(split.0), split.1);
        } else if expiry.is_some() && (unit.is_some() || args::is(word, flag)) {
            let names = format!("EX, PX, EXAT, PXAT or {flag}");
            return Err(format!("ERR Only one of {names} arguments can be specified").into());
        } else if let Some(unit) = unit {
            let (time, after) = after.split_first().ok_or("ERR missing expire time")?;
            (expiry, rest) = (Some(ExpiryOption::At(timestamp(name, unit, time, now)?)), after);
        } else if args::is(word, flag) {
            expiry = Some(flag_option);
        } else if !sets || !(args::is(word, "FXX") || args::is(word, "FNX")) {
            return Err(unknown(word));
        } else if must_exist.replace(args::is(word, "FXX")).is_some() {
            return Err("ERR Only one of FXX or FNX arguments can be specified".into());
        }
    }
    Ok(FieldOptions { expiry, must_exist, fields: fields.ok_or(NO_FIELDS)? })
}
