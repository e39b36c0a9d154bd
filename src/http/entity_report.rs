//! Entity reports: one entity's state, rows and pending work, for `entities show` and the page.
//!
//! Each text and list has a limit, so a report stays below the size that a client accepts. The JSON
//! is a stable interface: fields may only be added.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::payload::{Payload, clipped};
use simpledynamo_data::{
    entity::{
        DeliveryKind, EntityTypes, OutgoingMessage, ScheduledEnd, SpanId, Subscription, Timer,
        jobs::{self, JobRequest},
        names,
    },
    types::entity::{Claim, DeliveryState, OpenJob, StoredEntity, StoredJob},
};

const STATE_BYTES_MAX: usize = 64 * 1024;
/// The length at which a row or a message is cut.
pub(super) const PAYLOAD_BYTES_MAX: usize = 1_024;
/// The length at which a key or a name is cut.
const NAME_BYTES_MAX: usize = 256;
/// The most entries of each list of pending work.
const LISTED_MAX: usize = 50;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EntityReport {
    /// The version of the type that wrote the state.
    pub(crate) version: u64,
    /// `None` if the entity has ended.
    pub(crate) state: Option<Payload>,
    /// Whether a restore has paused its work.
    pub(crate) paused: bool,
    /// The node's time in Unix milliseconds.
    pub(crate) now: u64,
    pub(crate) tables: Vec<TableReport>,
    pub(crate) timers: Listed<TimerReport>,
    pub(crate) outgoing: Listed<MessageReport>,
    pub(crate) subscriptions: Listed<SubscriptionReport>,
    /// The open typed jobs.
    pub(crate) jobs: Listed<JobReport>,
    /// The parts that are left out, and why.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Listed<T> {
    pub(crate) count: usize,
    /// The first entries. Messages that have failed come first.
    pub(crate) items: Vec<T>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TableReport {
    pub(crate) name: String,
    pub(crate) key_type: String,
    pub(crate) count: usize,
    pub(crate) rows: Vec<RowReport>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RowReport {
    pub(crate) position: usize,
    pub(crate) key: String,
    pub(crate) value: Payload,
}

/// The failed tries of a stored message, or the started tries of a job.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Tries {
    /// The span id, which `dynamo flow --request` takes.
    pub(crate) id: String,
    pub(crate) tries: u64,
    pub(crate) last_error: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TimerReport {
    pub(crate) name: Option<String>,
    pub(crate) message: String,
    pub(crate) payload: Payload,
    /// Unix milliseconds.
    pub(crate) due: u64,
    pub(crate) period_millis: Option<u64>,
    #[serde(flatten)]
    pub(crate) tries: Tries,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MessageReport {
    pub(crate) kind: String,
    pub(crate) to: String,
    pub(crate) message: String,
    pub(crate) payload: Payload,
    /// The end of a backoff, in Unix milliseconds.
    pub(crate) due: Option<u64>,
    #[serde(flatten)]
    pub(crate) tries: Tries,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SubscriptionReport {
    pub(crate) topic: String,
    pub(crate) message: String,
    /// The position of the last message that the entity has consumed.
    pub(crate) position: u64,
    #[serde(flatten)]
    pub(crate) tries: Tries,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JobReport {
    pub(crate) name: String,
    pub(crate) key: String,
    /// The whole key.
    #[serde(skip)]
    pub(super) stored_key: Bytes,
    /// `None` if the job is still in the outbox or cannot be read.
    pub(crate) payload: Option<Payload>,
    /// The time of the next try, if the job waits for one.
    pub(crate) due: Option<u64>,
    /// The node at which its try runs.
    #[serde(default)]
    pub(crate) node: Option<u32>,
    #[serde(flatten)]
    pub(crate) tries: Tries,
}

pub(super) fn name(bytes: &[u8]) -> String {
    clipped(&String::from_utf8_lossy(bytes), NAME_BYTES_MAX)
}

fn job_name(key: &[u8]) -> Option<String> {
    Some(name(jobs::names(key)?.0.trim_start_matches(jobs::NAME_PREFIX).as_bytes()))
}

impl<T> Listed<T> {
    fn of<S>(mut all: Vec<S>, has_failed: impl Fn(&S) -> bool, report: impl Fn(S) -> T) -> Self {
        all.sort_by_key(|it| !has_failed(it));
        Listed { count: all.len(), items: all.into_iter().take(LISTED_MAX).map(report).collect() }
    }
}

impl Tries {
    fn of(DeliveryState { span, failures, .. }: DeliveryState) -> Tries {
        Tries { id: span.to_string(), tries: failures, last_error: None }
    }
}

impl TimerReport {
    fn of(timer: &Timer) -> TimerReport {
        TimerReport {
            name: (!timer.name.is_empty()).then(|| name(&timer.name)),
            message: name(&timer.message),
            payload: Payload::of_value(&timer.body, PAYLOAD_BYTES_MAX),
            due: timer.at,
            period_millis: (timer.period > 0).then_some(timer.period),
            tries: Tries::of(timer.delivery),
        }
    }

    fn of_end(ScheduledEnd { at, delivery }: ScheduledEnd) -> TimerReport {
        TimerReport {
            name: Some(ScheduledEnd::LABEL.to_owned()),
            message: ScheduledEnd::LABEL.to_owned(),
            payload: Payload::of_value(&[], PAYLOAD_BYTES_MAX),
            due: at,
            period_millis: None,
            tries: Tries::of(delivery),
        }
    }
}

impl MessageReport {
    fn of(outgoing: &OutgoingMessage) -> MessageReport {
        let OutgoingMessage { to, message, body, not_before, delivery, .. } = outgoing;
        let job = job_name(to);
        let kind = if job.is_some() { DeliveryKind::Job } else { outgoing.kind };
        let is_cancellation = JobRequest::of(outgoing) == Some(JobRequest::Cancel);
        MessageReport {
            kind: if is_cancellation { "cancel" } else { kind.name() }.to_owned(),
            to: name(to),
            message: job.unwrap_or_else(|| name(message)),
            payload: Payload::of_message(kind, to, body, PAYLOAD_BYTES_MAX),
            due: (*not_before > 0).then_some(*not_before),
            tries: Tries::of(*delivery),
        }
    }
}

impl SubscriptionReport {
    fn of(subscription: &Subscription) -> SubscriptionReport {
        SubscriptionReport {
            topic: name(&subscription.topic),
            message: name(&subscription.message),
            position: subscription.position,
            tries: Tries::of(subscription.delivery),
        }
    }
}

impl JobReport {
    fn of(open: &OpenJob, claims: &[Claim]) -> JobReport {
        let claim = claims.iter().find(|claim| claim.key == open.key);
        let tries = claim.map_or(Tries::of(open.delivery), |claim| Tries {
            tries: 1,
            ..Tries::of(claim.delivery)
        });
        JobReport {
            name: job_name(&open.key).unwrap_or_default(),
            key: name(&open.key),
            stored_key: open.key.clone(),
            payload: claim.map(|claim| Payload::of_value(&claim.input, PAYLOAD_BYTES_MAX)),
            due: None,
            node: claim.map(|claim| claim.terms.id.node),
            tries,
        }
    }

    /// Adds the parts that are stored under the job's own key.
    pub(super) fn add_record(&mut self, stored: StoredEntity) {
        let Some(job) = StoredJob::of(&stored) else { return };
        let error = clipped(&String::from_utf8_lossy(&job.last_error), PAYLOAD_BYTES_MAX);
        self.payload = Some(Payload::of_value(&job.input, PAYLOAD_BYTES_MAX));
        self.due = job.due();
        let lease = job.progress.leases.iter().find(|lease| !lease.is_revoked);
        self.node = lease.map(|lease| lease.terms.id.node);
        self.tries = Tries {
            tries: job.tries,
            last_error: Some(error).filter(|it| !it.is_empty()),
            ..Tries::of(job.delivery)
        };
    }
}

/// Prefers the program's own format, which has the current fields and readable forms.
fn state(key: &[u8], entity: &StoredEntity, types: EntityTypes) -> Payload {
    let known = names(key).and_then(|(type_name, _)| types.find(type_name));
    match known.and_then(|known| (known.show)(entity.version, &entity.state)) {
        Some(json) => Payload::formatted(&json, &entity.state, STATE_BYTES_MAX),
        None => Payload::of_value(&entity.state, STATE_BYTES_MAX),
    }
}

impl EntityReport {
    /// Reports all that an entity's header has, which excludes rows, last errors and the records of jobs.
    pub(super) fn of(key: &[u8], mut entity: StoredEntity, types: EntityTypes, now: u64) -> Self {
        entity.timers.sort_by_key(|timer| timer.at);
        let has_failed = |timer: &&Timer| timer.delivery.failures > 0;
        let mut timers = Listed::of(entity.timers.iter().collect(), has_failed, TimerReport::of);
        if let Some(end) = entity.scheduled_end {
            let earlier = timers.items.partition_point(|it| it.tries.tries > 0 || it.due <= end.at);
            timers.items.insert(earlier, TimerReport::of_end(end));
            timers.items.truncate(LISTED_MAX);
            timers.count += 1;
        }
        let outgoing = entity.outbox.iter().collect();
        let subscriptions = entity.subscriptions.iter().collect();
        EntityReport {
            version: entity.version,
            state: (!entity.has_ended).then(|| state(key, &entity, types)),
            paused: entity.is_paused,
            now,
            tables: Vec::new(),
            timers,
            outgoing: Listed::of(outgoing, |it| it.not_before > 0, MessageReport::of),
            subscriptions: Listed::of(
                subscriptions,
                |it| it.delivery.failures > 0,
                SubscriptionReport::of,
            ),
            jobs: Listed::of(
                entity.open_jobs.iter().collect(),
                |_| false,
                |open| JobReport::of(open, &entity.claims),
            ),
            warnings: Vec::new(),
        }
    }

    /// The entries that have failed, and whose last error is not known yet.
    pub(super) fn without_error(&mut self) -> impl Iterator<Item = &mut Tries> {
        let timers = self.timers.items.iter_mut().map(|it| &mut it.tries);
        let subscriptions = self.subscriptions.items.iter_mut().map(|it| &mut it.tries);
        let outgoing = self.outgoing.items.iter_mut().filter(|it| it.due.is_some());
        let failed = timers.chain(subscriptions).filter(|it| it.tries > 0);
        let failed = failed.chain(outgoing.map(|it| &mut it.tries));
        failed.filter(|it| it.last_error.is_none() && it.id != SpanId::NONE.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_bounded_and_lists_the_failed_entries_first() {
        let huge = Bytes::from(vec![1; 100_000]);
        let timer = Timer {
            name: huge.clone(),
            message: huge.clone(),
            body: huge.clone(),
            ..Timer::default()
        };
        let (to, message, body) = (huge.clone(), huge.clone(), huge.clone());
        let outgoing = OutgoingMessage { to, message, body, ..OutgoingMessage::default() };
        let delivery = DeliveryState { span: SpanId(2), parent: SpanId::NONE, failures: 3 };
        let mut entity = StoredEntity {
            state: huge,
            timers: vec![timer.clone(); 1_000],
            outbox: vec![outgoing.clone(); 1_000].into(),
            ..StoredEntity::default()
        };
        entity.timers.push(Timer { at: 9, delivery, ..timer });
        entity.outbox.push_back(OutgoingMessage { not_before: 9, delivery, ..outgoing });
        let mut report = EntityReport::of(b"a/b", entity, EntityTypes::NONE, 0);
        assert_eq!((report.timers.count, report.outgoing.count), (1_001, 1_001));
        assert_eq!(Vec::from_iter(report.without_error().map(|it| it.tries)), [3, 3]);
        assert!(serde_json::to_string(&report).unwrap().len() < 1 << 20);
    }

    #[test]
    fn a_scheduled_end_is_listed_among_the_timers() {
        let entity = StoredEntity {
            timers: [9, 5].map(|at| Timer { at, ..Timer::default() }).into(),
            scheduled_end: Some(ScheduledEnd { at: 7, ..ScheduledEnd::default() }),
            ..StoredEntity::default()
        };
        let timers = EntityReport::of(b"a/b", entity, EntityTypes::NONE, 0).timers;
        let listed = Vec::from_iter(timers.items.iter().map(|it| (it.due, &*it.message)));
        assert_eq!((timers.count, listed), (3, vec![(5, ""), (7, "@end"), (9, "")]));
    }
}
