//! The subcommands and arguments of `DYNAMO` that address a whole key group.

use super::{Action, Call, Executor, Failure, args};
use bytes::Bytes;
use simpledynamo_actors::messages::errors;
use simpledynamo_data::operation::Command;
use simpledynamo_data::value::key_groups::{is_group, member_name};
use simpledynamo_data::value::{Key, database::Database};

/// `DYNAMO DELGROUP <prefix>`. It reads no page, so it works on a full disk and a damaged group.
pub(super) fn delete_group(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, prefix] = call.args else { return Err(call.wrong_arguments()) };
    if !call.session.user.is_unrestricted() {
        return Err("NOPERM only a user with all permissions may run 'dynamo|delgroup'".into());
    }
    let key = call.key(prefix)?;
    let register = call.shared.ring().groups().group_of(&key);
    let register = register
        .filter(|it| member_name(it, &key) == Some(b""))
        .ok_or("ERR this is not the prefix of a key group: give all of it, such as bull:mail:")?;
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        executor.commands.execute_on_key(&register, Command::Del).await
    })))
}

/// Whether the arguments are `<register> GROUP`.
pub(super) fn names_whole_group(name: &Bytes, database: &Bytes) -> bool {
    args::is(database, "GROUP") && is_group(name)
}

/// The stored key of `<key> <database>`, or of `<register> GROUP`.
pub(super) fn stored_key(call: &Call<'_>, name: &Bytes, database: &Bytes) -> Result<Key, Failure> {
    if names_whole_group(name, database) {
        if !call.session.user.is_unrestricted() {
            return Err("NOPERM only a user with all permissions may read a whole key group".into());
        }
        let register = Key::from(&name[..]);
        return errors::check_key(&register).map(|()| register);
    }
    let key = Database::parse(database)?.key(name);
    errors::check_key(&key).map(|()| key)
}

/// Like [`stored_key`], but refuses a member, whose pages also hold other keys.
pub(super) fn page_owner(call: &Call<'_>, name: &Bytes, database: &Bytes) -> Result<Key, Failure> {
    let key = stored_key(call, name, database)?;
    if call.shared.ring().groups().group_of(&key).is_some() {
        return Err("ERR the pages of this key belong to its key group".into());
    }
    Ok(key)
}
