//! Router tracing: creates the trace events (flow records) for a request's start, retries and end,
//! and decides whether they are written to disk.

use super::{Client, Router};
use crate::{
    flow::{Actor, BatchTrace, CONTINUED, Cause, ClientSpans, Draft, Event},
    messages::{Completed, errors},
};
use simpledynamo_protocol::{
    command::Reply,
    effect::RoundKind,
    message::{Keep, Reason, Request},
    record::{Key, ballot::Stamp, dedup::OpId},
    ring::NodeId,
    routing::{PeerRole, Verdict},
    time::Time,
};
use std::time::Duration;

/// The quorum that completed a read.
#[derive(Clone, Copy)]
pub(super) struct Agreement {
    /// The trace event that the reply names as its cause.
    pub(super) cause: Cause,
    /// The stamp (ballot and version) on which the replicas agreed, if no separate trace event
    /// holds it.
    pub(super) unrecorded: Option<Stamp>,
}

impl Router {
    /// Traces a command at its admission, for which it has `waited`.
    pub(super) fn note_command(
        &self,
        op: OpId,
        name: &'static str,
        key: &Key,
        batch: BatchTrace,
        waited: Duration,
    ) -> Cause {
        let recorder = &self.deps.recorder;
        if !recorder.is_on() {
            return Cause::NONE;
        }
        let keep = recorder.sample() || batch.keep;
        let at = recorder.now();
        let id = recorder.record(|record| {
            record.event(Event::Command);
            record.from(self.me, Actor::Client);
            record.to(self.me, Actor::Router);
            record.request(op, 0);
            record.cause(batch.record);
            record.kind(name);
            record.keep(keep);
            record.key(key);
            if !waited.is_zero() {
                record.queue(micros(waited));
            }
        });
        Cause { id, keep, at }
    }

    /// Traces a command that is refused after a wait for admission. It has no request id, so it
    /// gets lines in the message log but no diagram.
    #[cold]
    pub(super) fn note_refusal(&self, name: &'static str, key: &Key, waited: Duration) {
        let recorder = &self.deps.recorder;
        if waited.is_zero() || !recorder.is_on() {
            return;
        }
        let command = self.note_command(OpId::default(), name, key, BatchTrace::default(), waited);
        recorder.record(|record| {
            record.event(Event::Reply);
            record.from(self.me, Actor::Router);
            record.to(self.me, Actor::Client);
            record.cause(command.id);
            record.reason(Reason::Overloaded.name());
            record.key(key);
        });
    }

    /// Traces the timeout of a coordinator or a queried replica.
    pub(super) fn note_timeout(&self, op: OpId, node: NodeId, role: PeerRole, sent: Time) -> Cause {
        let waited = self.deps.node.clock.mono().since(sent);
        // The client's trace context, or `NONE` if another coordinator has completed the request
        // meanwhile.
        let begun = self.clients.get(&op.seq).map_or(Cause::NONE, |client| client.cause);
        let id = self.deps.recorder.record(|record| {
            self.about(record, (op, 0), node);
            match role {
                PeerRole::Coordinator => {}
                PeerRole::Replica => record.to(node, Actor::Replica),
            }
            record.event(Event::TimeOut);
            record.keep(begun.keep);
            record.cause(begun.id);
            record.handling(micros(waited));
        });
        Cause { id, ..Cause::NONE }
    }

    /// Traces the choice of a coordinator, and returns the trace context for the request to it.
    /// `because` is the timeout or answer that led to a retry. `why` is any other reason for the
    /// choice.
    pub(super) fn note_choice(
        &self,
        to: NodeId,
        request: &Request,
        why: Option<&'static str>,
        because: Cause,
    ) -> Cause {
        let Request { op, attempt, .. } = *request;
        if !self.deps.recorder.is_on() {
            return Cause::NONE;
        }
        let Some(client) = self.clients.get(&op.seq) else { return because };
        let begun = client.cause;
        let first = || self.settings.ring.replicas_of_key(&request.key).first() == Some(&to);
        let (event, reason) = match (attempt, why) {
            (1, Some(why)) => (Event::Choose, why),
            (1, None) if self.suspected.is_empty() || first() => return begun,
            (1, None) => (Event::Choose, "those before it are suspected"),
            (_, Some(why)) => (Event::Retry, why),
            _ if because.at != 0 => (Event::Retry, "turned away"),
            _ if because.id.is_some() => (Event::Retry, "no answer"),
            _ => (Event::Retry, "late, so asked as well"),
        };
        let keep = begun.keep || attempt > 1;
        let id = self.deps.recorder.record(|record| {
            self.about(record, (op, attempt), to);
            record.event(event);
            record.key(&request.key);
            record.reason(reason);
            record.keep(keep);
            record.cause(if because.id.is_some() { because.id } else { begun.id });
        });
        Cause { id, keep, at: begun.at }
    }

