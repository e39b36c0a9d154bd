//! Commands on the expiry of hash fields: `HEXPIRE`, `HTTL`, `HPERSIST` and their variants, and
//! `HGETEX`, `HSETEX` and `HGETDEL`.

use super::{
    arity_error, cost,
    execution::{CommandResult, Execution, Stop},
    expiry::ExpiryUnit::{self, AtMillis, AtSeconds, Millis, Seconds},
    field_options::{self, ExpiryOption, FieldOptions},
    hashes::{GROUP, get_fields, read_hash, write_hash},
    notifications::{EventBuilder, Notify},
    spec::{CommandHandler, CommandSpec, reader, writer},
};
use crate::{
    acl::KeyAccess,
    frame::Frame,
    types::{
        Hash,
        tree::{Paging, TreeResult, try_count, try_each, try_map},
    },
    value::WallMillis,
};
use bytes::Bytes;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("hexpire", -6, |exec, args| hexpire(exec, args, Seconds))
        .access(KeyAccess::WRITE).notify(Notify::Custom(hexpire_events))
        .about(GROUP, "7.4.0", "Sets the expiry of fields in seconds."),
    writer("hpexpire", -6, |exec, args| hexpire(exec, args, Millis))
        .access(KeyAccess::WRITE).notify(Notify::Custom(hexpire_events))
        .about(GROUP, "7.4.0", "Sets the expiry of fields in milliseconds."),
    writer("hexpireat", -6, |exec, args| hexpire(exec, args, AtSeconds))
        .access(KeyAccess::WRITE).notify(Notify::Custom(hexpire_events))
        .about(GROUP, "7.4.0", "Sets the expiry of fields to a Unix time in seconds."),
    writer("hpexpireat", -6, |exec, args| hexpire(exec, args, AtMillis))
        .access(KeyAccess::WRITE).notify(Notify::Custom(hexpire_events))
        .about(GROUP, "7.4.0", "Sets the expiry of fields to a Unix time in milliseconds."),
    reader("httl", -5, |exec, args| httl(exec, args, Seconds))
        .about(GROUP, "7.4.0", "Returns the seconds until fields expire."),
    reader("hpttl", -5, |exec, args| httl(exec, args, Millis))
        .about(GROUP, "7.4.0", "Returns the milliseconds until fields expire."),
    reader("hexpiretime", -5, |exec, args| httl(exec, args, AtSeconds))
        .about(GROUP, "7.4.0", "Returns the Unix time in seconds at which fields expire."),
    reader("hpexpiretime", -5, |exec, args| httl(exec, args, AtMillis))
        .about(GROUP, "7.4.0", "Returns the Unix time in milliseconds at which fields expire."),
    writer("hpersist", -5, hpersist).allowed_on_full_disk().access(KeyAccess::WRITE)
        .notify(Notify::Custom(hpersist_events))
        .about(GROUP, "7.4.0", "Removes the expiry of fields."),
    writer("hgetex", -5, hgetex).notify(Notify::Custom(hgetex_events))
        .about(GROUP, "8.0.0", "Returns the values of fields, and may change their expiry."),
    writer("hsetex", -6, hsetex).access(KeyAccess::WRITE)
        .notify(Notify::OnChangeWith(hsetex_events))
        .about(GROUP, "8.0.0", "Sets fields of a hash with an expiry."),
    writer("hgetdel", -5, hgetdel).allowed_on_full_disk().notify(Notify::Custom(hgetdel_events))
        .about(GROUP, "8.0.0", "Returns the values of fields, and deletes the fields."),
];

// The replies for one field.
const NO_FIELD: Frame = Frame::Int(-2);
const NO_EXPIRY: Frame = Frame::Int(-1);
const CONDITION_FAILED: Frame = Frame::Int(0);
const CHANGED: Frame = Frame::Int(1);
const DELETED: Frame = Frame::Int(2);

