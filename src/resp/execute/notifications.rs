//! Keyspace notifications: publishes the events of commands and of expired keys and fields.
//!
//! While notifications are enabled, a write returns its events with its reply. The node that
//! received the command publishes them.
//!
//! The node that has committed an expiration publishes its event: the key's coordinator, or the
//! router of a transaction.

use crate::state::{
    Shared,
    notifications::{EventMask, Notifications},
};
use bytes::Bytes;
use simpledynamo_data::{
    commands::notifications::KeyspaceEvent,
    value::{Key, database::Database, field_expiry::Expiration},
};
use simpledynamo_protocol::message::Topic;
use std::time::Duration;
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::timeout,
};

/// The longest time for which the first expirations after a start wait for the catalog.
const FIRST_LEASE_WAIT: Duration = Duration::from_secs(5);

impl Shared {
    /// Whether commands publish keyspace events.
    pub(crate) fn tracks_key_events(&self) -> bool {
        self.notifications.tracks_commands.get()
    }

    /// Applies a new value of `notify-keyspace-events`.
    pub(crate) fn set_event_mask(&self, mask: EventMask) {
        let Notifications { mask: current, tracks_commands } = &self.notifications;
        current.set(mask);
        // Eviction (`e`) and module (`d`) events never occur.
        tracks_commands.set(mask.has_any(b"g$lshztn"));
    }

    /// Counts and publishes the expirations that this node has committed.
    pub(crate) async fn report_expirations(&self, mut expired: Receiver<(Key, Expiration)>) {
        // A node that has just started learns from the catalog which events are wanted.
        let first_lease = async {
            while !self.catalog.has_had_lease.get() {
                self.catalog.want_lease();
                self.catalog.progressed().await;
            }
        };
        let mut first_lease = Some(first_lease);
        loop {
            match expired.recv().await {
                Ok((key, expiration)) => {
                    if let Some(first_lease) = first_lease.take() {
                        let _ = timeout(FIRST_LEASE_WAIT, first_lease).await;
                    }
                    if matches!(expiration, Expiration::Key) {
                        self.stats.expired.set(self.stats.expired.get() + 1);
                    }
                    self.publish_expiration(&key, expiration);
                }
                // The broadcast buffer has overflowed, and the oldest events are lost.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn publish_expiration(&self, key: &Key, expiration: Expiration) {
        let events: &[_] = match expiration {
            Expiration::Key => &[(b'x', "expired")],
            Expiration::Fields => &[(b'h', "hexpired")],
            Expiration::LastFields => &[(b'h', "hexpired"), (b'g', "del")],
        };
        events.iter().for_each(|(class, name)| self.publish_key_event(*class, name, key));
    }

    pub(crate) fn publish_key_event(&self, class: u8, name: &'static str, stored_key: &Key) {
        let (database, key) = Database::of(stored_key);
        let (name, key) = (name.into(), Bytes::copy_from_slice(key));
        self.publish_event(database, &KeyspaceEvent { class, name, key, database: None });
    }

    pub(super) fn publish_event(&self, selected: Database, event: &KeyspaceEvent) {
        let KeyspaceEvent { class, name, key, database } = event;
        let database = database.unwrap_or(selected);
        let mask = self.notifications.mask();
        if !mask.has(*class) {
            return;
        }
        if mask.has(b'K') {
            let channel = [format!("__keyspace@{database}__:").as_bytes(), key].concat();
            self.publish(Topic::Channel, &channel, name.as_bytes());
        }
        if mask.has(b'E') {
            let channel = format!("__keyevent@{database}__:{name}");
            self.publish(Topic::Channel, channel.as_bytes(), key);
        }
    }
}
