//! The register of the ring map: an ordinary key, whose replicas are the keepers.
//!
//! The key is linearizable while its own range moves, by induction: operations under the maps up to
//! epoch *e* need only that these maps are unique, and a compare-and-set under them decides *e* + 1.

use super::RingState;
use crate::messages::{Completed, Entry, Execute, RingError, Verdict};
use simpledynamo_protocol::{
    command::{Command, Condition, Expiry, Reply},
    message::Reason,
    record::Value,
    ring::{Ring, map},
};
use std::time::Duration;
use tokio::sync::oneshot;

impl RingState {
    async fn execute(&self, command: Command) -> Result<Reply, RingError> {
        let (reply, completed) = oneshot::channel();
        let is_read = command.is_read();
        self.deps
            .routers
            .submit(Execute { key: map::key(), command, keep: false, reply }, Entry::Admitted);
        let keepers = || {
            let ring = self.deps.node.ring.get();
            let keepers = ring.locate(&map::key()).voters().map(|node| node.to_string());
            format!(
                "the keepers of the ring map ({}) have no quorum",
                keepers.collect::<Vec<_>>().join(", ")
            )
        };
        match completed.await.map(|Completed { verdict, .. }| verdict) {
            Ok(Verdict::Reply(Reply::Error(why))) => {
                Err(RingError::Refused(format!("the ring map cannot be stored: {why}")))
            }
            Ok(Verdict::Reply(reply)) => Ok(reply),
            Ok(Verdict::NotApplied(Reason::Learning)) if !self.identity().is_member() => {
                Err(RingError::Unavailable(format!("node {} is starting", self.deps.settings.me)))
            }
            Ok(Verdict::Unknown) | Err(_) if !is_read => Err(RingError::Unknown(keepers())),
            _ => Err(RingError::Unavailable(keepers())),
        }
    }

    /// Reads the newest map, and adopts it. Returns the register's value.
    pub(super) async fn read_register(&self) -> Result<Option<Value>, RingError> {
        let Reply::Bulk(bytes) = self.execute(Command::Get).await? else { return Ok(None) };
        let unreadable = "this node cannot read the ring map; upgrade it";
        let ring = Ring::decode(&bytes).ok_or_else(|| RingError::Refused(unreadable.to_owned()))?;
        self.adopt(ring).await;
        Ok(Some(bytes))
    }

    /// Proposes the successor of `old`. Returns false if another map has been decided instead, which
    /// this node then has.
    pub(super) async fn propose(&self, old: &Ring, new: Ring) -> Result<bool, RingError> {
        let mut expected = (old.epoch() > 0).then(|| Value::from(old.encode()));
        loop {
            let condition = expected.map_or(Condition::IfAbsent, Condition::IfEquals);
            let (value, expiry) = (new.encode().into(), Expiry::Clear);
            if self.execute(Command::Set { value, condition, expiry, get: false }).await?
                == Reply::Ok
            {
                break;
            }
            // The register is behind `old` only if its replicas have lost data.
            expected = self.read_register().await?;
            if expected.as_ref().and_then(|bytes| Ring::epoch_of(bytes)) > Some(old.epoch()) {
                return Ok(false);
            }
            let reports = self.poll(Duration::from_secs(1)).await;
            if reports.answers.values().any(|report| report.epoch > old.epoch()) {
                let why = "another node has a newer ring map than the keepers; try again";
                return Err(RingError::Unavailable(why.to_owned()));
            }
        }
        for peer in old.nodes().filter(|node| *node != self.deps.settings.me) {
            self.send_map(peer, &new);
        }
        self.adopt(new).await;
        Ok(true)
    }
}
