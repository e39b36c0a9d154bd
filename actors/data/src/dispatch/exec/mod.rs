//! `EXEC`: a client's `MULTI` block and watched keys, packed into one internal command.

mod budget;
pub(crate) mod group;

pub(super) use budget::note_work;

use crate::{
    commands::{
        execution::{CommandResult, Execution, Stop},
        hashes,
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{self, Failure},
        number,
    },
    frame::Frame,
    types::packed,
    value::{Key, database::Database},
};
use bytes::Bytes;
use std::collections::BTreeSet;

const GROUP: &str = "transactions";
/// The internal command that runs a whole transaction.
pub(crate) const EXEC: &str = "exec|all";

/// The internal command that replies with an error, in place of a queued command that the user is
/// no longer permitted to run.
const REFUSED: &str = "exec|refused";

/// The internal first command of a transaction that has no effect if any of its commands fails.
pub const ROLLBACK_ON_ERROR: &str = "exec|rollback";

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    reader(REFUSED, 2, refuse).keys(0, 0, 0).about(GROUP, "6.0.0", "Replies with an error."),
    reader(ROLLBACK_ON_ERROR, 1, |_, _| Ok(Frame::Ok)).keys(0, 0, 0)
        .about(GROUP, "1.0.0", "Makes any error fail the transaction."),
    writer(EXEC, -2, exec_all).keys(0, 0, 0).flags(&["write", "movablekeys"])
        .about(GROUP, "1.2.0", "Executes the commands of a transaction if no watched key has changed."),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedKey {
    /// `None` means the database in which the transaction starts.
    pub database: Option<Database>,
    /// The key without its database prefix.
    pub key: Bytes,
    /// The key's [fingerprint](crate::value::intent::fingerprint) at the time of `WATCH`.
    pub version: u64,
}

impl WatchedKey {
    /// Encodes the watched key's version as `VERSION`, or as `VERSION@DATABASE` if it has a
    /// database.
    fn seen(&self) -> Bytes {
        let at = self.database.map_or_else(String::new, |database| format!("@{database}"));
        format!("{}{at}", self.version).into()
    }

    fn parse([key, seen]: &[Bytes; 2]) -> Option<WatchedKey> {
        let seen = std::str::from_utf8(seen).ok()?;
        let (version, database) = match seen.split_once('@') {
            Some((version, database)) => (version, Some(database.parse().ok()?)),
            None => (seen, None),
        };
        Some(WatchedKey { database, key: key.clone(), version: version.parse().ok()? })
    }
}

/// Packs watched keys and queued commands into one command.
#[must_use]
pub fn arguments(watched: &[WatchedKey], commands: &[Vec<Bytes>]) -> Vec<Bytes> {
    let mut args = vec![Bytes::from(EXEC), watched.len().to_string().into()];
    args.extend(watched.iter().flat_map(|watched| [watched.key.clone(), watched.seen()]));
    args.extend(commands.iter().map(|command| Bytes::from_owner(packed::pack(command))));
    args
}

/// Like [`arguments`], without a copy, so that all calls of a script share its text. Each command
/// is an empty argument, its length and its arguments. This form is for a
/// transaction that is too large to leave its node.
#[must_use]
pub fn shared_arguments(watched: &[WatchedKey], commands: &[Vec<Bytes>]) -> Vec<Bytes> {
    let mut args = arguments(watched, &[]);
    for command in commands {
        args.extend([Bytes::new(), command.len().to_string().into()]);
        args.extend_from_slice(command);
    }
    args
}

/// The watched keys and the queued commands.
type Parts = (Vec<WatchedKey>, Vec<Vec<Bytes>>);

