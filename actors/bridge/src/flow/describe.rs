//! Message summaries: copies a message's type, key, ballot and request id into a flow record.

use super::packed::Draft;
use simpledynamo_protocol::{
    command::{Reply, TxnReply},
    message::{Message, Outcome, RemoteErrorKind},
    ring::NodeId,
};

/// The reason in the record of an `Answer` that leaves the command to a transaction.
pub const STANDALONE: &str = "standalone";

fn outcome_name(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Done { reply: Reply::Txn(reply), .. }
            if matches!(**reply, TxnReply::Standalone) =>
        {
            STANDALONE
        }
        other => other.name(),
    }
}

impl Draft<'_> {
    pub(super) fn describe(&mut self, from: NodeId, to: NodeId, message: &Message) {
        (self.packed.from, self.packed.to) = (from, to);
        // Each arm calls `named` itself: there the message type is known, so the compiler can
        // reduce the call to constants.
        match message {
            Message::Request(m) => {
                self.named(message);
                self.request(m.op, m.attempt);
                self.key(&m.key);
                self.reason(m.command.name());
            }
            Message::Answer(m) => {
                self.named(message);
                self.request(m.op, m.attempt);
                self.reason(outcome_name(&m.outcome));
            }
            Message::Prepare(m) => {
                self.named(message);
                self.key(&m.key);
                self.ballot(m.ballot);
            }
            Message::Promise(m) => {
                self.named(message);
                self.key(&m.key);
                self.ballot(m.ballot);
                self.version(m.record.as_ref().map_or(0, |record| record.stamp.version));
            }
            Message::Accept(m) => {
                self.named(message);
                self.key(&m.key);
                self.stamp(m.record.stamp);
            }
            Message::AcceptIf(m) => {
                self.named(message);
                self.key(&m.key);
                self.stamp(m.record.stamp);
            }
            Message::Accepted(m) => {
                self.named(message);
                self.key(&m.key);
                self.stamp(m.stamp);
            }
            Message::Refused(m) => {
                self.named(message);
                self.key(&m.key);
                self.ballot(m.promised);
            }
            Message::Query(m) => {
                self.named(message);
                self.key(&m.key);
                self.stamp(m.cached.unwrap_or_default());
            }
            Message::State(m) => {
                self.named(message);
                self.key(&m.key);
                self.stamp(m.stored.stamp().unwrap_or_default());
            }
            Message::NoVote(m) => {
                self.named(message);
                self.key(&m.key);
                self.reason(m.reason.name());
            }
            message => {
                self.named(message);
                self.other(message);
            }
        }
    }

    #[inline(always)]
    fn named(&mut self, message: &Message) {
        (self.packed.from_actor, self.packed.to_actor) = (message.sender(), message.receiver());
        self.kind(message.name());
    }

    /// Describes the less frequent messages that have a key.
    fn other(&mut self, message: &Message) {
        match message {
            Message::Differs(m) => {
                self.key(&m.key);
                self.ballot(m.ballot);
            }
            Message::Collect(m) => {
                self.key(&m.key);
                self.stamp(m.stamp);
            }
            Message::Forward(m) => {
                self.key(&m.key);
                self.stamp(m.record.as_ref().map(|record| record.stamp).unwrap_or_default());
            }
            Message::Acked(m) => {
                // The first key represents the whole batch.
                if let Some((key, stamp)) = m.entries.first() {
                    self.key(key);
                    self.stamp(stamp.unwrap_or_default());
                }
            }
            Message::Keep(m) => {
                self.key(&m.key);
                self.request(m.op, 0);
            }
            Message::AskPages(m) => self.key(&m.key),
            Message::PinPages(m) => self.key(&m.key),
            Message::RemoteCall(m) => self.key(&m.target),
            Message::RemoteReply(m) => {
                self.key(&m.target);
                self.reason(m.result.as_ref().err().map_or("", RemoteErrorKind::summary));
            }
            _ => {
                if let Some(key) = message.outbox_key() {
                    self.key(key);
                }
            }
        }
    }
}
