//! Span log: a node's span ids, its sampling decisions, and its recent spans.
//!
//! Every span enters a ring buffer, whose slots keep their allocations. Sampled, slow and failed
//! spans are *kept*: they have a separate ring buffer, which other traffic does not overwrite, and
//! also go to the writer of the flow files.

use super::{ActorKey, Span, SpanOutcome, write_queue::WriteQueue};
use parking_lot::Mutex;
use simpledynamo_base::common::maps::FastMap;
use simpledynamo_data::{
    common::splitmix,
    entity::{DeliveryKind, SpanId},
};
use simpledynamo_protocol::record::dedup::OpId;
use std::{
    cmp::Reverse,
    collections::{BTreeSet, VecDeque},
    fmt::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The capacity of each ring buffer. With the limits below, a span takes at most about 1 KiB.
const SPANS_MAX: usize = 8_192;
const KEY_BYTES_MAX: usize = 160;
const NAME_BYTES_MAX: usize = 80;
const REASON_BYTES_MAX: usize = 512;
/// The most [`SpanStart`]s. Each is needed only while its message is in flight.
const STARTS_MAX: usize = 8_192;
/// The most slow or failed calls to remote actors that are kept per second. A sender can fail as
/// fast as it can send, which would displace all other records in the files.
const REMOTE_KEPT_MAX: u32 = 20;

/// Cheap to clone, and usable from any thread.
#[derive(Clone)]
pub struct SpanLog(Arc<SpanLogInner>);

struct SpanLogInner {
    seed: u64,
    ids: AtomicU64,
    /// `None` if flow records are off.
    sampling: Option<SpanSampling>,
    write_queue: Option<Arc<WriteQueue>>,
    memory: Mutex<SpanMemory>,
}

#[derive(Clone, Copy)]
pub(super) struct SpanSampling {
    pub(super) all: bool,
    /// 0 samples nothing.
    pub(super) one_in: u64,
    /// Microseconds.
    pub(super) slow: u64,
}

/// What is known about a client's message before its outcome.
#[derive(Default)]
pub(super) struct SpanStart {
    /// The span and key of the job or remote actor that sent it.
    pub(super) sender: Option<(SpanId, String)>,
    /// The first request and its start, if that request did not finish the message.
    pub(super) request: Option<(OpId, u64)>,
}

#[derive(Default)]
struct SpanMemory {
    recorded: u64,
    kept: SpanRing,
    others: SpanRing,
    starts: FastMap<SpanId, SpanStart>,
    /// The keys of `starts`, oldest first.
    start_order: VecDeque<SpanId>,
    remote_limit: RateLimit,
}

#[derive(Default)]
struct RateLimit {
    second: u64,
    count: u32,
}

impl RateLimit {
    fn allows(&mut self, wall_micros: u64) -> bool {
        let second = wall_micros / 1_000_000;
        if second != self.second {
            *self = RateLimit { second, count: 0 };
        }
        self.count = self.count.saturating_add(1);
        self.count <= REMOTE_KEPT_MAX
    }
}

/// Spans with their sequence numbers.
#[derive(Default)]
struct SpanRing {
    slots: Vec<(u64, Span)>,
    next: usize,
}

/// The text fields of a span.
pub(super) struct SpanText<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) message: &'a str,
    pub(super) reason: &'a str,
}

impl fmt::Debug for SpanLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SpanLog")
    }
}

impl Default for SpanLog {
    fn default() -> SpanLog {
        SpanLog::new(0)
    }
}

impl SpanLog {
    /// Creates a log without files. `seed` must differ between nodes and their incarnations.
    #[must_use]
    pub fn new(seed: u64) -> SpanLog {
        SpanLog::with(seed, Some(SpanSampling { all: false, one_in: 0, slow: u64::MAX }), None)
    }

    pub(super) fn with(
        seed: u64,
        sampling: Option<SpanSampling>,
        write_queue: Option<Arc<WriteQueue>>,
    ) -> SpanLog {
        let (ids, memory) = (AtomicU64::new(0), Mutex::default());
        SpanLog(Arc::new(SpanLogInner { seed, ids, sampling, write_queue, memory }))
    }

    pub(super) fn is_on(&self) -> bool {
        self.0.sampling.is_some()
    }

    /// Returns the id for a client's message. With `keep`, all spans that it causes go to disk.
    #[must_use]
    pub fn new_id(&self, keep: bool) -> SpanId {
        let count = self.0.ids.fetch_add(1, Relaxed);
        let is_sampled = self.0.sampling.is_some_and(|SpanSampling { all, one_in, .. }| {
            keep || all || one_in != 0 && count.is_multiple_of(one_in)
        });
        SpanId::new(splitmix::nth(self.0.seed, count + 1), is_sampled)
    }

    /// Returns an id with the sampling decision of `parent`, if there is a parent.
    pub(super) fn new_id_below(&self, parent: SpanId) -> SpanId {
        let id = self.new_id(false);
        if parent == SpanId::NONE { id } else { SpanId::new(id.0, parent.is_sampled()) }
    }

