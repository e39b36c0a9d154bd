//! Inferred records: restores the trace events that the recorder omits because others imply them.
//!
//! Unless everything is traced, the receive event of a message is omitted if it immediately causes
//! another event (`simpledynamo_actors::flow::Recorder::receipt`). If the client's node served a
//! read from a quorum without a coordinator, the reply event also stands for the quorum event.

use super::line::FlowLine;
use simpledynamo_actors::flow::{Event, RecordId};
use std::collections::{BTreeMap, BTreeSet};

/// Inserts the implied receive and quorum records, each before the first record that it caused.
pub(super) fn insert_implied(lines: Vec<FlowLine>) -> Vec<FlowLine> {
    let recorded = |line: &FlowLine| matches!(line.event, Event::Receive | Event::Drop);
    let ended: BTreeSet<RecordId> =
        lines.iter().filter(|line| recorded(line)).filter_map(|line| line.message).collect();
    let mut open: BTreeMap<RecordId, FlowLine> = BTreeMap::new();
    let mut all = Vec::with_capacity(lines.len());
    for line in lines {
        let here = |sent: &FlowLine| sent.to.is_some_and(|to| to.node == line.node);
        let cause = line.cause.filter(|cause| open.get(cause).is_some_and(here));
        let sent = cause.and_then(|cause| open.remove(&cause));
        all.extend(sent.map(|sent| receipt(sent, &line)));
        all.extend(quorum(&line));
        let sending = line.event == Event::Send && !line.is_local();
        if let Some(message) = line.message.filter(|id| sending && !ended.contains(id)) {
            open.insert(message, line.clone());
        }
        all.push(line);
    }
    all
}

/// Reconstructs the receive event of the message `sent` from `led_to`, the first event it caused.
fn receipt(sent: FlowLine, led_to: &FlowLine) -> FlowLine {
    // A send event states how long the message that caused it was queued and handled, so that
    // message arrived this much earlier.
    let ago = if led_to.event == Event::Send { led_to.queue + led_to.handling } else { 0 };
    FlowLine {
        wall: led_to.wall.saturating_sub(ago),
        mono: led_to.mono.saturating_sub(ago),
        node: led_to.node,
        incarnation: led_to.incarnation,
        seq: led_to.seq,
        event: Event::Receive,
        queue: 0,
        handling: 0,
        inferred: true,
        ..sent
    }
}

/// Returns the omitted "quorum reached" event that the reply to a read implies, if any.
fn quorum(line: &FlowLine) -> Option<FlowLine> {
    let recorded = line.event == Event::Reply && !line.kind.is_empty();
    recorded.then(|| FlowLine {
        event: Event::Quorum,
        to: None,
        key: String::new(),
        reason: String::new(),
        handling: 0,
        inferred: true,
        ..line.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> FlowLine {
        FlowLine::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    /// A query from 5554 to 5556, and a reply that records its queueing and handling time.
    fn query_and_answer() -> [FlowLine; 2] {
        let query = r#"{"v":1,"wall":100,"mono":100,"node":5554,"incarnation":1,"seq":7,
            "event":"send","message":"5554.1.7","from":"5554/router","to":"5556/replica","type":"Query",
            "key":"k","bytes":60}"#;
        let answer = r#"{"v":1,"wall":190,"mono":90,"node":5556,"incarnation":2,"seq":9,"event":"send",
            "message":"5556.2.9","cause":"5554.1.7","from":"5556/replica","to":"5554/router",
            "type":"State","key":"k","version":3,"queue":10,"handling":20}"#;
        [line(query), line(answer)]
    }

    #[test]
    fn receive_time_is_inferred_from_the_answer() {
        let all = insert_implied(query_and_answer().to_vec());
        let [query, received, answer] = all.as_slice() else { panic!("{all:?}") };
        assert_eq!((received.event, received.message), (Event::Receive, query.message));
        assert_eq!((received.wall, received.mono, received.node), (160, 60, 5556));
        assert_eq!(
            (received.kind.as_str(), received.bytes, received.inferred),
            ("Query", 60, true)
        );
        assert!(!answer.inferred && !query.inferred);
    }

    #[test]
    fn recorded_receive_is_not_duplicated() {
        let [query, answer] = query_and_answer();
        let mut received = receipt(query.clone(), &answer);
        received.inferred = false;
        let recorded = vec![query.clone(), received, answer.clone()];
        assert_eq!(insert_implied(recorded.clone()), recorded);
    }

    #[test]
    fn quorum_is_inferred_from_the_reply() {
        let reply = r#"{"v":1,"wall":9,"mono":9,"node":5554,"incarnation":1,"seq":3,"event":"reply",
            "cause":"5556.2.9","request":"5554-1-2","from":"5554/router","to":"5554/client","type":"Query",
            "key":"k","ballot":"1.5558","version":3,"handling":7,"reason":"done"}"#;
        let all = insert_implied(vec![line(reply)]);
        let [quorum, reply] = all.as_slice() else { panic!("{all:?}") };
        assert_eq!((quorum.event, quorum.stamp().as_str()), (Event::Quorum, "v3@1.5558"));
        assert_eq!((quorum.wall, quorum.handling, quorum.request), (9, 0, reply.request));
        assert_eq!((reply.event, reply.inferred), (Event::Reply, false));
    }

    #[test]
    fn record_of_another_node_implies_no_receive() {
        let [query, mut answer] = query_and_answer();
        answer.node = 5558;
        let recorded = vec![query, answer];
        assert_eq!(insert_implied(recorded.clone()), recorded);
    }
}
