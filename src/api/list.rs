//! Entity listings: the names of one type, from a scan of the cluster's keys.

use super::{
    Failed, Ring,
    requests::{ApiRequest, ScanRequest},
};
use futures::{StreamExt, TryStreamExt, stream};
use simpledynamo_data::entity;
use simpledynamo_protocol::{command::Reply, record::Key};
use tokio::sync::oneshot;

/// The number of keys that are read at the same time.
const CONCURRENCY: usize = 32;

/// The names of the entities of a type, returned by [`Ring::list`].
pub struct EntityNames {
    ring: Ring,
    prefix: String,
    /// `None` once all keys are scanned.
    cursor: Option<u64>,
    /// The keys of the last scan request, of which the next may repeat some.
    previous: Vec<Key>,
    names: Vec<String>,
}

impl EntityNames {
    pub(super) fn new(ring: Ring, type_name: &str) -> EntityNames {
        let (prefix, cursor) = (format!("{type_name}/"), Some(0));
        EntityNames { ring, prefix, cursor, previous: Vec::new(), names: Vec::new() }
    }

    /// Returns the next name, or `None` after the last. An entity that exists throughout the
    /// listing is returned once.
    ///
    /// # Errors
    /// No quorum answered in time. Another call continues at the same position.
    pub async fn next(&mut self) -> Result<Option<String>, Failed> {
        while let Some(cursor) = self.cursor.filter(|_| self.names.is_empty()) {
            let (prefix, (reply, page)) = (self.prefix.clone(), oneshot::channel());
            // If the node has stopped, `reply` is dropped.
            let _ = self.ring.link.requests.send(ApiRequest::Scan(ScanRequest {
                prefix,
                cursor,
                reply,
            }));
            let (mut keys, next) =
                page.await.map_err(|_| Failed::node_ended())?.map_err(Failed::of)?;
            keys.sort_unstable();
            let new = keys.iter().filter(|key| self.previous.binary_search(key).is_err());
            let names: Vec<_> = new.map(|key| self.name_if_entity(key.clone())).collect();
            let names: Vec<_> = stream::iter(names).buffered(CONCURRENCY).try_collect().await?;
            self.names = names.into_iter().flatten().collect();
            (self.cursor, self.previous) = (next, keys);
        }
        Ok(self.names.pop())
    }

    /// Collects the remaining names, sorted.
    ///
    /// # Errors
    /// No quorum answered in time.
    pub async fn all(mut self) -> Result<Vec<String>, Failed> {
        let mut names = Vec::new();
        while let Some(name) = self.next().await? {
            names.push(name);
        }
        names.sort_unstable();
        Ok(names)
    }

    /// A key may hold another data type, or an entity that has ended and still has messages.
    async fn name_if_entity(&self, key: Key) -> Result<Option<String>, Failed> {
        let exists = self.ring.send(key.clone(), entity::exists(&key)).await? == Reply::Int(1);
        Ok(entity::names(&key).filter(|_| exists).map(|(_, name)| name.to_owned()))
    }
}
