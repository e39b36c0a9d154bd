//! Changes of the catalog's users: by `ACL` commands, and from the users file.

use super::change::{ChangeKind, change, commit};
use crate::state::Shared;
use simpledynamo_config::{
    catalog::Catalog,
    users::{MergeTime, StoredUsers, Users},
};
use simpledynamo_data::common::args::Failure;
use simpledynamo_protocol::outcome::Outcome;
use std::rc::Rc;

const EMPTIED: &str =
    "ERR the users file has become empty, and is ignored; to remove all users, run ACL LOAD";

/// Returns the catalog's users. If it has none yet, it gets those of this node.
fn users_of<'a>(shared: &Shared, catalog: &'a mut Catalog) -> &'a mut StoredUsers {
    let users = &shared.settings.users;
    catalog.users.get_or_insert_with(|| {
        if let Some(file) = users.file_rules() {
            catalog.users_file.record(shared.settings.me, &file);
        }
        users.to_stored()
    })
}

/// Edits the users of the cluster, on behalf of the connection `client`.
pub(crate) async fn edit<T>(
    shared: &Rc<Shared>,
    client: u64,
    edit: impl Fn(&Users) -> Result<T, Failure>,
) -> Outcome<T> {
    change(shared, ChangeKind::Users { client: Some(client) }, |catalog| {
        let stored = users_of(shared, catalog);
        let users = shared.settings.users.scratch_copy(stored);
        let before = users.to_stored();
        let result = edit(&users)?;
        stored.apply_changes(&before, users.to_stored());
        Ok(result)
    })
    .await
}

/// Replaces the users of the cluster by those of the file, as last read.
pub(crate) async fn load_file(shared: &Rc<Shared>, client: u64) -> Outcome<()> {
    let Some(file) = shared.settings.users.file_rules() else { return Ok(()) };
    change(shared, ChangeKind::Users { client: Some(client) }, |catalog| {
        catalog.users = Some(StoredUsers::of_file((*file).clone()));
        catalog.users_file.record(shared.settings.me, &file);
        Ok(())
    })
    .await
}

/// Returns the users for `ACL SAVE`, once the cluster knows that their file will be no edit.
pub(crate) async fn announce_save(shared: &Rc<Shared>) -> Outcome<Users> {
    let announce = |catalog: &mut Catalog| {
        let users = shared.settings.users.scratch_copy(users_of(shared, catalog));
        catalog.users_file.announce_save(&users.saved_rules());
        Ok(users)
    };
    commit(shared, ChangeKind::Users { client: None }, announce).await.map(|(_, users)| users)
}

/// Stores the edits of this node's users file.
pub(crate) async fn store_local(shared: &Rc<Shared>, time: MergeTime) -> Outcome<()> {
    let (users, me, cached) = (&shared.settings.users, shared.settings.me, shared.catalog.get());
    let Some(file) = users.file_rules() else { return Ok(()) };
    if cached.users_file.has_seen(me, &file) || users.file_has_changed() {
        return Ok(());
    }
    let merged = merge_file(shared, time, true).await;
    if cached.users.is_some() && merged.as_ref().is_err_and(|it| it.is_permanent()) {
        // The file is too large for the catalog. Its revocations must still take effect.
        merge_file(shared, time, false).await?;
    }
    merged
}

async fn merge_file(shared: &Rc<Shared>, time: MergeTime, adds_users: bool) -> Outcome<()> {
    let (users, me) = (&shared.settings.users, shared.settings.me);
    let ignored = change(shared, ChangeKind::Users { client: None }, |catalog| {
        users_of(shared, catalog);
        // If the file has changed again, another node may already have merged its newer contents.
        let file = users.current_file_rules();
        let (Some(mut file), Some(stored)) = (file, &mut catalog.users) else { return Ok(0) };
        if catalog.users_file.is_emptied(me, &file) {
            return Err(EMPTIED.into());
        }
        if !adds_users {
            file = stored.without_new_users(&file).into();
        }
        if catalog.users_file.has_seen(me, &file) {
            return Ok(0);
        }
        Ok(catalog.users_file.merge((me, time), &file, stored))
    })
    .await?;
    if ignored > 0 {
        log::warn!(
            "the cluster has newer users than this node's users file, and ignores some of its lines \
             ({ignored}): ACL LOAD at this node replaces all users by those of the file"
        );
    }
    Ok(())
}
