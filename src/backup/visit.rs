//! Reads the keys and function libraries of a cluster as a backup does, and decodes them.

use super::{
    BackupError, BackupItem, BackupScope, BackupSource, ClusterSnapshot, CopyCounts, Throttle,
    page_queue, read_cluster,
};
use crate::{client::ring, common::out, config::Cluster, local::failure::Failure};
use simpledynamo_data::rdb::{File, FileItem};
use std::{
    env,
    io::{self, Read},
    process,
};

/// Calls `after_cut` once later writes no longer affect the result, and then `visit` for each item.
pub(super) async fn visit_cluster(
    cluster: &Cluster,
    after_cut: impl FnOnce() -> io::Result<()>,
    mut visit: impl FnMut(FileItem) -> Result<(), String>,
) -> Result<(), Failure> {
    let cluster = ring::current(cluster).await;
    let snapshot = ClusterSnapshot::new(&cluster, BackupScope::Complete);
    let (found, mut items) = page_queue();
    let read = async {
        let source = snapshot.take(true).await;
        after_cut()?;
        let source = source?;
        if let BackupSource::Live(why) = &source {
            out::note(format!("the cluster is not read at one moment, because {why}"));
        }
        let spool = env::temp_dir().join(format!("dynamo-import-{}", process::id()));
        let throttle = Throttle::new(None);
        let counts = CopyCounts::default();
        match read_cluster(&snapshot, &source, found, &spool, &throttle, &counts).await {
            Ok(()) => Ok(()),
            Err(BackupError::Other(failure)) => Err(failure),
            Err(BackupError::SnapshotsLost(why)) => Err(Failure::new(why)),
        }
    };
    let decode = async {
        while let Some(item) = items.recv().await {
            let mut bytes = Vec::new();
            match item {
                BackupItem::Keys(page) => bytes = page.bytes,
                BackupItem::LargeKey(mut key, _permit) => drop(key.file.read_to_end(&mut bytes)?),
            }
            let mut part = File::part(bytes.into());
            while let Some(item) = part.next_item().map_err(Failure::new)? {
                visit(item).map_err(Failure::new)?;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    };
    let result = tokio::select! {
        result = async { tokio::try_join!(read, decode) } => result.map(drop),
        () = snapshot.renew() => Err(Failure::new("the cluster has no nodes")),
    };
    snapshot.release().await;
    result
}
