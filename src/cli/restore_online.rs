//! Online restore: writes the keys of a backup to a running cluster.
//!
//! An entity resumes its work as soon as it is written, so its topics and receivers must precede
//! it. A file without entities is read once.

use super::{Failure, import::put_entry};
use crate::{
    backup::{
        CopyCounts, catalog,
        file::{BackupPart, BackupReader},
        key_queue, store_all,
    },
    catalog::CatalogBackup,
    config::Cluster,
};
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::{
    entity::topics::is_topic,
    rdb,
    types::{KeyData, StoredEntity},
    value::WallMillis,
};
use std::{collections::BTreeSet, path::Path, rc::Rc, sync::atomic::Ordering::Relaxed};

/// The order in which keys are written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RestorePass {
    IdleKeys,
    FutureTimers,
    PendingWork,
}

impl RestorePass {
    fn of(content: &mut KeyData, now: WallMillis) -> RestorePass {
        let Some(entity) = content.collection::<StoredEntity>() else {
            return RestorePass::IdleKeys;
        };
        let may_be_due = entity.timers.iter().any(|it| it.at <= now || is_topic(&it.name));
        if may_be_due || !entity.outbox.is_empty() {
            RestorePass::PendingWork
        } else if entity.timers.is_empty() {
            RestorePass::IdleKeys
        } else {
            RestorePass::FutureTimers
        }
    }
}

/// Removes an entity's outbox, timers and subscriptions. Returns false for other types.
fn remove_work(content: &mut KeyData) -> bool {
    let Some(entity) = content.collection::<StoredEntity>().map(Rc::make_mut) else { return false };
    entity.outbox.clear();
    entity.timers.clear();
    true
}

pub(super) struct OnlineRestore<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) file: &'a Path,
    pub(super) replace: bool,
    /// Whether entities of the file may overwrite running ones.
    pub(super) replaces_entities: bool,
}

impl OnlineRestore<'_> {
    /// Returns the file's catalog.
    pub(super) async fn run(&self, counts: &CopyCounts) -> Result<Option<CatalogBackup>, Failure> {
        if self.replaces_entities {
            // A running entity would see its topic rewound, or send to a restored receiver. Idle
            // entities are written twice too, because they can get messages until this pass ends.
            let stopped = CopyCounts::default();
            self.copy(&stopped, rdb::may_have_entities, remove_work).await?;
            counts.failed.fetch_add(stopped.failed.into_inner(), Relaxed);
        }
        let now = Clock::system().now().wall;
        let mut later = BTreeSet::new();
        let is_idle = |content: &mut KeyData| match RestorePass::of(content, now) {
            RestorePass::IdleKeys => true,
            pass => {
                later.insert(pass);
                false
            }
        };
        let saved_catalog = self.copy(counts, |_| true, is_idle).await?;
        for pass in later {
            self.copy(counts, rdb::may_have_entities, |it| RestorePass::of(it, now) == pass)
                .await?;
        }
        Ok(saved_catalog)
    }

    /// Writes the values that `select` accepts, with its changes. Returns the file's catalog.
    async fn copy(
        &self,
        counts: &CopyCounts,
        needs_part: fn(&[u8]) -> bool,
        mut select: impl FnMut(&mut KeyData) -> bool,
    ) -> Result<Option<CatalogBackup>, Failure> {
        let (keys, receiver) = key_queue(&self.cluster.limits);
        let mut saved_catalog = None;
        let read = async {
            // Moved here, so that the queue closes when this block ends.
            let keys = keys;
            let in_file = |why: String| Failure::new(format!("{}: {why}", self.file.display()));
            let mut reader = BackupReader::open(self.file).map_err(in_file)?;
            while let Some(BackupPart { bytes, .. }) = reader.next_part().map_err(in_file)? {
                // A long run of skipped keys must not make the writers' requests time out.
                tokio::task::yield_now().await;
                saved_catalog = catalog::in_part(&bytes).map_err(in_file)?.or(saved_catalog.take());
                if !needs_part(&bytes) {
                    continue;
                }
                let mut part = rdb::File::part(bytes);
                while let Some(mut entry) = part.next_entry().map_err(in_file)? {
                    if select(&mut entry.content) && !put_entry(entry, &keys, counts).await {
                        return Ok(());
                    }
                }
            }
            Ok::<_, Failure>(())
        };
        let store = store_all(self.cluster, receiver, counts, self.replace);
        let (read, stored) = tokio::join!(read, store);
        read.and(stored).map(|()| saved_catalog)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::{KeysPage, file::BackupWriter},
        fake_server::{cluster_of, serve},
    };
    use simpledynamo_data::{
        entity::{OutgoingMessage, Timer, subscriptions},
        types::LiveKey,
        value::database::Database,
    };

    /// Restores a file in the worst order. Returns the written keys, with a `+` for pending work.
    async fn writes(replace: bool) -> String {
        let entity = |outbox: Vec<OutgoingMessage>, timers: Vec<Timer>| {
            let outbox = outbox.into();
            KeyData::Entity(Rc::new(StoredEntity { outbox, timers, ..StoredEntity::default() }))
        };
        let message = OutgoingMessage { message: "Work".into(), ..OutgoingMessage::default() };
        let timer = |at| Timer { at, message: "Work".into(), ..Timer::default() };
        let subscription = subscriptions::timer(b"@topic/t/a", "Work", Some(1));
        let mut fragment = rdb::FragmentWriter::default();
        for (key, content) in [
            ("subscriber", entity(vec![], vec![subscription])),
            ("sender", entity(vec![message], vec![])),
            ("due", entity(vec![], vec![timer(1)])),
            ("later", entity(vec![], vec![timer(u64::MAX / 2)])),
            ("idle", entity(vec![], vec![])),
            ("@topic/t/a", KeyData::Text("v".into())),
        ] {
            let mut live = LiveKey { content, expires_at: None };
            fragment.add(Database::ZERO, key.as_bytes(), &mut live).unwrap();
        }
        let (bytes, keys) = fragment.end();
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = BackupWriter::new(file.as_file()).unwrap();
        writer.add(&KeysPage { bytes, keys }).unwrap();
        writer.end().unwrap();

        let (sender, written) = std::sync::mpsc::channel::<String>();
        let node = serve(move |words| {
            if words[0] == "RESTORE" {
                let mark = if words[3].contains("Work") { "+" } else { "" };
                sender.send(format!("{}{mark}", words[1])).unwrap();
            }
            std::future::ready("+PONG\r\n")
        });
        let cluster = &cluster_of(&[node.await]);
        let counts = CopyCounts::default();
        let restore =
            OnlineRestore { cluster, file: file.path(), replace, replaces_entities: replace };
        restore.run(&counts).await.unwrap();
        assert_eq!(counts.copied.into_inner(), keys);
        Vec::from_iter(written.try_iter()).join(" ")
    }

    #[tokio::test]
    async fn entities_with_pending_work_are_written_last() {
        assert_eq!(writes(false).await, "idle @topic/t/a later+ subscriber+ sender+ due+");
    }

    #[tokio::test]
    async fn running_entities_stop_before_a_topic_is_replaced() {
        let expected = format!("subscriber sender due later idle {}", writes(false).await);
        assert_eq!(writes(true).await, expected);
    }
}
