//! Quarantine: the message types whose handlers have crashed or hung, and so always have a dry run.
//!
//! The list is the hash [`QUARANTINE`], so it reaches all nodes and survives restarts. Until a node
//! has read it, the node trusts no message type.

use super::{LOG, last_culprit};
use crate::{common::clock::Clock, replica::watchers::WatchNotifier, transaction::Transactions};
use simpledynamo_data::{
    entity::{self, EntityTypes, MessageType, QUARANTINE, Waiter},
    frame::Frame,
    operation::{Command, Context, TypedCommand},
};
use simpledynamo_protocol::{record::Key, ring::NodeId};
use std::{
    pin::pin,
    sync::{MutexGuard, PoisonError, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{sync::Notify, time::sleep};

/// The list is read this often, in case a notification was lost or an operator has changed it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause between two writes of the list.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// A reported key is cut to this many characters.
const KEY_CHARS_MAX: usize = 200;

static REPORTED: Notify = Notify::const_new();

fn unreported(message: &MessageType) -> MutexGuard<'_, Option<(String, String)>> {
    message.figures.unreported_fault.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Puts a message type in quarantine: at once on this node, and shortly afterward on the others.
pub(super) fn report(message: &MessageType, key: String, reason: String) {
    LOG.warn(|| format!("{}: {} {reason}", key.escape_debug(), message.name));
    let mut fault = unreported(message);
    *fault = Some((key.chars().take(KEY_CHARS_MAX).collect(), reason));
    message.figures.is_trusted.store(false, Relaxed);
    REPORTED.notify_waiters();
}

/// Keeps a node's view of the list current, and adds the node's own findings.
pub(crate) struct QuarantineSync {
    pub(crate) me: NodeId,
    pub(crate) clock: Clock,
    pub(crate) transactions: Transactions,
    pub(crate) entities: EntityTypes,
    pub(crate) value_bytes_max: usize,
    pub(crate) notifier: WatchNotifier,
}

impl QuarantineSync {
    pub(crate) async fn run(self) {
        if self.entities == EntityTypes::NONE || self.entities.waiter() == Waiter::Unlimited {
            return;
        }
        if let Some(culprit) = last_culprit()
            && let Some(kind) = entity::names(culprit.key.as_bytes())
            && let Some(kind) = self.entities.find(kind.0)
            && let Some(message) = kind.message(culprit.message.as_bytes())
        {
            report(message, culprit.key.clone(), culprit.reason.clone());
        }
        let key = Key::from(QUARANTINE);
        loop {
            let reported = pin!(REPORTED.notified());
            let written = self.notifier.next_notification(key.clone());
            self.publish(&key).await;
            self.read(&key).await;
            sleep(REPORT_INTERVAL).await;
            tokio::select! {
                () = reported => {}
                () = written => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Each message type, with its field in the hash.
    fn messages(&self) -> impl Iterator<Item = (String, &'static MessageType)> {
        self.entities.iter().flat_map(|kind| {
            kind.messages.iter().map(|message| (format!("{}/{}", kind.name, message.name), message))
        })
    }

    async fn execute(&self, key: &Key, args: &[&str]) -> Option<Frame> {
        let command = Command::Call(TypedCommand::new(args, 0));
        let context = Context::new(self.clock.now().wall, self.value_bytes_max);
        let result = self.transactions.execute_on_key(key, command, (context, false), |_| {}).await;
        result.ok().map(|result| result.reply)
    }

    async fn publish(&self, key: &Key) {
        for (field, message) in self.messages() {
            let Some((entity, reason)) = unreported(message).clone() else { continue };
            let (node, at) = (self.me.0, self.clock.now().wall);
            let entry =
                serde_json::json!({ "entity": entity, "reason": reason, "node": node, "at": at });
            let args = ["hset", QUARANTINE, &field, &entry.to_string()];
            if let Some(Frame::Int(added)) = self.execute(key, &args).await {
                unreported(message).take_if(|fault| fault.0 == entity && fault.1 == reason);
                if added > 0 {
                    self.notifier.notify(key);
                }
            }
        }
    }

    async fn read(&self, key: &Key) {
        let reply = self.execute(key, &["hkeys", QUARANTINE]).await;
        let Some(fields) = reply.and_then(Frame::into_parts) else { return };
        for (field, message) in self.messages() {
            let is_listed = fields.contains(&Frame::bulk(field.as_bytes()));
            // The lock keeps a concurrent report from being overwritten.
            let fault = unreported(message);
            message.figures.is_trusted.store(!is_listed && fault.is_none(), Relaxed);
        }
    }
}
