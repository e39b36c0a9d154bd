//! Backup and restore of the catalog: users, settings, scripts and function libraries.

use super::{
    CopyCounts, KeysPage,
    replicas::{ReplicaClients, unexpected},
};
use crate::{
    catalog::{Catalog, CatalogBackup, decode, encode, libraries::split_header},
    client::Reply,
    common::{out, plural::plural},
    config::Cluster,
    local::failure::Failure,
};
use bytes::Bytes;
use simpledynamo_data::rdb;
use simpledynamo_protocol::ring::NodeId;

/// Sends a command to the first node that answers without a transient error.
async fn call(
    clients: &mut ReplicaClients<'_>,
    cluster: &Cluster,
    command: &[&[u8]],
) -> Result<Reply, Failure> {
    let nodes: Vec<NodeId> = cluster.nodes.iter().map(|node| node.id).collect();
    clients.call(&nodes, command).await
}

/// Returns the catalog in RDB encoding, or `None` if the cluster has none. The libraries are
/// repeated in Redis's format, so that Redis loads them too.
pub(super) async fn read(cluster: &Cluster) -> Result<Option<KeysPage>, Failure> {
    let mut clients = ReplicaClients::new(cluster);
    let payload = match call(&mut clients, cluster, &[b"DYNAMO", b"CATALOG", b"DUMP"]).await? {
        Reply::Bulk(Some(payload)) => payload,
        Reply::Bulk(None) => return Ok(None),
        Reply::Error(text) if text.starts_with("NOPERM") => {
            out::note(
                "users, settings, scripts and functions are left out, because `default` lacks \
                 permissions: set `password` in cluster.toml",
            );
            return Ok(None);
        }
        other => return Err(unexpected(&other)),
    };
    let mut bytes = Vec::new();
    rdb::put_auxiliary(&mut bytes, rdb::CATALOG_FIELD, &payload);
    for library in parse(&payload).map_err(Failure::new)?.catalog.libraries.0.values() {
        rdb::put_library(&mut bytes, &library.code);
    }
    Ok(Some(KeysPage { bytes, keys: 0 }))
}

fn parse(payload: &[u8]) -> Result<CatalogBackup, String> {
    decode(payload).ok_or_else(|| "the catalog is unreadable: use a newer `dynamo`".to_owned())
}

/// Returns the catalog if this part of a backup starts with it.
pub(crate) fn in_part(part: &Bytes) -> Result<Option<CatalogBackup>, String> {
    rdb::File::part(part.clone()).catalog().map(|payload| parse(&payload)).transpose()
}

/// Loads function libraries. An existing library is kept unless `replace` is set.
pub(crate) async fn load_libraries(
    cluster: &Cluster,
    codes: impl IntoIterator<Item = impl AsRef<[u8]>>,
    replace: bool,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut clients = ReplicaClients::new(cluster);
    for code in codes {
        let mut command = vec![&b"FUNCTION"[..], b"LOAD"];
        command.extend(replace.then_some(&b"REPLACE"[..]));
        command.push(code.as_ref());
        let header = String::from_utf8_lossy(split_header(code.as_ref()).0);
        let what = format!("the library `{header:.100}`");
        match call(&mut clients, cluster, &command).await? {
            Reply::Error(text) if text.starts_with("ERR Library '") => {
                out::note(format!("{} is already in the cluster", what.escape_debug()));
            }
            Reply::Error(text) => counts.leave_out(&what, &text),
            _ => {}
        }
    }
    Ok(())
}

/// Restores the scripts and libraries.
pub(crate) async fn restore_code(
    cluster: &Cluster,
    backup: &CatalogBackup,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let CatalogBackup { scripts, catalog } = backup;
    let codes = catalog.libraries.0.values().map(|library| &library.code);
    load_libraries(cluster, codes, true, counts).await?;
    let mut clients = ReplicaClients::new(cluster);
    for script in scripts.values().flat_map(|bucket| bucket.scripts(catalog.script_generation)) {
        if let Reply::Error(text) =
            call(&mut clients, cluster, &[b"SCRIPT", b"LOAD", script]).await?
        {
            counts.leave_out("a script", &text);
        }
    }
    Ok(())
}

/// Restores the users and settings if the cluster has none of its own, or with `replace_settings`.
/// They come last, because they may lock this client out.
pub(crate) async fn restore_settings(
    cluster: &Cluster,
    backup: CatalogBackup,
    replace_settings: bool,
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let mut clients = ReplicaClients::new(cluster);
    let Catalog { users, settings, .. } = backup.catalog;
    if users.is_none() && settings.is_empty() {
        if replace_settings {
            out::note("the backup has no users or settings, so the cluster keeps its own");
        }
        return Ok(());
    }
    let of_users = match users {
        Some(_) => "the cluster now has the backup's users",
        None => "the backup has no users, so the cluster keeps its own",
    };
    let of_settings = plural(settings.len(), "setting");
    let payload = encode(&Catalog { users, settings, ..Catalog::default() });
    let mut command = vec![&b"DYNAMO"[..], b"CATALOG", b"RESTORE", &payload];
    command.extend(replace_settings.then_some(&b"REPLACE"[..]));
    match call(&mut clients, cluster, &command).await? {
        Reply::Integer(0) => out::note(
            "the cluster keeps its own users and settings: add --settings to restore the backup's",
        ),
        Reply::Error(text) => counts.leave_out("the catalog of users and settings", &text),
        _ => out::note(format!("{of_users}; {of_settings} restored, and other settings stay")),
    }
    Ok(())
}
