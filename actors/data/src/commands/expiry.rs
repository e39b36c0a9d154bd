//! Expiry commands: `EXPIRE`, `TTL`, `PERSIST` and their variants.

use super::strings::native;
use crate::{
    acl::KeyAccess,
    commands::{
        notifications::{EventBuilder, Notify},
        spec::{CommandHandler, CommandSpec},
    },
    common::args::{self, Failure},
    operation::{Command, Context, ExpireIf, Expiry, TtlUnit},
    value::WallMillis,
};
use bytes::Bytes;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    CommandSpec::write("expire", -3, native(|args, context| expire(args, context, ExpiryUnit::Seconds)))
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::OnChangeWith(expire_events))
        .about("generic", "1.0.0", "Sets the expiry of a key in seconds."),
    CommandSpec::write("pexpire", -3, native(|args, context| expire(args, context, ExpiryUnit::Millis)))
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::OnChangeWith(expire_events))
        .about("generic", "2.6.0", "Sets the expiry of a key in milliseconds."),
    CommandSpec::write("expireat", -3, native(|args, context| expire(args, context, ExpiryUnit::AtSeconds)))
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::OnChangeWith(expire_events))
        .about("generic", "1.2.0", "Sets the expiry of a key to a Unix time in seconds."),
    CommandSpec::write("pexpireat", -3, native(|args, context| expire(args, context, ExpiryUnit::AtMillis)))
        .allowed_on_full_disk().access(KeyAccess::WRITE).notify(Notify::OnChangeWith(expire_events))
        .about("generic", "2.6.0", "Sets the expiry of a key to a Unix time in milliseconds."),
    CommandSpec::read("ttl", 2, native(|_, _| Ok(Command::Ttl(TtlUnit::Seconds))))
        .about("generic", "1.0.0", "Returns the seconds until a key expires."),
    CommandSpec::read("pttl", 2, native(|_, _| Ok(Command::Ttl(TtlUnit::Millis))))
        .about("generic", "2.6.0", "Returns the milliseconds until a key expires."),
    CommandSpec::read("expiretime", 2, native(|_, _| Ok(Command::Ttl(TtlUnit::AtSeconds))))
        .about("generic", "7.0.0", "Returns the Unix time in seconds at which a key expires."),
    CommandSpec::read("pexpiretime", 2, native(|_, _| Ok(Command::Ttl(TtlUnit::AtMillis))))
        .about("generic", "7.0.0", "Returns the Unix time in milliseconds at which a key expires."),
    CommandSpec::write("persist", 2, native(|_, _| Ok(Command::Persist))).access(KeyAccess::WRITE)
        .allowed_on_full_disk().about("generic", "2.2.0", "Removes the expiry of a key."),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryUnit {
    /// Seconds from now.
    Seconds,
    /// Milliseconds from now.
    Millis,
    /// Unix seconds.
    AtSeconds,
    /// Unix milliseconds.
    AtMillis,
}

impl ExpiryUnit {
    /// Parses an expiry option of `SET` or `GETEX`.
    pub(super) fn option(word: &Bytes) -> Option<ExpiryUnit> {
        let units = [
            ("EX", ExpiryUnit::Seconds),
            ("PX", ExpiryUnit::Millis),
            ("EXAT", ExpiryUnit::AtSeconds),
            ("PXAT", ExpiryUnit::AtMillis),
        ];
        units.into_iter().find(|(name, _)| args::is(word, name)).map(|(_, unit)| unit)
    }

    /// Converts to Unix milliseconds, which may be negative. `None` on overflow.
    pub(super) fn timestamp(self, number: i64, now: WallMillis) -> Option<i64> {
        let millis = match self {
            ExpiryUnit::Seconds | ExpiryUnit::AtSeconds => number.checked_mul(1_000)?,
            ExpiryUnit::Millis | ExpiryUnit::AtMillis => number,
        };
        match self {
            ExpiryUnit::Seconds | ExpiryUnit::Millis => {
                millis.checked_add(i64::try_from(now).ok()?)
            }
            ExpiryUnit::AtSeconds | ExpiryUnit::AtMillis => Some(millis),
        }
    }
}

