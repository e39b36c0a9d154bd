//! The trace index: all collected flow records (trace events), and the traces built from them.
//!
//! A request's trace consists of its own records, the Paxos rounds that served it (one round can
//! serve many requests), and everything that these caused: a send, its receive, and so on. The
//! search along these links stops at other requests and at `Keep` messages, which only ask a peer
//! to save its flow records. A round that did not serve the request is left out, even if the
//! request waited for it.

use super::{
    infer,
    line::{FlowLine, display_key},
    stories::SpanIndex,
};
use simpledynamo_actors::flow::{CONTINUED, Event, RecordId, Span};
use simpledynamo_protocol::record::dedup::OpId;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    ops::RangeInclusive,
};

/// The deduplicated records of many nodes.
#[derive(Clone, Debug, Default)]
pub struct TraceIndex {
    pub spans: SpanIndex,
    /// For each node, the end of the newest span that was fetched from its memory.
    pub(super) spans_fetched: BTreeMap<u32, u64>,
    lines: BTreeMap<RecordId, FlowLine>,
    by_cause: BTreeMap<RecordId, Vec<RecordId>>,
    by_message: BTreeMap<RecordId, Vec<RecordId>>,
    by_request: BTreeMap<OpId, Vec<RecordId>>,
    last: BTreeMap<(u32, u64), u64>,
    skipped: usize,
    permission_denied: bool,
}

/// The records of one request, in causal order.
#[derive(Clone, Debug, Default)]
pub struct RequestTrace {
    pub request: OpId,
    pub lines: Vec<FlowLine>,
    /// Descriptions of missing records; empty for a complete trace.
    pub missing: Vec<String>,
    /// The requests that executed this command's batches, oldest first.
    pub steps: Vec<RequestSummary>,
    /// The other commands of those batches.
    pub batched_with: Vec<RequestSummary>,
}

impl RequestTrace {
    #[must_use]
    pub fn has_batch(&self) -> bool {
        self.lines.iter().any(|line| line.event == Event::Batch)
    }

