//! Linearizable reads and updates of the catalog's reserved keys.

use crate::state::Shared;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use simpledynamo_actors::messages::{Execute, errors};
use simpledynamo_config::catalog::{decode, encode};
use simpledynamo_data::{
    common::args::Failure,
    operation::{Command, Condition, Expiry, Reply},
    value::{Key, Value},
};
use simpledynamo_protocol::outcome::Outcome;
use tokio::sync::oneshot;

/// The part of a compare-and-set request that is neither its old nor its new value.
const ENVELOPE_BYTES: usize = 2_048;
const UNREADABLE: Failure =
    Failure::Borrowed("ERR this node cannot read the cluster's catalog: upgrade the node");

/// The size limit of a reserved key's value. One message must hold its old and its new value.
pub(super) fn bytes_max(shared: &Shared) -> usize {
    let limits = &shared.settings.limits;
    limits.inline_bytes().min(limits.frame_bytes.saturating_sub(ENVELOPE_BYTES) / 2)
}

async fn execute(shared: &Shared, key: &Key, command: Command) -> Outcome<Reply> {
    let (reply, completed) = oneshot::channel();
    let is_read = command.is_read();
    shared.node.execute.do_send(Execute { key: key.clone(), command, keep: false, reply });
    match errors::into_outcome(completed.await.ok(), is_read)? {
        Reply::Error(text) => Err(text.into()),
        reply => Ok(reply),
    }
}

/// Returns the stored bytes and their decoding, which is the default for an absent key.
pub(super) async fn read_raw<T: DeserializeOwned + Default>(
    shared: &Shared,
    key: &Key,
) -> Outcome<(Option<Value>, T)> {
    match execute(shared, key, Command::Get).await? {
        Reply::Nil => Ok((None, T::default())),
        Reply::Bulk(bytes) => {
            decode(&bytes).map(|value| (Some(bytes), value)).ok_or(UNREADABLE.into())
        }
        _ => Err(UNREADABLE.into()),
    }
}

pub(super) async fn read<T: DeserializeOwned + Default>(shared: &Shared, key: &Key) -> Outcome<T> {
    read_raw(shared, key).await.map(|(_, value)| value)
}

/// Replaces the bytes `old` of a key. Returns `false` if the key has other bytes.
pub(super) async fn compare_and_set(
    shared: &Shared,
    key: &Key,
    old: Option<Value>,
    new: Vec<u8>,
) -> Outcome<bool> {
    if new.len() > bytes_max(shared) {
        return Err("ERR the catalog is larger than this node's limits allow".into());
    }
    let condition = old.map_or(Condition::IfAbsent, Condition::IfEquals);
    let set = Command::Set { value: new.into(), condition, expiry: Expiry::Clear, get: false };
    Ok(execute(shared, key, set).await? == Reply::Ok)
}

/// Updates a key. `edit` returns the new bytes, or `None` to keep the old ones. It is called again
/// after each conflict.
pub(super) async fn update<T: DeserializeOwned + Default>(
    shared: &Shared,
    key: &Key,
    mut edit: impl FnMut(T) -> Option<Vec<u8>>,
) -> Outcome<()> {
    loop {
        let (old, decoded) = read_raw(shared, key).await?;
        let Some(new) = edit(decoded) else { return Ok(()) };
        if compare_and_set(shared, key, old, new).await? {
            return Ok(());
        }
    }
}

/// Raises every copy to at least the version that this node has applied.
pub(super) async fn write_copies(shared: &Shared) -> Outcome<()> {
    let catalog = &shared.catalog.get();
    let (contents, version) = (&encode(&**catalog), &encode(&catalog.version));
    let writes = shared.catalog.copies.iter().map(|copy| async move {
        for (key, bytes) in [(&copy.contents, contents), (&copy.version, version)] {
            update(shared, key, |old: u64| (old < catalog.version).then(|| bytes.clone())).await?;
        }
        Ok(())
    });
    join_all(writes).await.into_iter().collect()
}
