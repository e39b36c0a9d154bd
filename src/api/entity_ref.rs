//! Typed references to entities.

use super::{EntityCall, EntityWatch, Failed, Ring, atomic::EncodedCall, replies, tells::Tell};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{self, Entity, Handle, Look, Takes};
use simpledynamo_data::entity::command_once;
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{marker::PhantomData, time::Duration};

/// A reference to one entity, returned by [`Ring::get`]. It works from any node or client.
pub struct EntityRef<E> {
    ring: Ring,
    name: String,
    within: Option<Duration>,
    once: Option<String>,
    of: PhantomData<fn(E)>,
}

impl<E> Clone for EntityRef<E> {
    fn clone(&self) -> EntityRef<E> {
        let (ring, name, once) = (self.ring.clone(), self.name.clone(), self.once.clone());
        EntityRef { ring, name, once, ..*self }
    }
}

impl<E: Entity> EntityRef<E> {
    pub(super) fn new(ring: Ring, name: String) -> EntityRef<E> {
        EntityRef { ring, name, within: None, once: None, of: PhantomData }
    }

    /// Sets the idempotency id of the message that is sent through this reference.
    ///
    /// Within an hour, the entity handles that message only once and repeats its reply. A program
    /// can therefore retry safely after [`Failed::Unknown`] or after a crash. Another message with
    /// the same id is refused.
    #[must_use]
    pub fn once(mut self, id: impl Into<String>) -> EntityRef<E> {
        self.once = Some(id.into());
        self
    }

    pub(super) fn without_once(&self) -> EntityRef<E> {
        EntityRef { once: None, ..self.clone() }
    }

    /// Limits how long a call waits, even if the cluster's `deadline` is longer.
    #[must_use]
    pub fn within(mut self, span: Duration) -> EntityRef<E> {
        self.within = Some(span);
        self
    }

    /// Sends a message and returns the handler's reply. On success the message was handled exactly
    /// once.
    ///
    /// # Errors
    /// The message was not handled, or its outcome is unknown.
    pub async fn ask<M: Serialize>(&self, message: M) -> Result<<E as Handle<M>>::Reply, Failed>
    where
        E: Handle<M> + Takes<M>,
    {
        let request = match &self.once {
            None => entity::ask::<E, M>(&self.name, &message)?,
            Some(id) => {
                let key = entity::key::<E>(&self.name);
                let body = self.keyed_body(&message, id)?;
                let command = command_once(&key, E::MESSAGE, &body, id.as_bytes());
                (key, command)
            }
        };
        self.execute(request).await
    }

    fn keyed_body<M: Serialize>(&self, message: &M, id: &str) -> Result<Vec<u8>, Failed>
    where
        E: Takes<M>,
    {
        let body = entity::repeatable_body::<E, M>(message)?;
        Ok(match &self.ring.reports {
            Some(reports) => reports.mark(&entity::key::<E>(&self.name), id, body),
            None => body,
        })
    }

    /// Sends a read-only message. This is a quorum read and writes nothing to disk.
    ///
    /// # Errors
    /// No quorum answered in time.
    pub async fn look<M: Serialize>(&self, message: M) -> Result<<E as Look<M>>::Reply, Failed>
    where
        E: Look<M> + Takes<M>,
    {
        self.execute(entity::look::<E, M>(&self.name, &message)?).await
    }

    async fn execute<R: Serialize + DeserializeOwned>(
        &self,
        (key, command): (Key, Command),
    ) -> Result<R, Failed> {
        let is_read = command.is_read();
        match self.ring.execute((key, &[]), command, self.within).await? {
            Reply::Bulk(bytes) if is_read => replies::of_read(&bytes),
            Reply::Bulk(bytes) => replies::of_write(&bytes),
            _ => Err(Failed::Unknown),
        }
    }

    /// Prepares a message for [`Ring::atomically`].
    pub fn call<M: Serialize>(&self, message: M) -> EntityCall<<E as Handle<M>>::Reply>
    where
        E: Handle<M> + Takes<M>,
    {
        // The idempotency key may be that of another call's reference.
        let body = entity::repeatable_body::<E, M>(&message).map_err(Failed::from);
        let call = body.map(|body| EncodedCall {
            key: entity::key::<E>(&self.name),
            tell: Tell { message: E::MESSAGE, body, once: self.once.clone() },
            within: self.within,
        });
        EntityCall::new(call)
    }

    /// Watches the entity, which need not exist yet. See [`EntityWatch::changed`].
    #[must_use]
    pub fn watch(&self) -> EntityWatch<E> {
        EntityWatch::new(self.ring.clone(), entity::key::<E>(&self.name))
    }

    /// Sends a message without waiting for the reply. It is handled once, and before this
    /// [`Ring`]'s later messages to the entity, unless it is refused or a flush gives it up
    /// during an outage. [`Ring::flush`] waits for it, and reports such a failure.
    ///
    /// # Errors
    /// The message cannot be serialized, too many are waiting, the node has stopped, or an
    /// unfinished [`Ring::flush`] has given up a tell to this entity.
    pub fn tell<M: Serialize>(&self, message: M) -> Result<(), Failed>
    where
        E: Handle<M> + Takes<M>,
    {
        self.ring.link.tells.push(&self.ring, entity::key::<E>(&self.name), self.to_tell(&message)?)
    }

    fn to_tell<M: Serialize>(&self, message: &M) -> Result<Tell, Failed>
    where
        E: Takes<M>,
    {
        let body = match &self.once {
            Some(id) => self.keyed_body(message, id)?,
            None => entity::body::<E, M>(message)?,
        };
        Ok(Tell { message: E::MESSAGE, body, once: self.once.clone() })
    }

    /// Deletes the entity's state and timers, and returns whether it existed. Messages that it has
    /// sent are still delivered. A later message finds the default state.
    ///
    /// # Errors
    /// The entity was not deleted, or the outcome is unknown.
    pub async fn delete(&self) -> Result<bool, Failed> {
        let key = entity::key::<E>(&self.name);
        let command = simpledynamo_data::entity::delete(&key);
        Ok(self.ring.execute((key, &[]), command, self.within).await? == Reply::Int(1))
    }
}
