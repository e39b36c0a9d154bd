//! Hold: the writer takes a snapshot between two commits, and pauses until the cut ends.

use crate::storage::StoreSnapshot;
use simpledynamo_protocol::{backup::ReplicaRole, ring::Ring};
use std::{fmt, sync::Arc};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// A replica's data and role at one moment.
#[derive(Clone)]
pub struct ReplicaSnapshot {
    pub store: Arc<dyn StoreSnapshot>,
    pub state: ReplicaRole,
    /// No older than any map under which the replica has answered.
    pub ring: Ring,
}

/// Snapshot service → writer: a request for a hold.
pub struct HoldRequest {
    /// Receives the snapshot once the hold has begun.
    pub taken: oneshot::Sender<ReplicaSnapshot>,
    /// Ends the hold. The writer drops this receiver before its next commit, so a successful send
    /// proves that the hold has lasted until then.
    pub resumed: oneshot::Receiver<()>,
    /// When the hold ends by itself. It is measured from the request, so that holds that begin late
    /// do not prolong the cluster's pause.
    pub until: Instant,
}

impl fmt::Debug for HoldRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HoldRequest")
    }
}

impl HoldRequest {
    /// Takes the snapshot, and returns when commits may continue.
    pub(super) async fn serve<E>(
        self,
        take: impl FnOnce() -> Result<Option<ReplicaSnapshot>, E>,
    ) -> Result<(), E> {
        let began = Instant::now();
        if began < self.until
            && let Some(snapshot) = take()?
            && self.taken.send(snapshot).is_ok()
        {
            let _ = timeout_at(self.until, self.resumed).await;
            log::info!("commits were held for {:.1?}, for a backup", began.elapsed());
        }
        Ok(())
    }
}