    /// Returns the id for a message that the job or actor `from` sends within its span `parent`.
    #[must_use]
    pub fn new_child_id(&self, parent: SpanId, from: &str) -> SpanId {
        let id = self.new_id_below(parent);
        self.update_start(id, |start| start.sender = Some((parent, stored_key(from))));
        id
    }

    pub(super) fn update_start(&self, id: SpanId, update: impl FnOnce(&mut SpanStart)) {
        if !self.is_on() {
            return;
        }
        let memory = &mut *self.0.memory.lock();
        if !memory.starts.contains_key(&id) {
            if memory.start_order.len() == STARTS_MAX
                && let Some(oldest) = memory.start_order.pop_front()
            {
                memory.starts.remove(&oldest);
            }
            memory.start_order.push_back(id);
        }
        update(memory.starts.entry(id).or_default());
    }

    pub fn record(&self, span: Span) {
        let Span { from, to, message, reason, .. } = &span;
        self.record_parts(without_text(&span), &SpanText { from, to, message, reason }, None);
    }

    /// Records `span` with `text` in place of its own, and with the [`SpanStart`] of `start`.
    pub(super) fn record_parts(&self, mut span: Span, text: &SpanText<'_>, start: Option<SpanId>) {
        let Some(SpanSampling { all, slow, .. }) = self.0.sampling else { return };
        let memory = &mut *self.0.memory.lock();
        let start = start.and_then(|id| memory.starts.get(&id));
        let mut from = text.from;
        if let Some((parent, sender)) = start.and_then(|start| start.sender.as_ref()) {
            from = sender;
            // Without a cause, the messages of an atomic call stay linked to the first.
            if *parent != SpanId::NONE {
                span.parent = *parent;
            }
        }
        if let Some((request, began)) = start.and_then(|start| start.request) {
            let took = span.ended().saturating_sub(began);
            (span.request, span.began, span.took) = (Some(request), began, took);
        }
        let is_slow = span.took >= slow && span.kind != DeliveryKind::Job;
        let is_kept = all
            || span.id.is_sampled()
            || (is_slow || span.outcome != SpanOutcome::Handled)
                && (ActorKey::parse(text.to).is_none() || memory.remote_limit.allows(span.ended()));
        memory.recorded += 1;
        let ring = if is_kept { &mut memory.kept } else { &mut memory.others };
        let stored = ring.push(memory.recorded, span, &SpanText { from, ..*text });
        if let Some((write_queue, stored)) = self.0.write_queue.as_ref().zip(stored)
            && is_kept
        {
            write_queue.push_span(stored);
        }
    }

    /// The spans in memory, oldest first.
    #[must_use]
    pub fn recent(&self) -> Vec<Span> {
        self.ended_since(0)
    }

    /// The newest failed try in memory of each of these messages.
    #[must_use]
    pub fn last_failures(&self, ids: &BTreeSet<SpanId>) -> Vec<Span> {
        let memory = self.0.memory.lock();
        let slots = memory.kept.slots.iter();
        let mut failed = Vec::from_iter(
            slots.filter(|(_, span)| span.outcome == SpanOutcome::Failed && ids.contains(&span.id)),
        );
        failed.sort_by_key(|(seq, span)| (span.id, Reverse(*seq)));
        failed.dedup_by_key(|(_, span)| span.id);
        failed.into_iter().map(|(_, span)| span.clone()).collect()
    }

    /// The spans in memory that ended at `wall` or later, oldest first.
    #[must_use]
    pub fn ended_since(&self, wall: u64) -> Vec<Span> {
        let memory = self.0.memory.lock();
        let slots = memory.kept.slots.iter().chain(&memory.others.slots);
        let mut slots: Vec<_> = slots.filter(|(_, span)| span.ended() >= wall).cloned().collect();
        drop(memory);
        slots.sort_by_key(|(seq, _)| *seq);
        slots.into_iter().map(|(_, span)| span).collect()
    }
}

impl SpanRing {
    fn push(&mut self, seq: u64, mut span: Span, text: &SpanText<'_>) -> Option<&Span> {
        let at = self.next;
        self.next = (at + 1) % SPANS_MAX;
        if at == self.slots.len() {
            self.slots.push((seq, without_text(&span)));
        }
        let slot = self.slots.get_mut(at)?;
        let reuse = |new: &mut String, old: &mut String, text, bytes_max| {
            std::mem::swap(new, old);
            copy_within(new, text, bytes_max);
        };
        reuse(&mut span.from, &mut slot.1.from, text.from, KEY_BYTES_MAX);
        reuse(&mut span.to, &mut slot.1.to, text.to, KEY_BYTES_MAX);
        reuse(&mut span.message, &mut slot.1.message, text.message, NAME_BYTES_MAX);
        reuse(&mut span.reason, &mut slot.1.reason, text.reason, REASON_BYTES_MAX);
        *slot = (seq, span);
        Some(&slot.1)
    }
}

