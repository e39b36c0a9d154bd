//! Decoding of the replies of entities.

use super::Failed;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::{common::log_limit::LogLimiter, entity};
use std::any::type_name;

thread_local! {
    /// One per thread, because a simulation's clock would otherwise silence real nodes.
    static LOG: LogLimiter = LogLimiter::of(8);
}

/// Decodes the reply to a read-only message, which has had no effect.
pub(super) fn of_read<R: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<R, Failed> {
    decode(bytes).map_err(Failed::NotHandled)
}

/// Decodes the reply to a message that has taken effect. [`Failed::NotHandled`] would be false, and
/// [`Failed::Unknown`] has no text, so the log gets the cause.
pub(super) fn of_write<R: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<R, Failed> {
    decode(bytes).map_err(|why| {
        LOG.with(|log| log.warn(|| format!("a message was handled, but {}", why.escape_debug())));
        Failed::Unknown
    })
}

fn decode<R: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<R, String> {
    entity::exact_value(bytes)
        .map_err(|why| format!("the reply cannot be decoded as {}: {why}", type_name::<R>()))
}
