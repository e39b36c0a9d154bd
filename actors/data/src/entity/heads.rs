//! Heads: the stored messages that are next in their queues, and hold up the others.
//!
//! Several nodes try a declined message, one after the other. Their commands name the heads by their
//! spans, so that none takes another message for the one that the others have declined.

use super::{ScheduledEnd, SpanId, handler_name, is_global, is_sink, names};
use crate::{
    types::{StoredEntity, entity::DueTimer},
    value::{Datum, WallMillis},
};
use bytes::Bytes;
use std::collections::BTreeSet;

const OPTION: &[u8] = b"heads:";

#[derive(Clone, Debug)]
pub struct Head {
    pub span: SpanId,
    /// `TYPE/MESSAGE`. `None` for a job, a publication or a log line, which need no handler.
    pub message_type: Option<String>,
}

/// `TYPE/MESSAGE`, for a message to the entity at `key`.
#[must_use]
pub fn message_type(key: &[u8], message: &[u8]) -> String {
    format!("{}/{}", names(key).unwrap_or_default().0, String::from_utf8_lossy(message))
}

/// The first due message to each receiver, in the order of the outbox.
#[must_use]
pub fn of_outbox(stored: &Datum, now: WallMillis, count_max: usize) -> Vec<Head> {
    let entity = StoredEntity::without_tables(stored).unwrap_or_default();
    let heads = entity.due_heads(now).take(count_max).map(|(_, it)| {
        let has_handler = !is_global(&it.to) && !is_sink(&it.to);
        let message_type = has_handler.then(|| message_type(&it.to, handler_name(&it.message)));
        Head { span: it.delivery.span, message_type }
    });
    heads.collect()
}

/// The first due timer of the entity at `key`.
#[must_use]
pub fn of_timers(key: &[u8], stored: &Datum, now: WallMillis) -> Option<Head> {
    let entity = StoredEntity::without_tables(stored)?;
    let (message, delivery) = match entity.next_timer(now)? {
        DueTimer::Message(_, timer) => (&timer.message[..], timer.delivery),
        DueTimer::End(end) => (ScheduledEnd::LABEL.as_bytes(), end.delivery),
    };
    Some(Head { span: delivery.span, message_type: Some(message_type(key, message)) })
}

/// The argument that limits a delivery to the receivers of these heads, and that limits `FINAL` and
/// `FORCE` to the heads themselves.
#[must_use]
pub fn option(heads: &[Head]) -> Bytes {
    option_of_spans(heads.iter().map(|head| head.span))
}

#[must_use]
pub fn option_of_spans(spans: impl Iterator<Item = SpanId>) -> Bytes {
    OPTION.iter().copied().chain(spans.flat_map(|span| span.0.to_le_bytes())).collect()
}

/// Whether a command with these options may begin with the message of this span.
pub(crate) fn include(options: &[Bytes], span: SpanId) -> bool {
    named(options).is_none_or(|spans| spans.contains(&span))
}

/// The spans of the heads to which the options limit a command, if they do.
pub(crate) fn named(options: &[Bytes]) -> Option<BTreeSet<SpanId>> {
    let spans = options.iter().find_map(|option| option.strip_prefix(OPTION))?;
    Some(spans.as_chunks().0.iter().map(|span| SpanId(u64::from_le_bytes(*span))).collect())
}