fn without_text(span: &Span) -> Span {
    let (from, to, message, reason) = Default::default();
    Span { from, to, message, reason, ..*span }
}

/// Returns `key` as a span stores it.
#[must_use]
pub fn stored_key(key: &str) -> String {
    let mut stored = String::new();
    copy_within(&mut stored, key, KEY_BYTES_MAX);
    stored
}

/// Copies `text`. A longer text than `bytes_max` ends in its hash, so that keys stay distinct.
fn copy_within(to: &mut String, text: &str, bytes_max: usize) {
    to.clear();
    to.reserve_exact(text.len().min(bytes_max));
    if text.len() <= bytes_max {
        return to.push_str(text);
    }
    let mut ends = (0..=bytes_max - "…01234567".len()).rev();
    to.push_str(ends.find_map(|end| text.get(..end)).unwrap_or_default());
    // Writing to a string does not fail.
    let _ = write!(to, "…{:08x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()) >> 32);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use simpledynamo_protocol::ring::NodeId;
    use std::time::Duration;

    fn span(id: SpanId) -> Span {
        Span {
            id,
            parent: SpanId::NONE,
            kind: DeliveryKind::Ask,
            from: String::new(),
            to: "a/1".to_owned(),
            message: "M".to_owned(),
            outcome: SpanOutcome::Handled,
            reason: String::new(),
            node: NodeId(1),
            began: 5,
            took: 1,
            request: None,
        }
    }

    #[test]
    fn sampled_slow_and_failed_spans_are_written_and_outlast_the_others() {
        let queue = Arc::new(WriteQueue::default());
        let sampling = SpanSampling { all: false, one_in: 10_000, slow: 100 };
        let log = SpanLog::with(1, Some(sampling), Some(queue.clone()));
        let kept = [
            span(log.new_id(false)),
            span(log.new_id(true)),
            Span { took: 100, ..span(log.new_id(false)) },
            Span { outcome: SpanOutcome::Failed, ..span(log.new_id(false)) },
        ];
        kept.iter().for_each(|span| log.record(span.clone()));
        (0..9_000).for_each(|_| log.record(span(log.new_id(false))));
        assert_eq!(queue.take(Duration::ZERO, Vec::new()).unwrap().spans, kept);
        let recent = log.recent();
        assert_eq!((&recent[..4], recent.len()), (&kept[..], 4 + SPANS_MAX));
    }

    #[test]
    fn without_flow_records_ids_are_unique_and_nothing_is_recorded() {
        let log = SpanLog::with(1, None, None);
        let id = log.new_id(true);
        assert!(id != log.new_id(true) && !id.is_sampled());
        log.record(Span { outcome: SpanOutcome::Failed, ..span(id) });
        assert_eq!(log.recent(), []);
    }

    #[test]
    fn huge_texts_are_cut_and_keys_stay_distinct() {
        let (log, huge) = (SpanLog::new(1), "é".repeat(100_000));
        let to = format!("{huge}1");
        let (from, message, reason) = (format!("{huge}2"), huge.clone(), huge);
        log.record(Span { from, to: to.clone(), message, reason, ..span(SpanId(2)) });
        let stored = log.recent().pop().unwrap();
        assert!(stored.to_line().len() < 1_200 && stored.from != stored.to);
        assert_eq!(stored.to, stored_key(&to));
        assert_eq!(stored.to, stored_key(&stored.to));
    }

    #[test]
    fn few_failed_remote_calls_are_kept_per_second() {
        let log = SpanLog::new(1);
        for began in (0..2_000_000).step_by(1_000) {
            let to = "@actor/1/a".to_owned();
            log.record(Span { to, began, outcome: SpanOutcome::Refused, ..span(SpanId(2)) });
        }
        assert_eq!(log.0.memory.lock().kept.slots.len(), 2 * REMOTE_KEPT_MAX as usize);
    }

    #[test]
    fn starts_are_bounded() {
        let log = SpanLog::new(1);
        (0..2 * STARTS_MAX).for_each(|_| _ = log.new_child_id(SpanId(2), "@job/j/1"));
        assert_eq!(log.0.memory.lock().starts.len(), STARTS_MAX);
    }

    proptest! {
        #[test]
        fn lines_round_trip_and_damage_is_harmless(
            text in any::<String>(), numbers in any::<[u64; 3]>(), at in 0..200_usize, byte in any::<u8>()
        ) {
            let [id, parent, began] = numbers;
            let (to, reason) = (format!("\n\x1b{text}"), text);
            let span = Span { parent: SpanId(parent), began, to, reason, ..span(SpanId(id)) };
            let line = span.to_line();
            prop_assert!(Span::is_line(&line) && line.matches('\n').count() == 1);
            prop_assert!(!span.to_string().contains(char::is_control));
            prop_assert_eq!(Span::from_line(&line), Some(span));
            let mut damaged = line.into_bytes();
            damaged.get_mut(at).into_iter().for_each(|slot| *slot = byte);
            let _ = Span::from_line(&String::from_utf8_lossy(&damaged));
        }
    }
}
