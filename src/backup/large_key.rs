//! Backup of a large collection without a snapshot: reads its pages under one pinned root, and
//! starts again if they are gone.

use super::{
    PAGE_LOST,
    replicas::{ReplicaClients, unexpected},
    spool::{PageFetch, PagesByName, Spool, SpooledKey, unreadable},
};
use crate::local::{client::Reply, failure::Failure};
use simpledynamo_data::value::{Key, key_groups::dump_arguments};
use simpledynamo_protocol::{
    pages::{PageName, TreeNode},
    ring::NodeId,
};
use std::sync::Arc;
use tokio::time::Instant;

/// The most roots under which a key is read.
const ROOTS_MAX: usize = 4;
/// The most pages in one request.
const NAMES_MAX: usize = 256;

pub(super) struct LargeKeyReader<'a, 'c> {
    pub(super) clients: &'a mut ReplicaClients<'c>,
    pub(super) replicas: &'a [NodeId],
    pub(super) key: &'a Key,
    /// When the current root was read.
    pub(super) read_at: Instant,
}

pub(super) enum RootError {
    /// No replica has one of the root's pages.
    Outdated,
    Other(Failure),
}

impl From<Failure> for RootError {
    fn from(failure: Failure) -> RootError {
        RootError::Other(failure)
    }
}

impl LargeKeyReader<'_, '_> {
    /// Returns `None` if the key has been deleted meanwhile.
    pub(super) async fn read(mut self, spool: Spool<'_>) -> Result<Option<SpooledKey>, Failure> {
        let key = self.key;
        for _ in 0..ROOTS_MAX {
            self.read_at = Instant::now();
            let datum = match self.call(b"ROOT", &[]).await? {
                Reply::Bulk(None) => return Ok(None),
                Reply::Bulk(Some(bytes)) => postcard::from_bytes(&bytes),
                other => return Err(unexpected(&other)),
            };
            let datum = datum.map_err(|_| unreadable(key, "its root is malformed"))?;
            match spool.encode(key, datum, &mut self).await {
                Ok(spooled) => return Ok(Some(spooled)),
                Err(RootError::Outdated) => {}
                Err(RootError::Other(failure)) => return Err(failure),
            }
        }
        Err(unreadable(key, PAGE_LOST))
    }

    async fn call(&mut self, subcommand: &[u8], rest: &[&[u8]]) -> Result<Reply, Failure> {
        let (name, database) = dump_arguments(self.key);
        let command = [&[b"DYNAMO", subcommand, name, database.as_bytes()], rest].concat();
        self.clients.call(self.replicas, &command).await
    }

    /// Requests pages, which also renews the pin of the root.
    async fn request(&mut self, names: &[PageName]) -> Result<Reply, Failure> {
        let age = self.read_at.elapsed().as_millis().to_string();
        let names = postcard::to_vec(names).map_err(|it| unreadable(self.key, &it.to_string()));
        self.call(b"PAGES", &[age.as_bytes(), &names?]).await
    }
}

impl PageFetch for LargeKeyReader<'_, '_> {
    type Error = RootError;

    async fn fetch(&mut self, mut names: &[PageName]) -> Result<PagesByName, RootError> {
        let mut found = PagesByName::new();
        while !names.is_empty() {
            let pages = match self.request(names.get(..NAMES_MAX).unwrap_or(names)).await? {
                Reply::Bulk(None) => return Err(RootError::Outdated),
                Reply::Array(pages) if !pages.is_empty() => pages,
                other => return Err(unexpected(&other).into()),
            };
            for page in pages {
                let (Reply::Bulk(Some(bytes)), Some(name)) = (&page, names.split_off_first())
                else {
                    return Err(unexpected(&page).into());
                };
                let node = TreeNode::decode_page(&bytes.as_slice().into());
                let node = node.ok_or_else(|| unreadable(self.key, "invalid page"))?;
                found.insert(*name, Arc::new(node));
            }
        }
        Ok(found)
    }

    async fn pin(&mut self) -> Result<(), RootError> {
        Ok(self.request(&[]).await.map(drop)?)
    }
}
