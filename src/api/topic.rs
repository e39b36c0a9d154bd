//! Topic references and subscriptions.
//!
//! A subscriber pulls: it reads the messages after its position, and a watch only tells it when.
//! The cluster thus keeps no state for it, and a slow subscriber delays no publisher.

use super::{
    Failed, Ring,
    watch::{self, States},
};
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{Topic, publication};
use simpledynamo_data::{
    common::failure::FailureKind,
    entity::topics::{self, TopicPage},
};
use simpledynamo_protocol::{command::Reply, record::Key};
use std::{collections::VecDeque, fmt, time::Duration};

/// The pause after a read that has found no quorum.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// An idle subscriber reads this often, because a watch reports no errors.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// A reference to one topic, returned by [`Ring::topic`]. It works from any node or client.
pub struct TopicRef<M> {
    ring: Ring,
    topic: Topic<M>,
    key: Key,
}

impl<M> Clone for TopicRef<M> {
    fn clone(&self) -> TopicRef<M> {
        TopicRef { ring: self.ring.clone(), topic: self.topic, key: self.key.clone() }
    }
}

impl Ring {
    /// Returns a reference to the topic with this name. The topic need not exist yet.
    #[must_use]
    pub fn topic<M: Serialize + DeserializeOwned>(
        &self,
        topic: Topic<M>,
        name: &str,
    ) -> TopicRef<M> {
        TopicRef { ring: self.clone(), topic, key: topic.key(name) }
    }
}

impl<M: Serialize + DeserializeOwned> TopicRef<M> {
    /// Appends a message, and returns its position. The first position is 1.
    ///
    /// # Errors
    /// The message was not published, or the outcome is unknown.
    pub async fn publish(&self, message: M) -> Result<u64, Failed> {
        let json = self.topic.encode(&message)?;
        let command = topics::publish(&self.key, self.topic.retention(), json.as_bytes());
        match self.ring.send(self.key.clone(), command).await? {
            Reply::Int(position) => Ok(position.unsigned_abs()),
            _ => Err(Failed::Unknown),
        }
    }

    /// Returns the position of the last message, or 0 if there is none.
    ///
    /// # Errors
    /// No quorum answered in time.
    pub async fn last_position(&self) -> Result<u64, Failed> {
        Ok(self.read(u64::MAX).await?.last)
    }

    /// Subscribes to the messages after a position. With 0, these are all messages.
    #[must_use]
    pub fn subscribe_after(&self, position: u64) -> Subscription<M> {
        Subscription {
            topic: self.clone(),
            position,
            last: None,
            buffer: VecDeque::new(),
            changes: None,
        }
    }

    async fn read(&self, after: u64) -> Result<TopicPage, Failed> {
        match self.ring.send(self.key.clone(), topics::messages(&self.key, after)).await? {
            Reply::Bulk(page) => TopicPage::read(&page),
            _ => None,
        }
        .ok_or_else(|| Failed::NotHandled("a node sent an unexpected reply".to_owned()))
    }
}

/// The messages of a topic in their order, returned by [`TopicRef::subscribe_after`].
pub struct Subscription<M> {
    topic: TopicRef<M>,
    /// The last position that was returned or reported as missed.
    position: u64,
    /// The topic's last position. `None` if it may have changed since the last read.
    last: Option<u64>,
    buffer: VecDeque<(u64, Bytes)>,
    changes: Option<States>,
}

impl<M: Serialize + DeserializeOwned> Subscription<M> {
    /// Waits for the next message, and returns it with its position.
    ///
    /// While no quorum is available, the call waits. It is cancel safe, so it can be used in
    /// `tokio::select!`.
    ///
    /// # Errors
    /// See [`SubscriptionError`].
    pub async fn next(&mut self) -> Result<(u64, M), SubscriptionError> {
        loop {
            if let Some(&(position, ref json)) = self.buffer.front() {
                if position - 1 > self.position {
                    return Err(self.skip_to(position - 1));
                }
                let message = publication(json).map(|message| (position, message));
                self.buffer.pop_front();
                self.position = position;
                return message.map_err(|why| SubscriptionError::Undecodable { position, why });
            }
            if self.last == Some(self.position) {
                self.await_change().await;
            }
            self.fill_buffer().await?;
        }
    }

    fn skip_to(&mut self, last: u64) -> SubscriptionError {
        SubscriptionError::Missed { first: std::mem::replace(&mut self.position, last) + 1, last }
    }

    /// A new watch reports the current state, so no change is missed.
    async fn await_change(&mut self) {
        let TopicRef { ring, key, .. } = &self.topic;
        let changes = self.changes.get_or_insert_with(|| watch::start(ring, key.clone()));
        let changed = {
            let _timers = ring.link.runtime.enter();
            tokio::time::timeout(READ_INTERVAL, changes.changed())
        };
        if let Ok(Err(_)) = changed.await {
            self.changes = None;
        }
        self.last = None;
    }

    async fn fill_buffer(&mut self) -> Result<(), SubscriptionError> {
        let link = &self.topic.ring.link;
        let TopicPage { last, messages } = match self.topic.read(self.position).await {
            Ok(page) => page,
            Err(_) if link.requests.is_closed() => {
                return Err(SubscriptionError::Failed(Failed::node_ended()));
            }
            Err(failed) if is_transient(&failed) => {
                // A task, because a timer would panic if its runtime ended meanwhile.
                let _ = link.runtime.spawn(async { tokio::time::sleep(RETRY_DELAY).await }).await;
                return Ok(());
            }
            Err(failed) => return Err(SubscriptionError::Failed(failed)),
        };
        (self.last, self.buffer) = (Some(last), messages.into());
        if last < self.position {
            Err(SubscriptionError::Reset { position: std::mem::take(&mut self.position), last })
        } else if last > self.position && self.buffer.is_empty() {
            Err(self.skip_to(last))
        } else {
            Ok(())
        }
    }
}

fn is_transient(failed: &Failed) -> bool {
    use FailureKind::{Busy, OutcomeUnknown, Unavailable, UnknownType};
    matches!(failed.kind(), Busy | Unavailable | OutcomeUnknown | UnknownType)
}

/// Why a [`Subscription`] returned no message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionError {
    /// The topic no longer has these messages. The next call continues after them.
    Missed {
        /// The position of the first missed message.
        first: u64,
        /// The position of the last one.
        last: u64,
    },
    /// A message does not have the topic's type, or uses a field that the type lacks. The next call
    /// continues after it.
    Undecodable {
        /// The message's position.
        position: u64,
        /// The decoder's error.
        why: String,
    },
    /// The topic ends before the subscriber's position, because it was deleted or restored from a
    /// backup. The next call starts at the beginning.
    Reset {
        /// The subscriber's position.
        position: u64,
        /// The topic's last position.
        last: u64,
    },
    /// The node has stopped, the user lacks a permission, or the key holds no topic.
    Failed(Failed),
}

impl fmt::Display for SubscriptionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missed { first, last } => {
                write!(f, "the topic no longer has the messages {first} to {last}")
            }
            Self::Undecodable { position, why } => {
                write!(f, "message {position} cannot be decoded: {why}")
            }
            Self::Reset { position, last } => {
                write!(f, "the topic ends at {last}, before position {position}")
            }
            Self::Failed(failed) => failed.fmt(f),
        }
    }
}

impl std::error::Error for SubscriptionError {}

impl From<SubscriptionError> for Failed {
    fn from(error: SubscriptionError) -> Failed {
        match error {
            SubscriptionError::Failed(failed) => failed,
            other => Failed::NotHandled(other.to_string()),
        }
    }
}
