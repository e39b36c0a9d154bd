//! Payloads: stored states, rows and messages as text for an operator.
//!
//! A value is followed by its schema, so it can be shown without the program that wrote it.

use super::encoding::to_json;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use simpledynamo_data::entity::{
    DeliveryKind, is_sink,
    jobs::{self, JobEnd},
    subscriptions::TopicGap,
    topics,
};
use simpledynamo_data::value::database::Database;

/// The JSON is a stable interface: fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// Ends in `…` if it is cut. It may have control characters.
    pub text: String,
    /// False for a cut text, for a map whose keys are not strings, and for bytes without a schema.
    pub is_json: bool,
    /// The stored size.
    pub bytes: usize,
}

/// Shortens `text` to `bytes_max`, and then appends `…`.
#[must_use]
pub fn clipped(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let start = (0..=bytes_max).rev().find_map(|end| text.get(..end));
    format!("{}…", start.unwrap_or_default())
}

impl Payload {
    /// The payload of `stored`, which the caller has formatted as `text`.
    #[must_use]
    pub fn formatted(text: &str, stored: &[u8], bytes_max: usize) -> Payload {
        let text = clipped(text, bytes_max);
        let is_json = serde_json::from_str::<IgnoredAny>(&text).is_ok();
        Payload { text, is_json, bytes: stored.len() }
    }

    /// A state, a row, or the input of a job.
    #[must_use]
    pub fn of_value(stored: &[u8], bytes_max: usize) -> Payload {
        Payload::formatted(&value(stored, bytes_max), stored, bytes_max)
    }

    /// The body of a message to the key `to`.
    #[must_use]
    pub fn of_message(kind: DeliveryKind, to: &[u8], body: &[u8], bytes_max: usize) -> Payload {
        let to = Database::of(to).1;
        let text = if topics::is_topic(to) {
            let json = body.splitn(2, |byte| *byte == b' ').nth(1);
            json.map(|json| String::from_utf8_lossy(json).into_owned())
        } else if is_sink(to) {
            Some(string(&String::from_utf8_lossy(body)))
        } else if kind == DeliveryKind::Answer {
            job_answer(body, bytes_max).or_else(|| answer(body, bytes_max))
        } else {
            to_json(body, bytes_max).or_else(|| published(body))
        };
        Payload::formatted(&text.unwrap_or_else(|| value(body, bytes_max)), body, bytes_max)
    }
}

fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn value(stored: &[u8], bytes_max: usize) -> String {
    to_json(stored, bytes_max).unwrap_or_else(|| match stored {
        [] => "null".to_owned(),
        // Each byte takes at least one character, so the caller cuts a longer value.
        _ => format!("b\"{}\"", stored.get(..bytes_max).unwrap_or(stored).escape_ascii()),
    })
}

fn whole<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Option<T> {
    let (parts, rest) = postcard::take_from_bytes(body).ok()?;
    rest.is_empty().then_some(parts)
}

/// The body of an [`Answer`](super::Answer).
fn answer(body: &[u8], bytes_max: usize) -> Option<String> {
    let (from, message, reply) = whole::<(&str, &[u8], Result<&[u8], &str>)>(body)?;
    let reply = match reply {
        Ok(reply) => format!(r#"{{"Ok": {}}}"#, value(reply, bytes_max)),
        Err(why) => format!(r#"{{"Err": {}}}"#, string(why)),
    };
    let message = value(message, bytes_max);
    Some(format!(r#"{{"from": {}, "message": {message}, "reply": {reply}}}"#, string(from)))
}

/// The body of a [`JobAnswer`](super::JobAnswer).
fn job_answer(body: &[u8], bytes_max: usize) -> Option<String> {
    let (job, end, payload, _tries) = whole::<(&str, usize, &[u8], u64)>(body)?;
    let result = match JobEnd::ALL.get(end).filter(|_| jobs::is_job(job.as_bytes()))? {
        JobEnd::Succeeded => format!(r#"{{"Ok": {}}}"#, value(payload, bytes_max)),
        end => format!(r#"{{"{end:?}": {}}}"#, string(&String::from_utf8_lossy(payload))),
    };
    Some(format!(r#"{{"id": {}, "result": {result}}}"#, string(job)))
}

/// The body of a [`Published`](super::Published), which only a dead letter stores.
fn published(body: &[u8]) -> Option<String> {
    let (message, _, _, _) = whole::<(Result<&str, TopicGap>, &str, &str, u64)>(body)?;
    Some(message.map_or_else(|gap| string(&gap.to_string()), str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entity::{check_decoding, decode_without, encoding::encode_with_defaults};
    use proptest::prelude::*;
    use simpledynamo_data::entity::jobs::answer_body;

    #[derive(Serialize, Deserialize)]
    struct Card {
        owner: String,
    }

    fn card(owner: &str) -> Vec<u8> {
        let card = Card { owner: owner.to_owned() };
        encode_with_defaults(&card, check_decoding::<Card>, decode_without::<Card>).unwrap()
    }

    #[test]
    fn each_form_of_a_body_is_readable() {
        use DeliveryKind::{Answer, Send};
        let answer = postcard::to_vec(&("b", card("x"), Err::<(), _>("no"))).unwrap();
        let published = postcard::to_vec(&(Ok::<_, ()>("[7]"), "t", "a", 5_u64)).unwrap();
        let answered = r#"{"from": "b", "message": {"owner": "x"}, "reply": {"Err": "no"}}"#;
        let ended = answer_body(b"@job/@j/1", JobEnd::Succeeded, &card("x"), 1);
        for (kind, to, body, text) in [
            (Send, "a/b", &card("x")[..], r#"{"owner": "x"}"#),
            (Answer, "a/b", &answer, answered),
            (Answer, "a/b", &ended, r#"{"id": "@job/@j/1", "result": {"Ok": {"owner": "x"}}}"#),
            (Send, "a/b", &published, "[7]"),
            (Send, "@topic/t/a", b"100 {\"a b\":1}", "{\"a b\":1}"),
            (Send, "@log", b"a\nb", r#""a\nb""#),
        ] {
            let expected = Payload { text: text.to_owned(), is_json: true, bytes: body.len() };
            assert_eq!(Payload::of_message(kind, to.as_bytes(), body, 100), expected);
        }
        assert_eq!(Payload::of_value(b"\x1b7", 100).text, r#"b"\x1b7""#);
        let cut = Payload::of_value(&card(&"é".repeat(10_000)), 14);
        assert_eq!((&*cut.text, cut.is_json), (r#"{"owner": "é…"#, false));
    }

    proptest! {
        #[test]
        fn any_body_has_a_bounded_text(start in any::<Vec<u8>>(), at in 0..40_usize, kind in 0..6_usize) {
            let body = [&start[..], card("owner").get(at..).unwrap_or_default()].concat();
            let payload = Payload::of_message(DeliveryKind::ALL[kind], b"a/b", &body, 20);
            prop_assert!(payload.text.len() <= 20 + "…".len());
        }
    }
}