    /// Traces that a quorum agreed on a read's result, if this request is traced in full. Otherwise
    /// the agreed stamp (ballot and version) is returned, for the reply's trace event.
    pub(super) fn note_agreement(&self, op: OpId, stamp: Stamp, cause: Cause) -> Agreement {
        let begun = self.clients.get(&op.seq).map_or(Cause::NONE, |client| client.cause);
        if !self.deps.recorder.records_all(begun.keep) {
            return Agreement { cause, unrecorded: Some(stamp) };
        }
        let id = self.deps.recorder.record(|record| {
            record.request(op, 0);
            record.from(self.me, Actor::Router);
            record.event(Event::Quorum);
            record.kind(RoundKind::Query.name());
            record.stamp(stamp);
            record.cause(cause.id);
            record.keep(begun.keep);
        });
        Agreement { cause: Cause { id, ..cause }, unrecorded: None }
    }

    /// Traces the reply. If the request was slow, failed or retried, this node and the key's
    /// replicas write their trace events for that request to disk.
    pub(super) fn note_end(
        &self,
        op: OpId,
        verdict: &Verdict,
        client: &Client,
        cause: Cause,
        agreed: Option<Stamp>,
    ) {
        let recorder = &self.deps.recorder;
        if !recorder.is_on() {
            return;
        }
        let (failed, reason) = match verdict {
            Verdict::Reply(Reply::Error(_)) if client.spans.is_some() => (true, "refused"),
            Verdict::Reply(Reply::Txn(_)) if client.spans.is_some() => (false, CONTINUED),
            Verdict::Reply(_) => (false, "done"),
            Verdict::NotApplied(reason) => (true, reason.name()),
            Verdict::DiskFull(_) => (true, "no room"),
            Verdict::Unknown => (true, "outcome unknown"),
        };
        let took = recorder.now().saturating_sub(client.cause.at);
        recorder.record(|record| {
            self.about(record, (op, 0), self.me);
            record.event(Event::Reply);
            record.to(self.me, Actor::Client);
            record.cause(if cause.id.is_some() { cause.id } else { client.cause.id });
            record.reason(reason);
            record.keep(client.cause.keep);
            record.key(client.member.as_ref().unwrap_or(&client.key));
            record.handling(took);
            if let Some(stamp) = agreed {
                record.kind(RoundKind::Query.name());
                record.stamp(stamp);
            }
        });
        let is_slow = recorder.is_slow(took.saturating_add(micros(client.waited)));
        if (failed || client.retried || is_slow) && recorder.keep(op, &client.key, client.cause.at)
        {
            let ago = u32::try_from(took / 1_000 + 1).unwrap_or(u32::MAX);
            let keep = Keep { key: client.key.clone(), op, ago }.into();
            for to in self.settings.ring.replicas_of(&client.key) {
                if to != self.me {
                    self.deps.bridge.send(to, &keep, Cause::NONE);
                }
            }
        }
    }

    /// Records the spans of a client's messages to entities, unless a transaction continues them.
    pub(super) fn note_spans(
        &self,
        spans: Option<&ClientSpans>,
        op: OpId,
        verdict: &Verdict,
        took: Duration,
    ) {
        let Some(spans) = spans else { return };
        let (log, now) = (self.deps.recorder.spans(), self.deps.node.clock.wall_micros());
        let began = now.saturating_sub(micros(took));
        // A rejected operation has no id.
        let request = Some(op).filter(|op| op.seq != 0);
        let record = |error| spans.record(log, self.me, request, began..now, error);
        match verdict {
            // `Executor::resume` continues both, and names an unknown message.
            Verdict::Reply(Reply::Txn(_)) | Verdict::NotApplied(Reason::Unsupported) => {
                spans.defer(log, op, began);
            }
            Verdict::Reply(Reply::Error(text)) => record(Some(text)),
            Verdict::Reply(_) => record(None),
            Verdict::NotApplied(_) | Verdict::DiskFull(_) | Verdict::Unknown => {
                let completed = Completed { op, verdict: verdict.clone(), took };
                let error = errors::into_reply(Some(completed), false).err();
                spans.record(log, self.me, request, began..now, error.as_deref());
            }
        }
    }

    fn about(&self, record: &mut Draft<'_>, (op, attempt): (OpId, u32), node: NodeId) {
        record.request(op, attempt);
        record.from(self.me, Actor::Router);
        record.to(node, Actor::Coordinator);
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
