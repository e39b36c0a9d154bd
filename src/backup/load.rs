//! Writes a collection that is too large for `RESTORE` to the cluster, with `DYNAMO LOAD`.

use super::{
    ATTEMPTS_MAX, BUSY_PATIENCE, CopyCounts, DumpedKey, RETRY_DELAY, connect_to_any,
    existing::RefusedKey, explain_refusal, is_transient, reply_timeout,
};
use crate::{
    client::busy::{Backoff, is_busy},
    config::Cluster,
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::value::{
    Datum,
    page::{ChildNode, Element, TreeNode},
    root::PagedRoot,
};
use std::{io, sync::atomic::Ordering::Relaxed, time::Duration};
use tokio::time::sleep;

/// The size at which a command ends, unless the cluster's limits are lower.
const COMMAND_BYTES: usize = 512 * 1024;
/// The memory that a node counts for the two arguments of an element, beyond their bytes.
const ELEMENT_OVERHEAD: usize = 128;

enum LoadError {
    Broken(io::Error),
    Refused(String),
}

/// Stores the key `dumped` with the contents `paged`, and counts the outcome, or returns the
/// key if it exists. The first attempt goes to the node at `index`. Fails only if no node answers.
pub(super) async fn store_large<'a>(
    (cluster, index): (&Cluster, usize),
    (dumped, paged): (&'a DumpedKey, &Datum),
    counts: &CopyCounts,
    replace: bool,
) -> Result<Option<RefusedKey<'a>>, Failure> {
    let command_bytes = COMMAND_BYTES.min(cluster.limits.inline_bytes() + cluster.limits.key_bytes);
    let (mut why, mut may_have_committed) = (String::new(), false);
    let limit = reply_timeout(cluster);
    let mut backoff = None;
    let mut attempt = 0;
    while attempt < ATTEMPTS_MAX {
        // Closing the connection abandons a failed attempt.
        let client = connect_to_any(cluster, index + attempt).await?;
        let mut loader =
            KeyLoader { client, dumped, counts, command_bytes, limit, is_committing: false };
        why = match loader.load(paged, replace).await {
            Ok(()) => {
                counts.stored(dumped.expires_at);
                return Ok(None);
            }
            Err(LoadError::Refused(text)) if ErrorCode::BusyKey.matches(&text) => {
                return Ok(Some(RefusedKey { dumped, is_repeated: may_have_committed }));
            }
            Err(LoadError::Refused(text)) if is_busy(&text) => {
                drop(loader);
                if backoff.get_or_insert_with(|| Backoff::new(BUSY_PATIENCE)).pause().await {
                    continue;
                }
                why = text;
                break;
            }
            Err(LoadError::Refused(text)) if is_transient(&text) => text,
            Err(LoadError::Refused(text)) => {
                why = explain_refusal(&text);
                break;
            }
            Err(LoadError::Broken(error)) => error.to_string(),
        };
        attempt += 1;
        may_have_committed |= loader.is_committing;
        drop(loader);
        sleep(RETRY_DELAY).await;
    }
    counts.fail(&dumped.key, &why);
    Ok(None)
}

struct KeyLoader<'a> {
    client: Client,
    dumped: &'a DumpedKey,
    counts: &'a CopyCounts,
    command_bytes: usize,
    /// The wait for each reply.
    limit: Duration,
    is_committing: bool,
}

impl KeyLoader<'_> {
    async fn load(&mut self, paged: &Datum, replace: bool) -> Result<(), LoadError> {
        let Some(PagedRoot { header, trees, .. }) = paged.root() else {
            return Err(LoadError::Refused("it is not a collection".to_owned()));
        };
        self.client.select(self.dumped.database, self.limit).await.map_err(LoadError::Broken)?;
        let mut begin = vec![paged.kind_name().as_bytes()];
        begin.extend(replace.then_some(&b"REPLACE"[..]));
        self.step(b"BEGIN", &begin).await?;
        for tree in trees {
            self.send_tree(tree).await?;
        }
        let elements = trees.iter().map(|tree| tree.count()).sum::<usize>().to_string();
        let expiry = self.dumped.expires_at.unwrap_or(0).to_string();
        self.is_committing = true;
        self.step(b"COMMIT", &[header, elements.as_bytes(), expiry.as_bytes()]).await
    }

    async fn send_tree(&mut self, tree: &TreeNode) -> Result<(), LoadError> {
        let mut leaves = Vec::new();
        let separator_bytes = collect_leaves(tree, &mut leaves).to_string();
        self.step(b"TREE", &[separator_bytes.as_bytes()]).await?;
        let mut elements = leaves.into_iter().flatten().peekable();
        while elements.peek().is_some() {
            let (mut args, mut bytes) = (Vec::new(), 0);
            while bytes + args.len() / 2 * ELEMENT_OVERHEAD < self.command_bytes
                && let Some(element) = elements.next()
            {
                args.extend([&element.key[..], &element.value[..]]);
                bytes += element.size();
            }
            self.step(b"ADD", &args).await?;
            self.counts.large_bytes.fetch_add(bytes as u64, Relaxed);
        }
        Ok(())
    }

    async fn step(&mut self, name: &[u8], args: &[&[u8]]) -> Result<(), LoadError> {
        let command = [&[&b"DYNAMO"[..], b"LOAD", &self.dumped.key, name], args].concat();
        match self.client.call(&command, self.limit).await.map_err(LoadError::Broken)? {
            Reply::Simple(_) => Ok(()),
            Reply::Error(text) => Err(LoadError::Refused(text)),
            other => Err(LoadError::Refused(format!("unexpected reply {other:?}"))),
        }
    }
}

/// Appends the leaves of a tree without pages. Returns the length of its longest separator.
fn collect_leaves<'a>(node: &'a TreeNode, leaves: &mut Vec<&'a [Element]>) -> usize {
    leaves.push(node.elements());
    let below = node.links().iter().map(|link| match &link.child {
        ChildNode::Unsealed(child) => collect_leaves(child, leaves).max(link.separator.len()),
        // The node would refuse the commit, because elements are missing.
        ChildNode::Page(_) => 0,
    });
    below.max().unwrap_or(0)
}
