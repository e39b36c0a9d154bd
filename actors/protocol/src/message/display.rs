//! Display of messages: the short form used in logs, test scripts and flow records. It omits some
//! fields, so different messages can look the same.

use super::{Message, Outcome, StoredRecord, chain::Fitness};
use crate::record::Record;
use std::fmt;

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match self {
            Message::Request(m) => {
                write!(f, " key={} op={} #{} {}", m.key, m.op, m.attempt, m.command)
            }
            Message::Answer(m) => write!(f, " op={} #{} {}", m.op, m.attempt, m.outcome),
            Message::Prepare(m) => write!(f, " key={} ballot={}", m.key, m.ballot),
            Message::Promise(m) => {
                write!(
                    f,
                    " key={} ballot={} holds {}",
                    m.key,
                    m.ballot,
                    OptionalRecord(m.record.as_ref())
                )
            }
            Message::Accept(m) => write!(f, " key={} {}", m.key, m.record),
            Message::AcceptIf(m) => match m.base {
                Some(base) => write!(f, " key={} {} after {base}", m.key, m.record),
                None => write!(f, " key={} {} after nothing", m.key, m.record),
            },
            Message::Differs(m) => write!(f, " key={} ballot={}", m.key, m.ballot),
            Message::Accepted(m) => write!(f, " key={} {}", m.key, m.stamp),
            Message::Refused(m) => {
                write!(f, " key={} ballot={} for {}", m.key, m.ballot, m.promised)
            }
            Message::Query(m) => write!(f, " key={}", m.key),
            Message::State(m) => match &m.stored {
                StoredRecord::Nothing => write!(f, " key={} holds nothing", m.key),
                StoredRecord::Same(stamp) => write!(f, " key={} holds stamp {stamp}", m.key),
                StoredRecord::Record(record) => write!(f, " key={} holds {record}", m.key),
            },
            Message::NoVote(m) => write!(f, " key={} {:?}", m.key, m.reason),
            Message::AskDigests(m) => write!(f, " range={}", m.range),
            Message::Digests(m) => write!(f, " range={} live={}", m.range, m.live),
            Message::AskList(m) => write!(f, " range={} {:016x}–{:016x}", m.range, m.from, m.to),
            Message::Listed(m) => write!(f, " rows={}", m.rows.len()),
            Message::Fetch(m) => write!(f, " keys={}", m.keys.len()),
            Message::Records(m) => write!(f, " records={}", m.records.len()),
            Message::Collect(m) => write!(f, " key={} {}", m.key, m.stamp),
            Message::Greet(m) => write!(f, " store={:016x}", m.store),
            Message::Welcome(m) => {
                write!(f, " known_store={:016x} ceiling={}", m.known_store, m.ceiling)
            }
            Message::Keep(m) => write!(f, " key={} op={} of {} ms ago", m.key, m.op, m.ago),
            Message::Condition(m) => write!(f, " {m}"),
            Message::News(m) => write!(f, " {:?} {}", m.topic, m.name),
            Message::AskClients(m) => write!(f, " id={}", m.id.n),
            Message::ClientsAnswer(m) => write!(f, " id={}", m.id.n),
            Message::Changes(m) => write!(f, " #{} keys={}", m.position.sequence, m.changes.len()),
            Message::AskLease(m) => write!(f, " id={} keys={}", m.rpc.n, m.keys.len()),
            Message::LeaseState(m) => write!(f, " id={} granted={}", m.rpc.n, m.granted),
            Message::EndLease(m) => write!(f, " id={}", m.rpc.n),
            Message::AskPages(m) => write!(f, " key={} pages={}", m.key, m.names.len()),
            Message::Pages(m) => write!(f, " pages={} absent={}", m.pages.len(), m.absent.len()),
            Message::PinPages(m) => write!(f, " key={} of {} ms ago", m.key, m.age),
            Message::ConfigRound(m) => write!(f, " range={} {m}", m.range),
            Message::Forward(m) => write!(f, " {m}"),
            Message::Acked(m) => write!(f, " {m}"),
            Message::Confirm(m) => write!(f, " range={} e{}", m.range, m.config.epoch),
            Message::Confirmed(m) => write!(f, " range={} e{}", m.range, m.epoch),
            Message::Survey(m) => write!(f, " range={} e{}", m.range, m.config.epoch),
            // `Level` is the old name of `InSync`. It stays, because stored traces contain it.
            Message::Present(m) if m.fitness == Fitness::InSync => {
                write!(f, " range={} e{} Level", m.range, m.epoch)
            }
            Message::Present(m) => write!(f, " range={} e{} {:?}", m.range, m.epoch, m.fitness),
            Message::Announce(m) => write!(f, " range={} {}", m.range, m.config),
            Message::Attach(m) => write!(f, " range={} e{}", m.range, m.config.epoch),
            Message::Attached(m) => write!(f, " range={} e{}", m.range, m.epoch),
            Message::RingEpoch(m) => write!(f, " epoch={}", m.epoch),
            Message::NewRing(m) => write!(f, " epoch={}", m.ring.epoch()),
            Message::RingReport(m) => write!(f, " epoch={}", m.report.epoch),
            _ => self.outbox_key().map_or(Ok(()), |key| write!(f, " key={key}")),
        }
    }
}

struct OptionalRecord<'a>(Option<&'a Record>);

impl fmt::Display for OptionalRecord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(record) => record.fmt(f),
            None => f.write_str("nothing"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Done { reply, recorded } => {
                write!(f, "done {reply:?}{}", if *recorded { " recorded" } else { "" })
            }
            Outcome::NotProposed(reason) => write!(f, "not proposed: {reason:?}"),
            Outcome::Unknown => f.write_str("unknown"),
            Outcome::ResultLost => f.write_str("applied, result not kept"),
        }
    }
}
