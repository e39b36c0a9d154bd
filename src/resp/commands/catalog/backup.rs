//! `DYNAMO CATALOG`: exports the catalog for a backup, and restores its users and settings.

use super::{
    change::{ChangeKind, change, detached},
    renewal, store,
};
use crate::state::{Action, Call, Shared};
use futures::future::try_join_all;
use simpledynamo_config::catalog::{
    Catalog, CatalogBackup, decode, encode, keys,
    scripts::{BUCKETS, ScriptBucket},
};
use simpledynamo_data::{
    common::args::{self, Failure},
    frame::Frame,
};
use simpledynamo_protocol::outcome::Outcome;
use std::{collections::BTreeMap, rc::Rc};

/// `DUMP` replies with the encoded [`CatalogBackup`], or nil. `RESTORE <catalog> [REPLACE]` replies
/// 1, or 0 if it keeps the users and settings that the cluster already has.
pub(crate) fn catalog(call: &mut Call<'_>) -> Result<Action, Failure> {
    if !call.session.user.is_unrestricted() {
        return Err("NOPERM only a user with all permissions may run 'dynamo|catalog'".into());
    }
    let (shared, client) = (Rc::clone(call.shared), call.session.id);
    let (payload, replace) = match call.args {
        [_, _, verb] if args::is(verb, "DUMP") => {
            return Ok(detached(async move { dump(&shared).await }));
        }
        [_, _, verb, payload] if args::is(verb, "RESTORE") => (payload, false),
        [_, _, verb, payload, option]
            if args::is(verb, "RESTORE") && args::is(option, "REPLACE") =>
        {
            (payload, true)
        }
        _ => return Err(args::SYNTAX),
    };
    let saved: Catalog = decode(payload).ok_or("ERR the payload is not a catalog")?;
    Ok(detached(async move {
        let edit = |catalog: &mut Catalog| {
            let may_restore = replace || (catalog.users.is_none() && catalog.settings.is_empty());
            if may_restore {
                catalog.users = saved.users.clone().or(catalog.users.take());
                catalog.settings.extend(saved.settings.clone());
            }
            Ok(Frame::flag(may_restore))
        };
        change(&shared, ChangeKind::Users { client: Some(client) }, edit).await
    }))
}

async fn dump(shared: &Rc<Shared>) -> Outcome {
    renewal::renew_by_read(shared).await?;
    let catalog = (*shared.catalog.get()).clone();
    let read = |number| async move {
        store::read::<ScriptBucket>(shared, &keys::bucket(number)).await.map(|it| (number, it))
    };
    let mut scripts = BTreeMap::from_iter(try_join_all((0..BUCKETS).map(read)).await?);
    scripts.retain(|_, bucket| bucket.scripts(catalog.script_generation).next().is_some());
    if catalog.version == 0 && scripts.is_empty() {
        return Ok(Frame::Nil);
    }
    let backup = CatalogBackup { scripts, catalog };
    Ok(Frame::Bulk(encode(&backup).into()))
}