/// Parses the expiry of `SET` or `GETEX`, which must be positive.
pub(super) fn parse_expiry(
    command: &str,
    unit: ExpiryUnit,
    input: &[u8],
    now: WallMillis,
) -> Result<Expiry, Failure> {
    let number = args::need_integer(input)?;
    let timestamp = Some(number)
        .filter(|number| *number > 0)
        .and_then(|number| unit.timestamp(number, now))
        .and_then(|timestamp| WallMillis::try_from(timestamp).ok());
    timestamp.map(Expiry::At).ok_or_else(|| args::invalid_expire(command))
}

fn expire(args: &[Bytes], context: Context, unit: ExpiryUnit) -> Result<Command, Failure> {
    let [name, _, input, options @ ..] = args else { return Err(args::SYNTAX) };
    let only = condition(options)?;
    let number = args::need_integer(input)?;
    let timestamp = unit.timestamp(number, context.wall);
    let timestamp =
        timestamp.ok_or_else(|| args::invalid_expire(&args::text(name).to_lowercase()))?;
    // A time before 1970 becomes 0, which is also in the past.
    let at = WallMillis::try_from(timestamp).unwrap_or(0);
    Ok(Command::ExpireAt { at, only })
}

/// Parses the options of `EXPIRE`. NX excludes all others, and GT excludes LT.
fn condition(options: &[Bytes]) -> Result<ExpireIf, Failure> {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in options {
        let flags = [("NX", &mut nx), ("XX", &mut xx), ("GT", &mut gt), ("LT", &mut lt)];
        match flags.into_iter().find(|(name, _)| args::is(option, name)) {
            Some((_, flag)) => *flag = true,
            None => return Err(format!("ERR Unsupported option {}", args::text(option)).into()),
        }
    }
    if nx && (xx || gt || lt) {
        let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
        return Err(text.into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    match (nx, xx, gt, lt) {
        (true, ..) => Ok(ExpireIf::None),
        // GT never holds for a key without an expiry, so XX with GT is the same as GT.
        (_, _, true, _) => Ok(ExpireIf::Later),
        (_, true, _, true) => Ok(ExpireIf::SomeEarlier),
        (_, _, _, true) => Ok(ExpireIf::Earlier),
        (_, true, ..) => Ok(ExpireIf::Some),
        _ => Ok(ExpireIf::Always),
    }
}

fn expire_events(events: &mut EventBuilder<'_>) {
    if events.any_key_exists() {
        events.emit("expire", 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_arguments_become_timestamps_or_errors() {
        assert_eq!(ExpiryUnit::Seconds.timestamp(10, 5), Some(10_005));
        assert_eq!(ExpiryUnit::Millis.timestamp(-10, 5), Some(-5));
        assert_eq!(ExpiryUnit::AtSeconds.timestamp(10, 5), Some(10_000));
        assert_eq!(ExpiryUnit::AtMillis.timestamp(10, 5), Some(10));
        assert_eq!(ExpiryUnit::Seconds.timestamp(i64::MAX, 5), None);
        assert_eq!(ExpiryUnit::Millis.timestamp(i64::MAX, 5), None);
        assert_eq!(ExpiryUnit::AtSeconds.timestamp(i64::MAX / 1_000 + 1, 0), None);
        let bad = |input: &[u8]| parse_expiry("set", ExpiryUnit::Seconds, input, 5).unwrap_err();
        assert_eq!(bad(b"0"), "ERR invalid expire time in 'set' command");
        assert_eq!(bad(b"-1"), "ERR invalid expire time in 'set' command");
        assert_eq!(bad(b"9223372036854775807"), "ERR invalid expire time in 'set' command");
        assert_eq!(bad(b"x"), args::NOT_AN_INTEGER);
        assert_eq!(parse_expiry("set", ExpiryUnit::AtMillis, b"7", 5), Ok(Expiry::At(7)));
    }
}
