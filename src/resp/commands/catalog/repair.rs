//! Background repair: completes interrupted changes, and stores what only this node knows.

use super::{change::settle, renewal, store, users};
use crate::state::Shared;
use simpledynamo_actors::messages::LocalGet;
use simpledynamo_config::{catalog::decode, users::MergeTime};
use simpledynamo_protocol::node::catalog_lease::EXPIRY_MILLIS;
use simpledynamo_protocol::outcome::Outcome;
use std::{fs::File, rc::Rc, time::Duration};
use tokio::{task::spawn_blocking, time::sleep};

/// Stores the edits of this node's users file.
pub(super) async fn share_local_state(shared: &Rc<Shared>) {
    let (mut time, mut refused) = (MergeTime::Late, None);
    loop {
        // A refusal stands until the file or the catalog changes.
        let file = shared.settings.users.file_state();
        let inputs = || Some((file, shared.catalog.get().version));
        if refused != inputs() {
            time = match users::store_local(shared, time).await {
                Ok(()) => MergeTime::Prompt,
                Err(error) if error.is_permanent() => {
                    if refused.is_none_or(|(refused_file, _)| refused_file != file) {
                        let why = format!(
                            "cannot share this node's users with the cluster: {}",
                            error.text()
                        );
                        log::warn!("{why}");
                        shared.settings.users.set_file_error(Some(why));
                    }
                    refused = inputs();
                    time
                }
                Err(_) => MergeTime::Late,
            };
        }
        sleep(renewal::INTERVAL).await;
    }
}

/// Records durably that the cluster has users, once the node may be left without a copy.
pub(super) async fn mark_users(shared: &Shared) {
    while shared.catalog.get().users.is_none() || shared.ring().is_classic() {
        sleep(renewal::INTERVAL).await;
    }
    let path = shared.catalog.users_marker.clone();
    let create = move || {
        File::create(&path)?;
        path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    };
    if let Ok(Err(error)) = spawn_blocking(create).await {
        log::warn!("cannot create {}: {error}", shared.catalog.users_marker.display());
    }
}

/// Settles a version that stays unsettled in this node's replica of the primary copy. Its writer
/// has crashed, has not learned the outcome, or could not write all copies.
pub(super) async fn complete_changes(shared: &Rc<Shared>) {
    loop {
        let record = shared.node.local_get.send(LocalGet { key: shared.catalog.primary.clone() });
        let version = record.await.ok().flatten().and_then(|it| decode(it.datum.value()?));
        sleep(Duration::from_millis(EXPIRY_MILLIS)).await;
        if version.is_some_and(|version| !shared.catalog.lease().is_settled(version))
            && let Err(error) = complete(shared).await
        {
            log::debug!("cannot complete a change of the catalog yet: {}", error.text());
        }
    }
}

async fn complete(shared: &Rc<Shared>) -> Outcome<()> {
    // The local record may hold a write that was not chosen.
    renewal::apply(shared, store::read(shared, &shared.catalog.primary).await?, None);
    let version = shared.catalog.get().version;
    settle(shared, version).await
}
