//! Message log: one log line for each message between actors and nodes, with the ids of the
//! requests that it serves.
//!
//! The writer thread formats the lines from the flow records, so the node's other threads do no
//! formatting. Most messages carry no request id, so the log finds it by following the records'
//! causes. A replica never learns the id, so its answer to another node is logged by the receiver.
//! Every other message is logged by its sender.
//!
//! Caveat: a replica's answer that the network loses has no line.

use super::{
    Actor, Endpoint, Event, Record, RecordId, RequestIndex, Span, request_index::Requests,
};
use log::Level;
use simpledynamo_protocol::ring::NodeId;
use std::fmt;

/// The log target of the message log, which `RUST_LOG=flow=debug` turns on.
pub const LOG_TARGET: &str = "flow";

/// The most commands whose ids are on the first line of a step.
const COMMANDS_MAX: usize = 16;

pub(super) fn is_enabled() -> bool {
    log::log_enabled!(target: LOG_TARGET, Level::Debug)
}

/// Turns the records of one node into log lines.
pub(super) struct MessageLog {
    node: NodeId,
    incarnation: u64,
    requests: RequestIndex,
}

impl MessageLog {
    pub(super) fn new(node: NodeId, incarnation: u64) -> MessageLog {
        MessageLog { node, incarnation, requests: RequestIndex::default() }
    }

    /// Logs the messages among `records` and the spans, and warns if `missed` more were dropped.
    pub(super) fn write(&mut self, records: &[Record], spans: &[Span], missed: u64) {
        for line in records.iter().filter_map(|record| self.line(record)) {
            log::log!(target: LOG_TARGET, line.level(), "{line}");
        }
        spans.iter().for_each(|span| log::log!(target: LOG_TARGET, log::Level::Debug, "{span}"));
        if missed > 0 {
            log::warn!("the message log cannot keep up: {missed} flow records were dropped");
        }
    }

    fn line<'a>(&mut self, record: &'a Record) -> Option<MessageLine<'a>> {
        let id = RecordId { node: self.node, incarnation: self.incarnation, seq: record.seq };
        let mut requests = self.requests.add(id, record);
        if record.event == Event::Command && record.cause.is_some() {
            let batch = Record { cause: record.cause, ..Record::BLANK };
            requests.extend(self.requests.requests_of(&batch).into_iter().take(COMMANDS_MAX));
        }
        let is_logged_here = match record.event {
            Event::Command | Event::Key | Event::Reply | Event::Retry => true,
            // A drop has no actors if its send record was already overwritten.
            Event::Drop => record.from != Endpoint::NONE,
            Event::Send => !is_remote_answer(record),
            Event::Receive => is_remote_answer(record),
            _ => false,
        };
        is_logged_here.then_some(MessageLine { record, requests })
    }
}

/// Whether the message is a replica's answer to a coordinator or router of another node.
fn is_remote_answer(Record { from, to, .. }: &Record) -> bool {
    let asks = matches!(to.actor, Actor::Coordinator | Actor::Router);
    from.actor == Actor::Replica && asks && from.node != to.node
}

/// `1797913846514000 5554-17-203 5554/router → 5558/coordinator Request SET "greeting"`. The first
/// number is the time of the message, in microseconds since the Unix epoch.
struct MessageLine<'a> {
    record: &'a Record,
    requests: Requests,
}

impl MessageLine<'_> {
    /// Returns `Debug` for messages about a request, a key, a failure or a recovery.
    fn level(&self) -> Level {
        match self.record.kind {
            "LivenessChanged" | "Restarted" | "Forget" | "EnterPhase" | "RoleChange"
            | "StartPass" | "WasDisconnected" => Level::Debug,
            "Wake" | "Retire" | "RingChanged" => Level::Trace,
            _ if self.requests.is_empty() && !self.record.key.is_some() => Level::Trace,
            _ => Level::Debug,
        }
    }
}

impl fmt::Display for MessageLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { wall, event, from, to, kind, .. } = self.record;
        write!(f, "{wall} ")?;
        match self.requests.split_first() {
            None => f.write_str("-")?,
            Some((first, others)) => {
                write!(f, "{first}")?;
                others.iter().try_for_each(|request| write!(f, ",{request}"))?;
            }
        }
        let endpoint = |node: NodeId, actor| match actor {
            "client" => "client".to_owned(),
            actor => format!("{node}/{actor}"),
        };
        let kind = match event {
            Event::Reply => "Reply",
            Event::Retry => "Retry",
            _ => kind,
        };
        let (sender, receiver) = self.record.actor_names();
        let mut sender = endpoint(from.node, sender);
        let mut receiver = endpoint(to.node, receiver);
        match remote_actor(self.record) {
            Some(name) if kind == "RemoteCall" => receiver = format!("{}/{name}", to.node),
            Some(name) => sender = format!("{}/{name}", from.node),
            None => {}
        }
        write!(f, " {sender} → {receiver} {kind}{}", self.record.details())
    }
}

/// The actor of a remote call or reply, if the record has its whole name and that needs no quotes.
/// The line of the call's span has every name.
fn remote_actor(record: &Record) -> Option<&str> {
    if record.actor_names().0 != "remote" {
        return None;
    }
    let target = record.key.start().utf8_chunks().next()?.valid();
    let (name, _) = target.split_once('/')?;
    name.chars().all(|char| char.is_alphanumeric() || char.is_ascii_graphic()).then_some(name)
}

