//! Repetitions: whether messages are those that an idempotency record was written for.
//!
//! A record has a *byte digest*. It may also have a
//! [field digest](crate::entity::field_digest), which holds across edits of the messages' types.

use crate::{
    commands::execution::Execution,
    common::splitmix,
    entity::{self, BodyForm, Invocation, field_digest::FieldDigest, schema},
};

/// A body is decoded this often to find a hash map in it, which gets a random order each time.
const ORDER_SAMPLES: usize = 32;
/// A longer body is not decoded outside its handler's supervision, and counts as unordered.
const DECODED_BYTES_MAX: usize = 1_024;
/// The most bytes of unused fields by which two bodies without field digests may differ.
const ADDED_ZEROS_MAX: usize = 16;
/// Each such difference is tried with a digest of its own, so longer commands are not tried.
const PADDED_BYTES_MAX: usize = 16 * 1024;

/// The parts of an idempotency record that describe its messages.
pub(super) struct Earlier {
    pub(super) byte_digest: u64,
    pub(super) field_digest: Option<FieldDigest>,
}

impl Earlier {
    pub(super) fn is_repeated_by(&self, exec: &Execution, messages: &[Invocation]) -> bool {
        let plain = without_schemas(messages);
        let has_same_bytes = || is_repetition(exec, self.byte_digest, &plain);
        let (Some(earlier), Some(fields)) =
            (&self.field_digest, FieldDigest::of_messages(messages))
        else {
            return has_same_bytes() || differs_by_added_fields(self.byte_digest, &plain);
        };
        // A renamed field or variant is known only by its position.
        let may_be_renamed = earlier.has_aliases || fields.has_aliases;
        // A hand-written `Serialize` can fill a list from a hash map.
        let may_be_shuffled = earlier.has_list || fields.has_list;
        // A hash set has the encoding of a list or a sorted set, but another hash.
        let may_be_retyped = earlier.has_set || fields.has_set;
        let are_reports = matches!(messages, [only] if earlier.are_reports(&fields, only));
        if are_reports || earlier.matches(&fields) {
            true
        } else if digest(&plain) == self.byte_digest {
            may_be_renamed || may_be_retyped
        } else {
            (may_be_renamed || may_be_shuffled) && has_same_bytes()
        }
    }
}

pub(super) fn byte_digest(messages: &[Invocation]) -> u64 {
    digest(&without_schemas(messages))
}

/// Whether the bodies differ from those with the digest `earlier` only by zeros at their ends, which
/// is how postcard writes unused fields. No value of a type begins with another value of that type.
fn differs_by_added_fields(earlier: u64, messages: &[Invocation]) -> bool {
    let is_earlier = |edit: &dyn Fn(&[u8]) -> Option<Vec<u8>>| {
        let edited =
            |it: &Invocation| Some(Invocation { body: edit(&it.body)?.into(), ..it.clone() });
        messages
            .iter()
            .map(edited)
            .collect::<Option<Vec<_>>>()
            .is_some_and(|it| digest(&it) == earlier)
    };
    let bytes: usize = messages.iter().map(|it| it.key.len() + it.body.len()).sum();
    bytes <= PADDED_BYTES_MAX
        && messages.iter().all(|it| it.form == BodyForm::Binary)
        && (1..=ADDED_ZEROS_MAX).map(|count| vec![0; count]).any(|zeros| {
            is_earlier(&|body| body.strip_suffix(&zeros[..]).map(<[u8]>::to_vec))
                || is_earlier(&|body| Some([body, &zeros].concat()))
        })
}

/// A nonzero hash of messages. Its high half ignores the order of a body's bytes.
fn digest(messages: &[Invocation]) -> u64 {
    let mix = |mut state: u64| splitmix::next(&mut state);
    let (mut unordered, mut ordered) = (0_u64, 0);
    for Invocation { key, message, body, .. } in messages {
        unordered = key.iter().chain(message).fold(unordered, |sum, it| mix(sum ^ u64::from(*it)));
        for byte in body.iter().copied().map(u64::from) {
            (unordered, ordered) = (unordered.wrapping_add(mix(byte)), mix(ordered ^ byte));
        }
    }
    unordered << 32 | ordered >> 32 | 1
}

/// Whether `messages` may be those with the digest `earlier`. A repetition can encode a hash map in
/// another order, and refusing it would be a false "not handled".
fn is_repetition(exec: &Execution, earlier: u64, messages: &[Invocation]) -> bool {
    let digest = digest(messages);
    let has_stable_order = |Invocation { key, message, body, form, .. }: &Invocation| {
        let kind = entity::names(key).and_then(|(name, _)| exec.context().entities.find(name));
        let known =
            kind.and_then(|it| it.message(message)).filter(|_| body.len() <= DECODED_BYTES_MAX);
        let shown = || (known?.show_body)(body, *form);
        shown().is_some_and(|first| (0..ORDER_SAMPLES).all(|_| shown().as_ref() == Some(&first)))
    };
    earlier == 0
        || earlier == digest
        || (earlier >> 32 == digest >> 32 && !messages.iter().all(has_stable_order))
}

/// A byte digest covers only the values, because their schemas change with their types.
fn without_schemas(messages: &[Invocation]) -> Vec<Invocation> {
    messages.iter().map(|it| Invocation { body: schema::strip(&it.body), ..it.clone() }).collect()
}