/// The effect of an expiry option on each field.
#[derive(Clone, Copy)]
enum FieldChange {
    Keep,
    Persist,
    Expire(WallMillis, &'static Paging),
    /// The expiry is not in the future.
    Delete,
}

impl FieldChange {
    fn of(option: ExpiryOption, now: WallMillis, exec: &Execution) -> Result<FieldChange, Stop> {
        Ok(match option {
            ExpiryOption::Keep => FieldChange::Keep,
            ExpiryOption::Persist => FieldChange::Persist,
            ExpiryOption::At(at) if at <= now => FieldChange::Delete,
            ExpiryOption::At(at) => {
                FieldChange::Expire(at, exec.context().paging.unwrap_or(&Paging::DEFAULT))
            }
        })
    }

    /// Sets a field to `value`, with this change of its expiry.
    fn set(self, hash: &mut Hash, field: &Bytes, value: &Bytes) -> TreeResult<()> {
        match self {
            FieldChange::Keep => hash.update(field, value),
            FieldChange::Persist => hash.insert(field, value).map(drop),
            FieldChange::Expire(at, paging) => hash.insert_expiring(field, value, at, paging),
            FieldChange::Delete => hash.remove(field).map(drop),
        }
    }
}

/// Checks the key's type, and returns the current time of its hash.
fn hash_time(exec: &mut Execution, key: &[u8]) -> Result<WallMillis, Stop> {
    Ok(read_hash(exec, key)?.time(exec.wall()))
}

fn hexpire(exec: &mut Execution, args: &[Bytes], unit: ExpiryUnit) -> CommandResult {
    let [_, key, ..] = args else { return Err(arity_error(args).into()) };
    let now = hash_time(exec, key)?;
    let (at, only, fields) = field_options::of_hexpire(args, unit, now)?;
    let change = FieldChange::of(ExpiryOption::At(at), now, exec)?;
    let replies = write_hash(exec, key, fields.len(), |hash| {
        try_map(fields, |field| {
            let Some((value, current)) = hash.get_with_expiry(field)? else { return Ok(NO_FIELD) };
            if !only.allows(current, at) {
                return Ok(CONDITION_FAILED);
            }
            if current != Some(at) {
                change.set(hash, field, &value)?;
            }
            Ok(if at <= now { DELETED } else { CHANGED })
        })
    })?;
    Ok(Frame::Array(replies))
}

fn httl(exec: &mut Execution, args: &[Bytes], unit: ExpiryUnit) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(arity_error(args).into()) };
    let hash = read_hash(exec, key)?;
    let fields = field_options::only_fields(rest)?;
    let now = hash.time(exec.wall());
    let reply = |field: &Bytes| {
        Ok(match (hash.get_with_expiry(field)?, unit) {
            (None, _) => NO_FIELD,
            (Some((_, None)), _) => NO_EXPIRY,
            (Some((_, Some(at))), Seconds) => Frame::count(at.saturating_sub(now).div_ceil(1_000)),
            (Some((_, Some(at))), Millis) => Frame::count(at.saturating_sub(now)),
            (Some((_, Some(at))), AtSeconds) => Frame::count(at.div_ceil(1_000)),
            (Some((_, Some(at))), AtMillis) => Frame::count(at),
        })
    };
    Ok(Frame::Array(try_map(fields, reply)?))
}

fn hpersist(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(arity_error(args).into()) };
    exec.read::<Hash>(key)?;
    let fields = field_options::only_fields(rest)?;
    let replies = write_hash(exec, key, fields.len(), |hash| {
        try_map(fields, |field| match hash.get_with_expiry(field)? {
            None => Ok(NO_FIELD),
            Some((_, None)) => Ok(NO_EXPIRY),
            Some((value, Some(_))) => hash.insert(field, &value).map(|_| CHANGED),
        })
    })?;
    Ok(Frame::Array(replies))
}

fn hgetdel(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(arity_error(args).into()) };
    exec.read::<Hash>(key)?;
    take_fields(exec, key, field_options::only_fields(rest)?)
}