impl Record {
    /// The names of the sender and the receiver. The record format has the one name `client` for
    /// all components that serve clients.
    pub(crate) fn actor_names(&self) -> (&'static str, &'static str) {
        match (self.from.actor, self.to.actor, self.kind) {
            (Actor::Client, Actor::Client, "SubscribeChanges") => ("notifier", "feed"),
            (Actor::Client, Actor::Client, "Changes") => ("feed", "frontend"),
            (Actor::Client, Actor::Client, "RemoteCall" | "RemoteReply") => ("remote", "remote"),
            (Actor::Client, Actor::Client, _) => ("notifier", "frontend"),
            (from, to, _) => (from.name(), to.name()),
        }
    }

    /// The text that follows the message's name: its key, its version and a remark.
    pub fn details(&self) -> impl fmt::Display {
        Details(self)
    }
}

struct Details<'a>(&'a Record);

impl fmt::Display for Details<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { event, key, version, peer, attempt, reason, queue, .. } = self.0;
        if key.is_some() {
            write!(f, " {key:?}")?;
        }
        if *version > 0 {
            write!(f, " v{version}")?;
        }
        match (event, peer, *reason) {
            (Event::Drop, _, why) => write!(f, " (dropped: {why})"),
            (Event::Command, ..) if *queue > 0 => {
                write!(f, " (waited {}.{:03} ms for admission)", queue / 1_000, queue % 1_000)
            }
            (Event::Retry, _, why) => write!(f, " (attempt {attempt}: {why})"),
            (_, Some(peer), "") => write!(f, " (node {peer})"),
            (_, Some(peer), state) => write!(f, " (node {peer} {state})"),
            (_, None, "") => Ok(()),
            (_, None, detail) => write!(f, " ({detail})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::ShortKey, *};
    use simpledynamo_protocol::record::dedup::OpId;

    fn id(node: u32, seq: u64) -> RecordId {
        RecordId { node: NodeId(node), incarnation: 1, seq }
    }

    fn request(seq: u64) -> OpId {
        OpId { router: NodeId(9), incarnation: 1, seq }
    }

    const COORDINATOR: Endpoint = Endpoint { node: NodeId(1), actor: Actor::Coordinator };
    const REPLICA: Endpoint = Endpoint { node: NodeId(2), actor: Actor::Replica };

    fn lines(log: &mut MessageLog, records: &[Record]) -> Vec<String> {
        records.iter().filter_map(|record| Some(log.line(record)?.to_string())).collect()
    }

    #[test]
    fn messages_of_a_round_name_all_its_requests_and_each_has_one_line() {
        let blank = Record { key: ShortKey::of(b"a\nb"), ..Record::BLANK };
        let round = Record { seq: 1, event: Event::Round, request: request(1), ..blank };
        let join =
            Record { seq: 2, event: Event::Join, request: request(2), cause: id(1, 1), ..blank };
        let (from, to) = (COORDINATOR, REPLICA);
        let accept = Record {
            seq: 3,
            message: id(1, 3),
            cause: id(1, 1),
            from,
            to,
            kind: "Accept",
            ..blank
        };
        let (from, to) = (REPLICA, COORDINATOR);
        let accepted = Record {
            seq: 4,
            message: id(2, 4),
            cause: id(1, 3),
            from,
            to,
            kind: "Accepted",
            ..blank
        };
        let received = |record| Record { event: Event::Receive, ..record };

        let at_coordinator = [round, join, accept, received(accepted)];
        assert_eq!(
            lines(&mut MessageLog::new(NodeId(1), 1), &at_coordinator),
            [
                r#"0 9-1-1,9-1-2 1/coordinator → 2/replica Accept "a\nb""#,
                r#"0 9-1-1,9-1-2 2/replica → 1/coordinator Accepted "a\nb""#,
            ]
        );
        let at_replica = [received(accept), accepted];
        assert_eq!(lines(&mut MessageLog::new(NodeId(2), 1), &at_replica), [""; 0]);
    }

    #[test]
    fn calls_and_replies_name_their_remote_actor() {
        let record = |kind, key: &str| Record {
            event: Event::Send,
            from: Endpoint { node: NodeId(1), actor: Actor::Client },
            to: Endpoint { node: NodeId(2), actor: Actor::Client },
            kind,
            key: ShortKey::of(key.as_bytes()),
            ..Record::BLANK
        };
        let records = [
            record("RemoteCall", "a/M"),
            record("RemoteReply", "a/M"),
            record("RemoteCall", "a b/M"),
        ];
        assert_eq!(
            lines(&mut MessageLog::new(NodeId(1), 1), &records),
            [
                r#"0 - 1/remote → 2/a RemoteCall "a/M""#,
                r#"0 - 1/a → 2/remote RemoteReply "a/M""#,
                r#"0 - 1/remote → 2/remote RemoteCall "a b/M""#,
            ]
        );
    }

    #[test]
    fn a_command_shows_its_wait_for_admission() {
        let command = Record {
            event: Event::Command,
            request: request(1),
            from: Endpoint { node: NodeId(9), actor: Actor::Client },
            to: Endpoint { node: NodeId(9), actor: Actor::Router },
            kind: "SET",
            key: ShortKey::of(b"k"),
            ..Record::BLANK
        };
        let records = [command, Record { queue: 1_200_050, ..command }];
        assert_eq!(
            lines(&mut MessageLog::new(NodeId(9), 1), &records),
            [
                r#"0 9-1-1 client → 9/router SET "k""#,
                r#"0 9-1-1 client → 9/router SET "k" (waited 1200.050 ms for admission)"#,
            ]
        );
    }
}
