//! Message log: one log line for each message between actors and nodes, with the ids of the
//! requests that it serves.
//!
//! The writer thread formats the lines from the flow records, so the node's other threads do no
//! formatting. Most messages carry no request id, so the log finds it by following the records'
//! causes. A replica never learns the id, so its answer to another node is logged by the receiver.
//! Every other message is logged by its sender.
//!
//! Caveat: a replica's answer that the network loses has no line.

use super::{Actor, Endpoint, Event, Record, RecordId, Span};
use crate::common::maps::FastMap;
use log::Level;
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};
use smallvec::{SmallVec, smallvec};
use std::{collections::VecDeque, fmt};

/// The log target of the message log, which `RUST_LOG=flow=debug` turns on.
pub const LOG_TARGET: &str = "flow";
/// The most records whose request ids are cached: about one second's worth under full load.
const REMEMBERED_MAX: usize = 65_536;

type Requests = SmallVec<[OpId; 1]>;

pub(super) fn is_enabled() -> bool {
    log::log_enabled!(target: LOG_TARGET, Level::Debug)
}

/// Turns the records of one node into log lines.
pub(super) struct MessageLog {
    node: NodeId,
    incarnation: u64,
    requests: FastMap<RecordId, Requests>,
    /// The keys of `requests`, oldest first.
    order: VecDeque<RecordId>,
}

impl MessageLog {
    pub(super) fn new(node: NodeId, incarnation: u64) -> MessageLog {
        MessageLog { node, incarnation, requests: FastMap::default(), order: VecDeque::new() }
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
        let requests = self.requests_of(record);
        let is_logged_here = match record.event {
            Event::Command | Event::Reply | Event::Drop => true,
            Event::Send => !is_remote_answer(record),
            Event::Receive => is_remote_answer(record),
            _ => false,
        };
        is_logged_here.then_some(MessageLine { record, requests })
    }

    /// Returns the requests that `record` belongs to, and caches them for the records that it
    /// causes.
    fn requests_of(&mut self, record: &Record) -> Requests {
        let requests = if record.request.seq == 0 {
            let inherited = self.requests.get(&record.cause).or(self.requests.get(&record.message));
            inherited.cloned().unwrap_or_default()
        } else {
            smallvec![record.request]
        };
        match record.event {
            Event::Join => {
                let round = self.requests.get_mut(&record.cause);
                round.into_iter().for_each(|round| round.push(record.request));
            }
            _ if requests.is_empty() => {}
            // Later records refer to a received message by the id of its send record.
            Event::Receive => self.remember(record.message, requests.clone()),
            _ => {
                let id =
                    RecordId { node: self.node, incarnation: self.incarnation, seq: record.seq };
                self.remember(id, requests.clone());
            }
        }
        requests
    }

    fn remember(&mut self, id: RecordId, requests: Requests) {
        if self.requests.insert(id, requests).is_none() {
            self.order.push_back(id);
        }
        if self.order.len() > REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.requests.remove(&oldest);
        }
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
    /// Returns `Trace` for messages without a request or key, such as the frequent status polls.
    fn level(&self) -> Level {
        if self.requests.is_empty() && !self.record.key.is_some() {
            Level::Trace
        } else {
            Level::Debug
        }
    }
}

impl fmt::Display for MessageLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { wall, event, from, to, kind, key, version, reason, .. } = self.record;
        write!(f, "{wall} ")?;
        match self.requests.split_first() {
            None => f.write_str("-")?,
            Some((first, others)) => {
                write!(f, "{first}")?;
                others.iter().try_for_each(|request| write!(f, ",{request}"))?;
            }
        }
        let endpoint = |Endpoint { node, actor }: &Endpoint| match actor {
            Actor::Client => "client".to_owned(),
            actor => format!("{node}/{}", actor.name()),
        };
        let kind = if *event == Event::Reply { "Reply" } else { kind };
        write!(f, " {} → {} {kind}", endpoint(from), endpoint(to))?;
        if key.is_some() {
            write!(f, " {key:?}")?;
        }
        if *version > 0 {
            write!(f, " v{version}")?;
        }
        match (event, *reason) {
            (Event::Drop, why) => write!(f, " (dropped: {why})"),
            (_, "") => Ok(()),
            (_, detail) => write!(f, " ({detail})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::ShortKey, *};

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
    fn memory_is_bounded() {
        let mut log = MessageLog::new(NodeId(1), 1);
        for seq in 1..2 * REMEMBERED_MAX as u64 {
            log.line(&Record { seq, request: request(seq), ..Record::BLANK });
        }
        assert_eq!((log.requests.len(), log.order.len()), (REMEMBERED_MAX, REMEMBERED_MAX));
    }
}