/// Deletes fields, and replies with their values.
fn take_fields(exec: &mut Execution, key: &[u8], fields: &[Bytes]) -> CommandResult {
    let values = write_hash(exec, key, fields.len(), |hash| {
        try_map(fields, |field| {
            let value = hash.get(field)?;
            hash.remove(field)?;
            Ok(Frame::bulk_or_nil(value.as_ref()))
        })
    })?;
    Ok(Frame::Array(values))
}

fn hgetex(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, ..] = args else { return Err(arity_error(args).into()) };
    let now = hash_time(exec, key)?;
    let FieldOptions { expiry, fields, .. } = field_options::of_hgetex(args, now)?;
    let change = FieldChange::of(expiry.unwrap_or(ExpiryOption::Keep), now, exec)?;
    if let FieldChange::Delete = change {
        return take_fields(exec, key, fields);
    }
    let reply = get_fields(exec, key, fields)?;
    if expiry.is_some() {
        write_hash(exec, key, fields.len(), |hash| {
            try_each(cost::distinct(fields), |field| {
                hash.get(field)?.map_or(Ok(()), |value| change.set(hash, field, &value))
            })
        })?;
    }
    Ok(reply)
}

fn hsetex(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, ..] = args else { return Err(arity_error(args).into()) };
    // As in Redis, an error in the arguments takes precedence over the key's type.
    field_options::of_hsetex(args, exec.wall())?;
    let now = hash_time(exec, key)?;
    let FieldOptions { expiry, must_exist, fields } = field_options::of_hsetex(args, now)?;
    let change = FieldChange::of(expiry.unwrap_or(ExpiryOption::Persist), now, exec)?;
    let (pairs, _) = fields.as_chunks::<2>();
    if let Some(must_exist) = must_exist {
        let hash = read_hash(exec, key)?;
        if try_count(pairs, |[field, _]| Ok(hash.get(field)?.is_some() != must_exist))? > 0 {
            return Ok(Frame::Int(0));
        }
    }
    write_hash(exec, key, pairs.len(), |hash| {
        try_each(pairs, |[field, value]| change.set(hash, field, value))
    })?;
    Ok(Frame::Int(1))
}

/// Emits an event if the reply for any field passes `test`.
fn emit_if_any(events: &mut EventBuilder<'_>, name: &'static str, test: fn(&Frame) -> bool) {
    if events.reply.clone().into_parts().is_some_and(|replies| replies.iter().any(test)) {
        events.emit(name, 1);
    }
}

fn hexpire_events(events: &mut EventBuilder<'_>) {
    emit_if_any(events, "hexpire", |reply| *reply == CHANGED);
    emit_if_any(events, "hdel", |reply| *reply == DELETED);
}

fn hpersist_events(events: &mut EventBuilder<'_>) {
    emit_if_any(events, "hpersist", |reply| *reply == CHANGED);
}

fn hgetdel_events(events: &mut EventBuilder<'_>) {
    emit_if_any(events, "hdel", |reply| *reply != Frame::Nil);
}

fn hgetex_events(events: &mut EventBuilder<'_>) {
    let name = match field_options::of_hgetex(events.args, events.wall).map(|it| it.expiry) {
        Ok(Some(ExpiryOption::At(at))) if at <= events.wall => "hdel",
        Ok(Some(ExpiryOption::At(_))) => "hexpire",
        Ok(Some(ExpiryOption::Persist)) => "hpersist",
        _ => return,
    };
    emit_if_any(events, name, |reply| *reply != Frame::Nil);
}

fn hsetex_events(events: &mut EventBuilder<'_>) {
    events.emit("hset", 1);
    let expiry = field_options::of_hsetex(events.args, events.wall).map(|it| it.expiry);
    if let Ok(Some(ExpiryOption::At(at))) = expiry {
        events.emit(if at <= events.wall { "hdel" } else { "hexpire" }, 1);
    }
    // The command has created the key and deleted it again.
    if events.keys.iter().all(|key| !key.before && !key.after) {
        events.emit_generic("del");
    }
}
