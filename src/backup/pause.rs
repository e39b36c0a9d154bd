//! The pause of entities during an online restore.
//!
//! A restore writes each entity [paused](simpledynamo_data::entity::pause), and resumes all of them
//! after its last key. Meanwhile [`RESTORE_KEY`] has its phase, its file's checksum and a random
//! number. That key shows the pause in `status`, tells a repetition where to continue, and lets a
//! restore notice another one.

use super::{CopyCounts, follow::scan_page, pipeline::Pipeline, replicas::unexpected};
use crate::{
    client::Reply,
    common::{out, printable::quoted, program_name},
    config::Cluster,
    local::failure::Failure,
};
use bytes::Bytes;
use futures::future::try_join_all;
use simpledynamo_data::{entity::pause::RESTORE_KEY, value::database::Database};
use std::{io, mem, sync::atomic::Ordering::Relaxed};
use tokio::time::{Instant, sleep_until};

const KEY: &[u8] = RESTORE_KEY.as_bytes();
/// The number of connections that resume entities concurrently.
const WORKERS: usize = 8;
const PAGE_KEYS: &[u8] = b"1000";
const INTERFERED: &str = "another restore, `entities resume` or FLUSHALL has interfered";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestorePhase {
    /// The restore writes keys into a cluster that was empty.
    Filling,
    /// The restore writes keys beside or over existing ones.
    Merging,
    /// All keys are written, and some entities may work.
    Resuming,
}

impl RestorePhase {
    fn name(self) -> &'static str {
        match self {
            RestorePhase::Filling => "filling ",
            RestorePhase::Merging => "merging ",
            RestorePhase::Resuming => "resuming ",
        }
    }

    /// The start of the value of [`RESTORE_KEY`].
    fn prefix(self, checksum: u64) -> String {
        format!("{}{checksum:016x} ", self.name())
    }

    /// The phase in a value of [`RESTORE_KEY`].
    pub(super) fn of(value: &[u8]) -> Option<RestorePhase> {
        let all = [RestorePhase::Filling, RestorePhase::Merging, RestorePhase::Resuming];
        all.into_iter().find(|phase| value.starts_with(phase.name().as_bytes()))
    }

    /// The phase of an unfinished restore of the file with this checksum. Fails if the cluster
    /// lacks keys of another file, whose entities this restore would resume.
    pub(crate) async fn read(cluster: &Cluster, checksum: u64) -> Result<Option<Self>, Failure> {
        let mut pipeline = Pipeline::connect(cluster, 0).await?;
        let Reply::Bulk(Some(value)) = pipeline.call(Database::ZERO, &[b"GET", KEY]).await? else {
            return Ok(None);
        };
        match RestorePhase::of(&value) {
            Some(phase) if value.starts_with(phase.prefix(checksum).as_bytes()) => Ok(Some(phase)),
            Some(RestorePhase::Filling | RestorePhase::Merging) => Err(Failure::new(format!(
                "an unfinished restore of another file has paused its entities: repeat that \
                 restore, run `{} entities resume` to continue without its other keys, or empty \
                 the cluster with `FLUSHALL`",
                program_name::get()
            ))),
            Some(RestorePhase::Resuming) | None => Ok(None),
        }
    }
}

pub(crate) struct EntityPause<'a> {
    cluster: &'a Cluster,
    pipeline: Pipeline<'a>,
    checksum: u64,
    owner: u64,
    phase: RestorePhase,
    /// Until then, a node may apply a write of the process whose pause this one has taken over.
    pending_writes_until: Option<Instant>,
}

