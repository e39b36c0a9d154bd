//! Quarantine: the message types whose handlers have crashed or hung, and so always have a dry run.
//!
//! The list is the hash [`QUARANTINE`], so it reaches all nodes and survives restarts. Until a node
//! has read it, the node trusts no message type.
//!
//! A write of the list needs a quorum, and may be slow just when a handler has stopped a node. So a
//! node first broadcasts an *alarm*, after which all nodes distrust the type for a few seconds.

use super::{LOG, last_culprit, watchdog};
use crate::{
    common::clock::Clock, execution::Executor, replica::watchers::WatchNotifier,
    transaction::Transactions,
};
use simpledynamo_data::{
    entity::{self, EntityTypes, MessageType, QUARANTINE, Waiter},
    frame::Frame,
    operation::{Command, Context, TypedCommand},
};
use simpledynamo_protocol::{
    message::{News, Topic},
    record::Key,
    ring::NodeId,
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{
        MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, broadcast::error::RecvError},
    time::{Instant, sleep, timeout},
};

/// The list is read this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause between two broadcasts of alarms, and between two writes of the list.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// How long a message type is distrusted after an alarm.
const ALARM_TTL: Duration = Duration::from_secs(10);
/// A reported key is cut to this many characters.
const KEY_CHARS_MAX: usize = 200;

static REPORTED: Notify = Notify::const_new();
static HAS_BLOCKING: AtomicBool = AtomicBool::new(false);

fn unreported(message: &MessageType) -> MutexGuard<'_, Option<(String, String)>> {
    message.figures.unreported_fault.lock().unwrap_or_else(PoisonError::into_inner)
}

fn set_trust(message: &MessageType, is_trusted: bool) {
    message.figures.is_trusted.store(is_trusted, Relaxed);
    message.figures.is_trust_known.store(true, Relaxed);
}

/// Puts a message type in quarantine: at once on this node, and shortly afterward on the others.
pub(super) fn report(message: &MessageType, key: String, reason: String) {
    LOG.warn(|| format!("{}: {} {reason}", key.escape_debug(), message.name));
    let mut fault = unreported(message);
    *fault = Some((key.chars().take(KEY_CHARS_MAX).collect(), reason));
    raise_alarm(message);
}

/// Makes all nodes distrust a message type for [`ALARM_TTL`].
pub(super) fn raise_alarm(message: &MessageType) {
    set_trust(message, false);
    message.figures.has_unsent_alarm.store(true, Relaxed);
    REPORTED.notify_waiters();
}

/// Has an alarm sent for the handlers that block a thread. If that is a shard or the writer, the
/// node still answers probes, and its peers have no other reason for dry runs.
pub(super) fn note_blocking() {
    HAS_BLOCKING.store(true, Relaxed);
    REPORTED.notify_waiters();
}

/// The name in the notification that carries an alarm.
fn alarm_name(field: &str) -> Key {
    Key::from(format!("{QUARANTINE}/{field}").as_str())
}

/// The time of the last alarm for each field of the list.
type AlarmTimes = RefCell<BTreeMap<String, Instant>>;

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
            && let Some(message) = self.message_type(&culprit.key, &culprit.message)
        {
            report(message, culprit.key.clone(), culprit.reason.clone());
        }
        let alarms = AlarmTimes::default();
        tokio::join!(self.send_alarms(), self.receive_alarms(&alarms), self.sync_list(&alarms));
    }

    fn message_type(&self, key: &str, message: &str) -> Option<&'static MessageType> {
        self.entities.find(entity::names(key.as_bytes())?.0)?.message(message.as_bytes())
    }

    async fn send_alarms(&self) {
        loop {
            let reported = REPORTED.notified();
            if HAS_BLOCKING.swap(false, Relaxed) {
                let handlers = watchdog::blocking_handlers();
                handlers
                    .iter()
                    .filter_map(|it| self.message_type(&it.0, it.1))
                    .for_each(raise_alarm);
            }
            for (field, message) in self.messages() {
                if message.figures.has_unsent_alarm.swap(false, Relaxed) {
                    self.notifier.broadcast(&alarm_name(&field));
                }
            }
            tokio::join!(reported, sleep(REPORT_INTERVAL));
        }
    }

    async fn receive_alarms(&self, alarms: &AlarmTimes) {
        let mut notifications = self.notifier.notifications.subscribe();
        loop {
            let name = match notifications.recv().await {
                Ok(News { topic: Topic::Written, name, .. })
                    if name.starts_with(QUARANTINE.as_bytes()) =>
                {
                    name
                }
                Ok(_) | Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            if let Some((field, message)) = self.messages().find(|(it, _)| *alarm_name(it) == *name)
            {
                set_trust(message, false);
                alarms.borrow_mut().insert(field, Instant::now());
            }
        }
    }

    async fn sync_list(&self, alarms: &AlarmTimes) {
        let key = Key::from(QUARANTINE);
        loop {
            let interval = if super::awaits_quarantine(self.entities) {
                REPORT_INTERVAL
            } else {
                POLL_INTERVAL
            };
            let reported = timeout(interval, REPORTED.notified());
            self.publish(&key).await;
            self.read(&key, alarms).await;
            let _ = tokio::join!(reported, sleep(REPORT_INTERVAL));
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
        Executor::new(&self.transactions, context).execute_on_key(key, command).await.ok()
    }

    async fn publish(&self, key: &Key) {
        for (field, message) in self.messages() {
            let Some((entity, reason)) = unreported(message).clone() else { continue };
            let (node, at) = (self.me.0, self.clock.now().wall);
            let entry =
                serde_json::json!({ "entity": entity, "reason": reason, "node": node, "at": at });
            let args = ["hset", QUARANTINE, &field, &entry.to_string()];
            if let Some(Frame::Int(_)) = self.execute(key, &args).await {
                unreported(message).take_if(|fault| fault.0 == entity && fault.1 == reason);
            } else {
                self.notifier.broadcast(&alarm_name(&field));
            }
        }
    }

    async fn read(&self, key: &Key, alarms: &AlarmTimes) {
        let reply = self.execute(key, &["hkeys", QUARANTINE]).await;
        let Some(fields) = reply.and_then(Frame::into_parts) else { return };
        for (field, message) in self.messages() {
            let is_listed = fields.contains(&Frame::bulk(field.as_bytes()));
            let is_alarmed = alarms.borrow().get(&field).is_some_and(|at| at.elapsed() < ALARM_TTL);
            // The lock keeps a concurrent report from being overwritten.
            let fault = unreported(message);
            let is_alarmed = is_alarmed || message.figures.has_unsent_alarm.load(Relaxed);
            set_trust(message, !is_listed && !is_alarmed && fault.is_none());
        }
    }
}
