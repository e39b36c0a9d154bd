//! Bulk read of all keys of a cluster with `DYNAMO DUMP`.
//!
//! The ring is split into slices, and several are read concurrently. Each slice is requested from
//! one of its replicas, which reads the values locally and compares them with the other replicas'
//! listings. Slices rotate among the replicas, and fail over to the next one.

use super::{
    ATTEMPTS_MAX, CopyCounts, KeyReceiver, QueuedKey, REPLY_TIMEOUT, RETRY_DELAY, Servers,
    fetch_all, is_transient, key_queue,
};
use crate::{
    common::plural::plural,
    config::{Cluster, Node},
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use futures::future::{join_all, try_join_all};
use simpledynamo_data::rdb::FragmentWriter;
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::{sync::mpsc, time::sleep};

/// The number of ring slices that are read concurrently.
const READERS: usize = 16;
/// The ring is split into `2^SLICE_BITS` slices.
const SLICE_BITS: u32 = 7;
const QUEUED_PAGES: usize = 2 * READERS;

/// A batch of keys in RDB encoding.
pub(crate) struct KeysPage {
    pub(crate) bytes: Vec<u8>,
    pub(crate) keys: u64,
}

pub(crate) fn page_queue() -> (mpsc::Sender<KeysPage>, mpsc::Receiver<KeysPage>) {
    mpsc::channel(QUEUED_PAGES)
}

pub(crate) async fn read_cluster(
    cluster: &Cluster,
    pages: mpsc::Sender<KeysPage>,
) -> Result<(), Failure> {
    if !all_support_dump(cluster).await {
        let (keys, found) = key_queue(cluster.limits.value_bytes);
        let servers = Servers::Cluster(cluster);
        let fetch = async {
            // Moved here, so that the queue closes when this block ends.
            let keys = keys;
            let counts = CopyCounts::default();
            fetch_all(&servers, &keys, &counts).await?;
            match counts.failed.into_inner() {
                0 => Ok(()),
                failed => Err(Failure::new(format!("{} cannot be read", plural(failed, "key")))),
            }
        };
        return tokio::try_join!(fetch, pack(found, &pages)).map(|_| ());
    }
    let (ring, slices) = (cluster.ring(), AtomicU64::new(0));
    let readers = (0..READERS).map(|_| {
        let (clients, silent) = Default::default();
        SliceReader { cluster, ring: &ring, clients, silent }.run(&slices, &pages)
    });
    try_join_all(readers).await.map(|_| ())
}

/// Whether all reachable nodes support `DYNAMO DUMP`. Older versions do not.
async fn all_support_dump(cluster: &Cluster) -> bool {
    let password = cluster.password.as_ref().map(|password| password.0.as_str());
    let probes = cluster.nodes.iter().map(|node| async move {
        let mut client = Client::connect(node, password).await.ok()?;
        client.call(&[b"DYNAMO", b"DUMP", b"0", b"0"], REPLY_TIMEOUT).await.ok()
    });
    let unknown = |reply| matches!(reply, Some(Reply::Error(text)) if text.starts_with("ERR unknown subcommand"));
    !join_all(probes).await.into_iter().any(unknown)
}

/// Packs individually dumped keys into pages.
async fn pack(found: KeyReceiver, pages: &mpsc::Sender<KeysPage>) -> Result<(), Failure> {
    let mut taken: Vec<QueuedKey> = Vec::new();
    while found.take(&mut taken).await {
        let mut keys = FragmentWriter::default();
        for (dumped, _) in taken.drain(..) {
            if !keys.add_dumped(dumped.database, &dumped.key, dumped.expires_at, &dumped.dump) {
                return Err(Failure::new("a node returned an invalid dump"));
            }
        }
        let (bytes, keys) = keys.end();
        if pages.send(KeysPage { bytes, keys }).await.is_err() {
            break;
        }
    }
    Ok(())
}

struct SliceReader<'a> {
    cluster: &'a Cluster,
    ring: &'a Ring,
    clients: BTreeMap<NodeId, Client>,
    /// Nodes that did not answer. They are retried only when no other replica is left.
    silent: BTreeSet<NodeId>,
}

impl SliceReader<'_> {
    async fn run(
        mut self,
        slices: &AtomicU64,
        pages: &mpsc::Sender<KeysPage>,
    ) -> Result<(), Failure> {
        loop {
            let slice = slices.fetch_add(1, Relaxed);
            if slice >> SLICE_BITS > 0 {
                return Ok(());
            }
            let first = slice << (u64::BITS - SLICE_BITS);
            let last = first | u64::MAX >> SLICE_BITS;
            let mut from = Some(first);
            while let Some(at) = from {
                let (page, next) = self.with_retries(slice, at, last).await?;
                if page.keys > 0 && pages.send(page).await.is_err() {
                    return Ok(());
                }
                from = next;
            }
        }
    }

    /// Fetches the next page from any replica. Also returns the position to continue from.
    async fn with_retries(
        &mut self,
        slice: u64,
        from: u64,
        to: u64,
    ) -> Result<(KeysPage, Option<u64>), Failure> {
        let segment = self.ring.segments().into_iter().find(|(_, end, _)| *end >= from);
        let mut replicas = segment.map_or_else(Vec::new, |it| self.ring.preference_list(it.2));
        let turn = usize::try_from(slice).unwrap_or(0) % replicas.len().max(1);
        replicas.rotate_left(turn);
        let mut why = String::new();
        for _ in 0..ATTEMPTS_MAX {
            if replicas.iter().all(|id| self.silent.contains(id)) {
                self.silent.clear();
                sleep(RETRY_DELAY).await;
            }
            let Some(id) = replicas.iter().find(|id| !self.silent.contains(id)) else { break };
            let node = self.cluster.node(*id)?;
            match self.query(node, from, to).await {
                Ok(Reply::Error(text)) if is_transient(&text) => why = text,
                Ok(reply) => return read(reply),
                Err(error) => why = format!("{}: {error}", node.client),
            }
            self.clients.remove(id);
            self.silent.insert(*id);
        }
        Err(Failure::new(format!("a part of the ring cannot be read; {why}")))
    }

    async fn query(&mut self, node: &Node, from: u64, to: u64) -> io::Result<Reply> {
        let client = match self.clients.entry(node.id) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                let password = self.cluster.password.as_ref().map(|it| it.0.as_str());
                entry.insert(Client::connect(node, password).await?)
            }
        };
        let [from, to] = [from, to].map(|position| position.to_string());
        client.call(&[b"DYNAMO", b"DUMP", from.as_bytes(), to.as_bytes()], REPLY_TIMEOUT).await
    }
}

fn read(reply: Reply) -> Result<(KeysPage, Option<u64>), Failure> {
    let parts = match reply {
        Reply::Array(parts) => <[Reply; 3]>::try_from(parts).map_err(Reply::Array),
        other => Err(other),
    };
    match parts {
        Ok([Reply::Bulk(next), Reply::Integer(keys), Reply::Bulk(Some(bytes))]) => {
            let next = next.and_then(|next| String::from_utf8(next).ok()?.parse().ok());
            Ok((KeysPage { bytes, keys: keys.unsigned_abs() }, next))
        }
        Ok(parts) => Err(Failure::new(format!(
            "unexpected reply from a node: {:.200}",
            format!("{parts:?}")
        ))),
        Err(other) => Err(Failure::new(format!(
            "unexpected reply from a node: {:.200}",
            format!("{other:?}")
        ))),
    }
}