    /// Whether a search by id and key may have missed records: those of steps, of a key group's
    /// register, or of queries that a chain's tail sends for many requests.
    #[must_use]
    pub fn needs_search_by_time(&self) -> bool {
        let keys = self.lines.iter().map(|line| &line.key).filter(|key| !key.is_empty());
        !self.missing.is_empty() || self.has_batch() || BTreeSet::from_iter(keys).len() > 1
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestSummary {
    pub request: OpId,
    /// Time of the command, or else of the first record, in microseconds since the Unix epoch.
    pub began: u64,
    /// `SET`, `GET`, …; empty if the command record is missing.
    pub command: String,
    /// The key as it appears in records.
    pub key: String,
    /// All keys in the request's records.
    pub keys: BTreeSet<String>,
    /// Microseconds until the reply, with the wait for admission; `None` while unanswered.
    pub took: Option<u64>,
    /// `done` or the failure reason.
    pub outcome: String,
    /// The number of attempts to execute the request at a coordinator.
    pub attempts: u64,
    /// The nodes that received the request from the client or coordinated it.
    pub nodes: Vec<u32>,
}

impl RequestSummary {
    /// `SET greeting 5554-17-203`.
    pub(super) fn label(&self) -> String {
        format!("{} {} {}", self.command, display_key(&self.key), self.request)
    }

    #[must_use]
    pub fn failed(&self) -> bool {
        self.took.is_some() && is_failure(&self.outcome)
    }
}

pub(super) fn is_failure(outcome: &str) -> bool {
    outcome != "done" && outcome != CONTINUED
}

impl TraceIndex {
    /// Parses and adds lines. Invalid lines are counted as skipped.
    pub fn read(&mut self, text: &str) {
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            match FlowLine::parse(line) {
                Ok(line) => self.add(line),
                Err(_) if Span::is_line(line) => _ = self.read_span(line, 0),
                Err(_) => self.skipped += 1,
            }
        }
    }

    /// Adds one line if its wall time is within `time`, in microseconds since the Unix epoch.
    pub fn read_within(&mut self, text: &str, time: RangeInclusive<u64>) {
        match FlowLine::parse(text) {
            Ok(line) if time.contains(&line.wall) => self.add(line),
            Ok(_) => {}
            Err(_) => self.skipped += 1,
        }
    }

    /// Adds a span if it ended at `since` or later, and returns its end.
    pub(super) fn read_span(&mut self, line: &str, since: u64) -> Option<u64> {
        let span = Span::from_line(line);
        self.skipped += usize::from(span.is_none());
        let span = span.filter(|span| span.ended() >= since)?;
        let ended = span.ended();
        self.spans.add(span);
        Some(ended)
    }

    /// Drops older records, but no spans.
    pub fn forget_before(&mut self, wall: u64) {
        let mut kept = TraceIndex {
            spans: std::mem::take(&mut self.spans),
            spans_fetched: std::mem::take(&mut self.spans_fetched),
            skipped: self.skipped,
            last: self.last.clone(),
            ..TraceIndex::default()
        };
        for line in std::mem::take(&mut self.lines).into_values() {
            if line.wall >= wall {
                kept.add(line);
            }
        }
        *self = kept;
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// The last sequence number of each node and incarnation.
    pub fn last(&self) -> impl Iterator<Item = ((u32, u64), u64)> + '_ {
        self.last.iter().map(|(incarnation, seq)| (*incarnation, *seq))
    }

    /// Adds a record. Duplicates are ignored.
    pub fn add(&mut self, line: FlowLine) {
        let id = line.id();
        let last = self.last.entry((line.node, line.incarnation)).or_default();
        *last = (*last).max(line.seq);
        // A `Lost` marker only reports dropped records, and has no id of its own to index it by.
        if line.event == Event::Lost || self.lines.contains_key(&id) {
            return;
        }
        if let Some(cause) = line.cause {
            self.by_cause.entry(cause).or_default().push(id);
        }
        if let Some(message) = line.message.filter(|message| *message != id) {
            self.by_message.entry(message).or_default().push(id);
        }
        if let Some(request) = line.request {
            self.by_request.entry(request).or_default().push(id);
        }
        self.lines.insert(id, line);
    }

    /// The number of lines that could not be parsed.
    #[must_use]
    pub fn skipped(&self) -> usize {
        self.skipped
    }

    /// Whether some record files were not readable for this user.
    #[must_use]
    pub fn permission_denied(&self) -> bool {
        self.permission_denied
    }

    pub(super) fn note_permission_denied(&mut self) {
        self.permission_denied = true;
    }

    pub fn lines(&self) -> impl Iterator<Item = &FlowLine> {
        self.lines.values()
    }

    #[must_use]
    pub fn get(&self, id: RecordId) -> Option<&FlowLine> {
        self.lines.get(&id)
    }

    /// Summaries of all requests, ordered by start time.
    #[must_use]
    pub fn summaries(&self) -> Vec<RequestSummary> {
        let mut all: Vec<_> =
            self.by_request.keys().filter_map(|request| self.summary(*request)).collect();
        all.sort_by_key(|summary| (summary.began, summary.request));
        all
    }

    #[must_use]
    pub fn summary(&self, request: OpId) -> Option<RequestSummary> {
        let ids = self.by_request.get(&request)?;
        let lines: Vec<_> = ids.iter().filter_map(|id| self.lines.get(id)).collect();
        let of = |event| lines.iter().find(|line| line.event == event);
        let (command, reply) = (of(Event::Command), of(Event::Reply));
        let waited = command.map_or(0, |line| line.admission_wait());
        let keys = command.into_iter().chain(&lines).map(|line| &line.key);
        let keys = keys.filter(|key| !key.is_empty());
        Some(RequestSummary {
            request,
            began: command.map_or_else(
                || lines.iter().map(|line| line.wall).min().unwrap_or(0),
                |line| line.arrival(),
            ),
            // A search of the files by a further key does not find the `command` record.
            command: command.or(of(Event::Key)).map(|line| line.kind.clone()).unwrap_or_default(),
            key: keys.clone().next().cloned().unwrap_or_default(),
            keys: keys.cloned().collect(),
            took: reply.map(|line| line.handling.saturating_add(waited)),
            outcome: reply.map(|line| line.reason.clone()).unwrap_or_default(),
            attempts: lines.iter().map(|line| line.attempt).max().unwrap_or(0),
            nodes: lines
                .iter()
                .map(|line| line.node)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
        })
    }

    /// Builds the trace of a request; `None` if it has no records.
    #[must_use]
    pub fn trace(&self, request: OpId) -> Option<RequestTrace> {
        let own = self.by_request.get(&request)?;
        let mut found: BTreeSet<RecordId> = BTreeSet::new();
        let mut next: Vec<RecordId> =
            own.iter().copied().filter(|id| self.belongs(*id, request)).collect();
        while let Some(id) = next.pop() {
            let Some(line) = self.lines.get(&id) else { continue };
            if !found.insert(id) {
                continue;
            }
            let shared = |cause: &RecordId| {
                let cause = self.lines.get(cause);
                cause.is_some_and(|cause| cause.request.is_none() && cause.key.is_empty())
            };
            // Also include this record's cause if that is shared with other requests: a Paxos round
            // that this request joined, or a query that a chain's tail sent for many requests.
            next.extend(line.cause.filter(|cause| line.event == Event::Join || shared(cause)));
            next.extend(line.message);
            let message = line.message.unwrap_or(id);
            let links =
                [(&self.by_message, message), (&self.by_cause, message), (&self.by_cause, id)];
            for (index, of) in links {
                let led_to = index.get(&of).into_iter().flatten();
                next.extend(led_to.filter(|id| self.belongs(**id, request)));
            }
        }
        let lines = self.in_order(&found);
        let missing = self.missing(&lines);
        let lines = infer::insert_implied(lines);
        let steps = self.in_batches(&lines, Event::Command);
        let mut batched_with = self.in_batches(&lines, Event::Batch);
        batched_with.retain(|other| other.request != request);
        Some(RequestTrace { request, lines, missing, steps, batched_with })
    }

    /// The requests that have a record of `event` in one of the batches among `lines`.
    fn in_batches(&self, lines: &[FlowLine], event: Event) -> Vec<RequestSummary> {
        let mut requests: BTreeSet<OpId> = BTreeSet::new();
        for line in lines.iter().filter(|line| line.event == Event::Batch) {
            let first = line.cause.unwrap_or(line.id());
            let ids = self.by_cause.get(&first).into_iter().flatten().chain([&first]);
            let records = ids.filter_map(|id| self.lines.get(id));
            requests.extend(records.filter(|it| it.event == event).filter_map(|it| it.request));
        }
        let mut found = Vec::from_iter(requests.into_iter().filter_map(|it| self.summary(it)));
        found.sort_by_key(|summary| summary.began);
        found
    }

    /// Whether record `id`, found by following links from `request`, belongs to its trace.
    fn belongs(&self, id: RecordId, request: OpId) -> bool {
        let Some(line) = self.lines.get(&id) else { return false };
        if line.kind == "Keep" {
            return false;
        }
        match line.request {
            Some(other) if other != request => {
                line.event == Event::Round && self.joined(id, request)
            }
            Some(_) => true,
            None => line.event != Event::Round,
        }
    }

    fn joined(&self, round: RecordId, request: OpId) -> bool {
        let led_to = self.by_cause.get(&round).into_iter().flatten();
        led_to
            .filter_map(|id| self.lines.get(id))
            .any(|line| line.event == Event::Join && line.request == Some(request))
    }

    /// Sorts records by wall time, but never before their causes, which clock skew could do.
    fn in_order(&self, ids: &BTreeSet<RecordId>) -> Vec<FlowLine> {
        let mut waits: BTreeMap<RecordId, usize> = BTreeMap::new();
        let mut then: BTreeMap<RecordId, Vec<RecordId>> = BTreeMap::new();
        let mut before = None::<&RecordId>;
        for id in ids {
            let mut edges = BTreeSet::new();
            // Records of one incarnation keep their sequence order.
            let same =
                |other: &&RecordId| (other.node, other.incarnation) == (id.node, id.incarnation);
            edges.extend(before.filter(same).copied());
            if let Some(line) = self.lines.get(id) {
                edges.extend(line.message.filter(|message| message != id && ids.contains(message)));
            }
            waits.insert(*id, edges.len());
            for edge in edges {
                then.entry(edge).or_default().push(*id);
            }
            before = Some(id);
        }
        let wall = |id: &RecordId| self.lines.get(id).map_or(0, |line| line.wall);
        let free = waits.iter().filter(|(_, waits)| **waits == 0);
        let mut ready: BinaryHeap<_> = free.map(|(id, _)| Reverse((wall(id), *id))).collect();
        let mut lines = Vec::new();
        while let Some(Reverse((_, id))) = ready.pop() {
            lines.extend(self.lines.get(&id).cloned());
            for after in then.remove(&id).unwrap_or_default() {
                if let Some(left) = waits.get_mut(&after) {
                    *left -= 1;
                    if *left == 0 {
                        ready.push(Reverse((wall(&after), after)));
                    }
                }
            }
        }
        lines
    }

    /// Describes the records that `lines` refer to but the index lacks, except those that a node
    /// had not yet written when it was killed.
    fn missing(&self, lines: &[FlowLine]) -> Vec<String> {
        let mut missing = Vec::new();
        // The first record of a batch may belong to a command that was not written.
        for line in lines.iter().filter(|it| !matches!(it.event, Event::Command | Event::Batch)) {
            for (id, what) in [(line.message, "the sending"), (line.cause, "the cause")] {
                let Some(id) = id.filter(|id| !self.lines.contains_key(id)) else { continue };
                if !self.died_before(id) {
                    let (event, kind) = (line.event.name(), &line.kind);
                    missing.push(format!("{what} ({id}) of {} {event} {kind}", line.id()));
                }
            }
        }
        missing
    }

    /// Whether the incarnation of `id` ended before that record was written.
    #[must_use]
    pub fn died_before(&self, id: RecordId) -> bool {
        let last = self.last.get(&(id.node.0, id.incarnation)).copied().unwrap_or(0);
        let later = self
            .last
            .keys()
            .any(|(node, incarnation)| *node == id.node.0 && *incarnation > id.incarnation);
        id.seq > last && later
    }
}
