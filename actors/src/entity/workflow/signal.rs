//! Signals: the messages from outside for which a run can wait.

use super::{journal::to_json, messages::SendSignal};
use crate::entity::Unwritable;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::types::tables::is_valid_name;
use std::marker::PhantomData;

/// The declaration of a signal with a value of type `T`. A run waits for it with
/// [`WorkflowCx::signal`](super::WorkflowCx::signal).
///
/// ```
/// # use simpledynamo_actors::entity::workflow::Signal;
/// const SHIPPED: Signal<String> = Signal::new("shipped");
/// ```
#[derive(Debug)]
pub struct Signal<T> {
    pub(super) name: &'static str,
    value: PhantomData<fn(T) -> T>,
}

impl<T> Clone for Signal<T> {
    fn clone(&self) -> Signal<T> {
        *self
    }
}

impl<T> Copy for Signal<T> {}

impl<T: Serialize + DeserializeOwned> Signal<T> {
    /// Declares a signal. Its name is stored, and so must never change.
    ///
    /// # Panics
    /// Unless the name consists of 1 to 64 ASCII letters, digits, `_`, `-` and `.`. In a constant,
    /// that is a compile error.
    #[must_use]
    pub const fn new(name: &'static str) -> Signal<T> {
        assert!(
            is_valid_name(name),
            "a signal's name has 1 to 64 ASCII letters, digits, _, - or ."
        );
        Signal { name, value: PhantomData }
    }

    #[doc(hidden)]
    pub fn message(self, value: &T) -> Result<SendSignal, Unwritable> {
        Ok(SendSignal { name: self.name.to_owned(), json: to_json(value).map_err(Unwritable)? })
    }
}