impl<'a> EntityPause<'a> {
    /// Begins a pause, or takes over that of another process.
    pub(crate) async fn begin(
        cluster: &'a Cluster,
        checksum: u64,
        phase: RestorePhase,
    ) -> Result<EntityPause<'a>, Failure> {
        let mut pipeline = Pipeline::connect(cluster, 0).await?;
        // The key is no entity, so this only proves that the pause can be ended.
        let probe = pipeline.call(Database::ZERO, &[b"DYNAMO", b"RESUME", KEY]).await;
        probe.map_err(|why| Failure::new(format!("the cluster cannot pause entities: {why}")))?;
        let owner = getrandom::u64().map_err(io::Error::other)?;
        let earlier = pipeline.call(Database::ZERO, &[b"GET", KEY]).await?;
        let pending_writes_until =
            (earlier != Reply::Bulk(None)).then(|| Instant::now() + cluster.deadline);
        let mut pause =
            EntityPause { cluster, pipeline, checksum, owner, phase, pending_writes_until };
        pause.write(&[]).await?;
        Ok(pause)
    }

    fn value(&self) -> String {
        format!("{}{:016x}", self.phase.prefix(self.checksum), self.owner)
    }

    async fn write(&mut self, condition: &[&[u8]]) -> Result<(), Failure> {
        let value = self.value();
        let command = [&[b"SET", KEY, value.as_bytes()], condition].concat();
        self.pipeline.call(Database::ZERO, &command).await.map(drop)
    }

    async fn is_current(&mut self) -> Result<bool, Failure> {
        let stored = self.pipeline.call(Database::ZERO, &[b"GET", KEY]).await?;
        Ok(stored == Reply::Bulk(Some(self.value().into_bytes())))
    }

    /// Fails if the pause has been taken over or ended.
    pub(crate) async fn check(&mut self) -> Result<(), Failure> {
        if self.is_current().await? { Ok(()) } else { Err(Failure::new(INTERFERED)) }
    }

    /// Gives up, and keeps the pause visible even if another process ends it meanwhile.
    pub(crate) async fn abandon(mut self) {
        if self.phase == RestorePhase::Filling && matches!(self.is_current().await, Ok(false)) {
            self.phase = RestorePhase::Merging;
        }
        // Another process resumes every entity that was written before it took over, but its scan
        // may miss a later one.
        let condition: &[&[u8]] = if self.phase == RestorePhase::Resuming { &[b"NX"] } else { &[] };
        // Best effort: the caller reports the cause.
        let _ = self.write(condition).await;
    }

    /// Resumes all entities and jobs of the cluster.
    pub(crate) async fn end(&mut self, counts: &CopyCounts) -> Result<(), Failure> {
        if let Some(until) = self.pending_writes_until.filter(|until| *until > Instant::now()) {
            out::progress("");
            out::note("waiting for the deadline of an earlier restore's pending writes");
            sleep_until(until).await;
        }
        let before = self.value();
        let earlier_phase = mem::replace(&mut self.phase, RestorePhase::Resuming);
        self.write(&[b"IFEQ", before.as_bytes()]).await?;
        if !self.is_current().await? {
            // Entities may have worked before the last key, so a repetition must write the keys.
            self.phase = earlier_phase;
            return Err(Failure::new(INTERFERED));
        }
        let workers = (0..WORKERS).map(|index| Pipeline::connect(self.cluster, index));
        let mut workers = try_join_all(workers).await?;
        for database in Database::all() {
            // A scan would walk the keys of all databases.
            let is_empty = self.pipeline.call(database, &[b"DBSIZE"]).await? == Reply::Integer(0);
            let mut cursor = (!is_empty).then(|| b"0".to_vec());
            while let Some(from) = cursor {
                let scan: [&[u8]; 6] = [b"SCAN", &from, b"COUNT", PAGE_KEYS, b"TYPE", b"entity"];
                let (next, keys) = scan_page(&self.pipeline.call(database, &scan).await?)?;
                self.check().await?;
                let shares = keys.chunks(keys.len().div_ceil(WORKERS).max(1));
                let shares = workers.iter_mut().zip(shares);
                try_join_all(shares.map(|(worker, keys)| resume(worker, database, keys, counts)))
                    .await?;
                cursor = next;
            }
        }
        self.check().await?;
        let value = self.value();
        self.pipeline.call(Database::ZERO, &[b"DELIFEQ", KEY, value.as_bytes()]).await.map(drop)
    }
}

async fn resume(
    pipeline: &mut Pipeline<'_>,
    database: Database,
    keys: &[Bytes],
    counts: &CopyCounts,
) -> Result<(), Failure> {
    let commands = Vec::from_iter(keys.iter().map(|key| vec![&b"DYNAMO"[..], b"RESUME", key]));
    for (key, outcome) in keys.iter().zip(pipeline.call_all(database, &commands).await?) {
        match outcome.reply {
            Reply::Integer(count) => _ = counts.resumed.fetch_add(count.unsigned_abs(), Relaxed),
            Reply::Error(why) => {
                return Err(Failure::new(format!("{} cannot be resumed: {why}", quoted(key))));
            }
            other => return Err(unexpected(&other)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_server::{cluster_of, serve};
    use std::future::ready;

    #[tokio::test]
    async fn a_pause_begins_only_if_the_cluster_can_end_it() {
        let node = serve(|words| match words.join(" ").as_str() {
            "DYNAMO RESUME @entities/restore" => ready("-ERR unknown subcommand 'RESUME'\r\n"),
            _ => ready("+PONG\r\n"),
        });
        let cluster = cluster_of(&[node.await]);
        let failure = EntityPause::begin(&cluster, 1, RestorePhase::Filling).await.err().unwrap();
        assert!(failure.to_string().contains("runs an older release"), "{failure}");
    }
}