pub(super) fn parts(args: &[Bytes]) -> Option<Parts> {
    let count = if group::is_key_batch(args) { 0 } else { number::integer(args.get(1)?)? };
    let count = usize::try_from(count).ok()?;
    let (watched, mut rest) = args.get(2..)?.split_at_checked(count.checked_mul(2)?)?;
    let (pairs, _) = watched.as_chunks::<2>();
    let watched = pairs.iter().map(WatchedKey::parse).collect::<Option<Vec<_>>>()?;
    let mut commands = Vec::new();
    while let Some(first) = rest.split_off_first() {
        commands.push(if first.is_empty() {
            let length = usize::try_from(number::integer(rest.split_off_first()?)?).ok()?;
            rest.split_off(..length)?.to_vec()
        } else {
            packed::unpack_shared(first.clone())?
        });
    }
    Some((watched, commands))
}

pub(crate) fn keys(args: &[Bytes]) -> Vec<Bytes> {
    let Some((watched, commands)) = parts(args) else { return Vec::new() };
    let mut keys: Vec<Bytes> = watched.into_iter().map(|watched| watched.key).collect();
    for command in &commands {
        let spec = command.first().and_then(|name| super::table::find(name));
        keys.extend(spec.map_or_else(Vec::new, |spec| spec.keys_of(command)));
    }
    keys
}

/// Returns the keys of a transaction as they are stored, with their database prefixes. The
/// transaction starts in database `begin` and may `SELECT` another.
pub(crate) fn stored_keys(args: &[Bytes], begin: Database) -> BTreeSet<Key> {
    let Some((watched, commands)) = parts(args) else { return BTreeSet::new() };
    let key = |watched: &WatchedKey| watched.database.unwrap_or(begin).key(&watched.key);
    let mut keys: BTreeSet<Key> = watched.iter().map(key).collect();
    let mut database = begin;
    for command in &commands {
        let Some(spec) = command.first().and_then(|name| super::table::find(name)) else {
            continue;
        };
        keys.extend(spec.stored_keys(command, database));
        if let ("select", Some(input)) = (spec.name, command.get(1)) {
            database = Database::parse(input).unwrap_or(database);
        }
    }
    keys
}

/// Builds a command that replaces a queued one and replies with the error `text`.
#[must_use]
pub fn refused(text: String) -> Vec<Bytes> {
    vec![REFUSED.into(), text.into()]
}

fn refuse(_: &mut Execution, args: &[Bytes]) -> CommandResult {
    Err(Stop::Error(args.get(1).map(|text| args::text(text)).unwrap_or_default().into()))
}

fn exec_all(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    const MALFORMED: Failure = Failure::Borrowed("ERR the transaction cannot be read");
    let (watched, commands) = parts(args).ok_or(MALFORMED)?;
    if group::is_key_batch(args) {
        return group::execute(exec, &commands);
    }
    for WatchedKey { database, key, version } in watched {
        let has_changed = |exec: &mut Execution| {
            Ok(exec.version(&key)? != version || hashes::expire_fields(exec, &key)?)
        };
        let has_changed = match database {
            Some(database) => exec.within(database, has_changed)?,
            None => has_changed(exec)?,
        };
        if has_changed {
            return Ok(Frame::NilArray);
        }
    }
    let mut budget = budget::TransactionBudget::new(exec);
    let rolls_back = commands.first().is_some_and(|first| *first == [ROLLBACK_ON_ERROR]);
    let replies = commands.iter().map(|command| match budget.execute(exec, command) {
        Ok(Frame::Error(text)) if rolls_back => Err(Stop::Error(text)),
        other => other,
    });
    Ok(Frame::Array(replies.collect::<Result<_, _>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn shared_arguments_are_read_back_and_damaged_ones_cause_no_panic(
            commands in vec(vec("-?[0-3]{0,2}".prop_map(Bytes::from), 1..4), 0..4),
            lost: prop::sample::Index,
        ) {
            let mut args = shared_arguments(&[], &commands);
            prop_assert_eq!(parts(&args), Some((Vec::new(), commands.clone())));
            args.remove(lost.index(args.len()));
            prop_assert_ne!(parts(&args), Some((Vec::new(), commands)));
        }
    }
}
