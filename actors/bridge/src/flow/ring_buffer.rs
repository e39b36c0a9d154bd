//! Ring buffer of recent flow records, guarded by [`super::biased_lock`].
//!
//! New records go to a small staging area and are copied to the ring in bulk ([`STAGED_MAX`]),
//! because the ring's next slots are no longer in the CPU cache.

use super::{
    intern::{Interner, RecordRef},
    json,
    packed::{self, Draft, Packed},
    record::{Event, Record, ShortKey},
    write_queue::{WriteQueue, WriteQueueCounts},
};
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};
use std::{collections::BTreeSet, sync::Arc};

/// How many new records are collected before they are copied to the ring. Their 16 KiB stay in the
/// CPU cache, yet let `memcpy` write the ring without reading it first. With a limit of 32, a
/// record costs 25 % more under load.
const STAGED_MAX: usize = 128;

/// The number of ring slots that share one Bloom filter.
const BLOCK: usize = 16;

/// Slow or failed requests per second whose records are written. Under overload all requests are
/// slow, and writing them would add load.
const KEPT_PER_SECOND: u32 = 20;

/// The most steps that are written with a slow or failed command.
const KEPT_STEPS_MAX: usize = 24;

/// Microseconds between two measurements of the wall clock's offset.
pub(super) const ANCHOR_EVERY: u64 = 1_000_000;

/// Recorder statistics since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Records created in memory.
    pub recorded: u64,
    /// Records passed to the writer.
    pub written: u64,
    /// Records lost because the writer was too slow or the write failed.
    pub dropped: u64,
    /// Slow, failed or retried requests whose records were written.
    pub kept: u64,
    /// Slow, failed or retried requests that the rate limit skipped.
    pub skipped: u64,
}

pub(super) struct RecordBuffer {
    /// The newest records, not yet in the ring.
    staged: Vec<Packed>,
    ring: Vec<Packed>,
    /// One Bloom filter of requests and keys per [`BLOCK`] slots, so that a search skips most
    /// blocks.
    filters: Vec<u128>,
    interner: Interner,
    next: usize,
    capacity: usize,
    seq: u64,
    /// The last record's timestamp. Timestamps never decrease, even if several threads record.
    latest: u64,
    /// Wall time minus monotonic time. `anchored` is when to measure it next.
    pub(super) offset: u64,
    pub(super) anchored: u64,
    counts: Counts,
    second: u64,
    left: u32,
    write_queue: Option<Arc<WriteQueue>>,
}

impl RecordBuffer {
    pub(super) fn new(
        node: NodeId,
        incarnation: u64,
        bytes: usize,
        write_queue: Option<Arc<WriteQueue>>,
    ) -> RecordBuffer {
        let capacity = (bytes / size_of::<Packed>()).max(1);
        RecordBuffer {
            staged: Vec::with_capacity(STAGED_MAX),
            ring: Vec::with_capacity(capacity),
            filters: vec![0; capacity.div_ceil(BLOCK)],
            interner: Interner::new(node, incarnation),
            next: 0,
            capacity,
            seq: 0,
            latest: 0,
            offset: 0,
            anchored: 0,
            counts: Counts::default(),
            second: 0,
            left: KEPT_PER_SECOND,
            write_queue,
        }
    }

    /// Starts a record and returns its sequence number. The caller fills it in
    /// ([`RecordBuffer::draft`]) and calls [`RecordBuffer::close`]. With three steps only the
    /// filling is inlined at each call site, and the common code stays in the instruction cache.
    pub(super) fn open(&mut self, mono: u64) -> u64 {
        self.seq += 1;
        if self.staged.len() == STAGED_MAX {
            self.flush_staged();
        }
        self.counts.recorded += 1;
        self.latest = self.latest.max(mono);
        self.staged.push(Packed::at(self.latest));
        self.seq
    }

    pub(super) fn draft(&mut self) -> Option<Draft<'_>> {
        let packed = self.staged.last_mut()?;
        Some(Draft { packed, interner: &mut self.interner })
    }

    /// Completes the open record, and queues it for the disk writer if its `keep` flag or `all` is
    /// set.
    pub(super) fn close(&mut self, all: bool) {
        let Some(packed) = self.staged.last_mut() else { return };
        packed.keep |= all;
        if packed.keep {
            let record = packed.unpack(self.seq, &self.interner, self.offset);
            self.hand_over([record]);
        }
    }

    /// Whether a record that is newer than `seq`, and not yet moved to the ring, has this `cause`.
    pub(super) fn names_since(&self, seq: u64, cause: RecordRef) -> bool {
        let after = usize::try_from(self.seq - seq).unwrap_or(usize::MAX);
        self.staged.iter().rev().take(after).any(|record| record.cause == cause)
    }

    pub(super) fn newest(&self) -> Option<Record> {
        Some(self.staged.last()?.unpack(self.seq, &self.interner, self.offset))
    }

    pub(super) fn seq(&self) -> u64 {
        self.seq
    }

    pub(super) fn interner(&mut self) -> &mut Interner {
        &mut self.interner
    }

    /// Moves the staged records to the ring. Readers call this first, and then search only the
    /// ring.
    fn flush_staged(&mut self) {
        let mut staged = self.staged.as_slice();
        while !staged.is_empty() {
            let (now, later) = staged.split_at(staged.len().min(self.capacity - self.next));
            let end = self.next + now.len();
            for (at, record) in (self.next..end).zip(now) {
                if let Some(bloom_bits) = self.filters.get_mut(at / BLOCK) {
                    // Reset the filter at the start of a block. The block's remaining old records
                    // lose their bits, but they are the next to be overwritten.
                    let before = if at.is_multiple_of(BLOCK) { 0 } else { *bloom_bits };
                    *bloom_bits = before | record.bloom_bits();
                }
            }
            match self.ring.get_mut(self.next..end) {
                Some(oldest) => oldest.copy_from_slice(now),
                None => {
                    self.ring.truncate(self.next);
                    self.ring.extend_from_slice(now);
                }
            }
            self.next = if end == self.capacity { 0 } else { end };
            staged = later;
        }
        self.staged.clear();
    }

    fn hand_over(&self, records: impl IntoIterator<Item = Record>) {
        if let Some(write_queue) = &self.write_queue {
            write_queue.push(records);
        }
    }

    pub(super) fn counts(&self) -> Counts {
        let write_queue = self.write_queue.as_ref().map(|write_queue| write_queue.counts());
        let WriteQueueCounts { written, dropped } = write_queue.unwrap_or_default();
        Counts { written, dropped, ..self.counts }
    }

    /// Applies [`KEPT_PER_SECOND`]: returns whether one more request may be written.
    pub(super) fn may_keep(&mut self, mono: u64) -> bool {
        let second = mono / 1_000_000;
        if second != self.second {
            (self.second, self.left) = (second, KEPT_PER_SECOND);
        }
        let may = self.left > 0;
        self.left = self.left.saturating_sub(1);
        if may {
            self.counts.kept += 1;
        } else {
            self.counts.skipped += 1;
        }
        may
    }

    /// Queues for the writer all records of this request or key since the time `since`.
    pub(super) fn keep(&mut self, request: OpId, key: ShortKey, since: u64) {
        self.flush_staged();
        let request = self.interner.request(request);
        let concerns = |record: &Packed| record.request() == request || record.key == key;
        let wanted = packed::bloom_bits(request, &key);
        let mut found = Vec::new();
        for (seq, at) in self.newest_first() {
            let marked =
                self.filters.get(at / BLOCK).is_some_and(|bloom_bits| bloom_bits & wanted != 0);
            if !marked && !at.is_multiple_of(BLOCK) {
                continue;
            }
            let Some(record) = self.ring.get_mut(at) else { break };
            if record.mono < since {
                break;
            }
            if !record.keep && concerns(record) {
                record.keep = true;
                found.push(record.unpack(seq, &self.interner, self.offset));
            }
        }
        self.hand_over(found.into_iter().rev());
    }

    /// Queues for the writer the records of a client command that began at `since`, and the
    /// `command` and `reply` records of its finished steps.
    pub(super) fn keep_command(&mut self, command: OpId, since: u64) {
        self.flush_staged();
        let command = self.interner.request(command);
        let is_recent = |at: usize| self.ring.get(at).is_some_and(|record| record.mono >= since);
        let recent = Vec::from_iter(self.newest_first().take_while(|(_, at)| is_recent(*at)));
        let mut batches = Vec::new();
        let mut steps: Vec<(u64, (u64, usize))> = Vec::new();
        let mut wanted = Vec::new();
        for (seq, at) in recent.into_iter().rev() {
            let Some(record) = self.ring.get(at) else { continue };
            let request = record.request();
            if request == command {
                wanted.push((seq, at));
                if record.event == Event::Batch {
                    batches.extend([record.cause, RecordRef::own(seq)]);
                }
            } else if record.event == Event::Command && record.cause.is_some() {
                if steps.len() < KEPT_STEPS_MAX && batches.contains(&record.cause) {
                    steps.push((request, (seq, at)));
                }
            } else if record.event == Event::Reply
                && let Some((_, start)) = steps.iter().find(|(step, _)| *step == request)
            {
                wanted.extend([*start, (seq, at)]);
            }
        }
        let mut found = Vec::new();
        for (seq, at) in wanted {
            if let Some(record) = self.ring.get_mut(at).filter(|record| !record.keep) {
                record.keep = true;
                found.push(record.unpack(seq, &self.interner, self.offset));
            }
        }
        self.hand_over(found);
    }

    pub(super) fn find(&mut self, seq: u64) -> Option<Packed> {
        self.flush_staged();
        let back = usize::try_from(self.seq.checked_sub(seq)?).ok()?;
        // Compute the index instead of searching: a dead peer's queue can drop thousands of frames.
        let length = self.ring.len();
        let newest = (self.next + length).checked_sub(1)?;
        let at = (back < length).then(|| (newest - back) % length)?;
        self.ring.get(at).copied()
    }

    pub(super) fn last_mono(&self) -> u64 {
        self.latest
    }

    /// Yields (sequence number, ring index) pairs. The staged records must have been flushed.
    fn newest_first(&self) -> impl Iterator<Item = (u64, usize)> + use<> {
        let (next, length) = (self.next, self.ring.len());
        let indexes = (0..next).rev().chain((next..length).rev());
        (0..=self.seq).rev().zip(indexes)
    }

    /// Returns the newest `limit` records that match `wanted`, oldest first.
    pub(super) fn select(&mut self, limit: usize, wanted: impl Fn(&Record) -> bool) -> Vec<Record> {
        self.flush_staged();
        let newest = self.newest_first().filter_map(|(seq, at)| Some((seq, self.ring.get(at)?)));
        let unpacked = newest.map(|(seq, record)| record.unpack(seq, &self.interner, self.offset));
        let mut found: Vec<_> = unpacked.filter(|record| wanted(record)).take(limit).collect();
        found.reverse();
        found
    }

    /// The records that match `filter`. A key also matches all records of the requests on that key.
    pub(super) fn filtered(&mut self, filter: &Filter, incarnation: u64) -> Vec<Record> {
        self.flush_staged();
        let mut requests = BTreeSet::new();
        if let Some(key) = filter.key {
            let of_key = self.ring.iter().filter(|record| record.key == key);
            let of_key = of_key.map(|record| self.interner.op(record.request()));
            requests.extend(of_key.filter(|request| request.seq != 0));
        }
        self.select(filter.limit, |record| filter.takes(record, &requests, incarnation))
    }

    /// Formats all records as JSON lines, followed by the `crash` record.
    pub(super) fn dump(&mut self, node: NodeId, incarnation: u64, crash: &mut Record) -> Vec<u8> {
        let mut out = Vec::new();
        for record in self.select(usize::MAX, |_| true) {
            json::write(&record, node.0, incarnation, &mut out);
        }
        crash.seq = self.seq + 1;
        crash.event = Event::Crash;
        crash.wall = self.offset.wrapping_add(crash.mono);
        json::write(crash, node.0, incarnation, &mut out);
        out
    }
}

/// A record query. A record matches by its request or its key, and all match if neither is set.
/// Node-wide events match any request and key.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    pub request: Option<OpId>,
    pub key: Option<ShortKey>,
    /// The earliest wall time, in microseconds.
    pub since: u64,
    /// The latest wall time, in microseconds, or 0 for no limit.
    pub until: u64,
    /// The incarnation to which `after` applies.
    pub incarnation: u64,
    /// Skips records up to this sequence number.
    pub after: u64,
    /// The most records to return. The newest are preferred.
    pub limit: usize,
}

impl Filter {
    fn takes(&self, record: &Record, of_key: &BTreeSet<OpId>, incarnation: u64) -> bool {
        if (record.seq <= self.after && self.incarnation == incarnation)
            || record.wall < self.since
            || (self.until != 0 && record.wall > self.until)
        {
            return false;
        }
        let of_node = matches!(
            record.event,
            Event::Suspect
                | Event::Trust
                | Event::Level
                | Event::Start
                | Event::Stop
                | Event::Crash
                | Event::Lost
        );
        of_node
            || (self.request.is_none() && self.key.is_none())
            || self.request.is_some_and(|request| record.request == request)
            || self.key.is_some_and(|key| record.key == key)
            || of_key.contains(&record.request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds records that cycle through 97 requests and 89 keys. Every third has no key.
    fn filled(buffer: &mut RecordBuffer, records: u64) {
        for n in 0..records {
            buffer.open(n);
            let Some(mut draft) = buffer.draft() else { continue };
            draft.request(op(n % 97), 1);
            if !n.is_multiple_of(3) {
                draft.key(key(n % 89).as_bytes());
            }
        }
    }

    fn op(number: u64) -> OpId {
        OpId { router: NodeId(5554), incarnation: 7, seq: 1 + number }
    }

    fn key(number: u64) -> String {
        format!("key-{number}")
    }

    #[test]
    fn a_record_is_found_by_its_number_until_it_is_overwritten() {
        for capacity in [1_usize, 10, 100] {
            let mut buffer =
                RecordBuffer::new(NodeId(5554), 7, capacity * size_of::<Packed>(), None);
            for records in [1_u64, 7, 100, 31, 1] {
                filled(&mut buffer, records);
                for record in buffer.select(usize::MAX, |_| true) {
                    let found = buffer.find(record.seq).map(|found| found.mono);
                    assert_eq!(found, Some(record.mono));
                }
                let overwritten = buffer.seq.saturating_sub(capacity as u64);
                assert!(buffer.find(overwritten).is_none());
                assert!(buffer.seq < 5 || buffer.find(buffer.seq).is_some());
                assert!(buffer.find(buffer.seq + 1).is_none(), "not there yet");
            }
        }
    }

    #[test]
    fn keep_writes_all_buffered_records_of_the_request_and_its_key() {
        for capacity in [10, 1_000, 1_008] {
            // The ring is partly filled, exactly full, or has wrapped around.
            for records in [10, 500, 1_000, 1_013, 2_600, 7_777] {
                for back in [5, 700, 7_777] {
                    keeps_all(capacity, records, records.saturating_sub(back));
                }
            }
        }
    }

    #[test]
    fn a_kept_command_is_written_with_the_finished_steps_of_its_batch() {
        let write_queue = Arc::new(WriteQueue::default());
        let mut buffer = RecordBuffer::new(NodeId(5554), 7, 1 << 16, Some(write_queue.clone()));
        let batch = RecordRef::own(2);
        for (event, request, cause) in [
            (Event::Command, 1, RecordRef::NONE),
            (Event::Batch, 2, RecordRef::NONE),
            (Event::Batch, 1, batch),
            (Event::Command, 3, batch),
            (Event::Command, 4, RecordRef::NONE),
            (Event::Reply, 4, RecordRef::NONE),
            (Event::Reply, 3, RecordRef::NONE),
            (Event::Command, 5, batch),
        ] {
            buffer.open(0);
            let mut draft = buffer.draft().unwrap();
            draft.event(event);
            draft.request(op(request), 0);
            draft.cause(cause);
        }
        buffer.keep_command(op(1), 0);
        write_queue.close();
        let kept = write_queue.take(std::time::Duration::ZERO, Vec::new()).unwrap().records;
        assert_eq!(Vec::from_iter(kept.iter().map(|record| record.seq)), [1, 3, 4, 7]);
    }

    fn keeps_all(capacity: usize, records: u64, since: u64) {
        let write_queue = Arc::new(WriteQueue::default());
        let bytes = capacity * size_of::<Packed>();
        let mut buffer = RecordBuffer::new(NodeId(5554), 7, bytes, Some(write_queue.clone()));
        filled(&mut buffer, records);
        buffer.keep(op(5), ShortKey::of(key(11).as_bytes()), since);
        write_queue.close();
        let kept = write_queue
            .take(std::time::Duration::ZERO, Vec::new())
            .map(|it| it.records)
            .unwrap_or_default();
        let found: Vec<_> = kept.iter().map(|record| record.mono).collect();
        let concerns = |n: &u64| n % 97 == 5 || (!n.is_multiple_of(3) && n % 89 == 11);
        let oldest = records.saturating_sub(capacity as u64);
        let expected: Vec<_> = (since.max(oldest)..records).filter(concerns).collect();
        // The search may miss the oldest records of a full ring: their Bloom filter is reset when
        // their block starts to be overwritten.
        let short = expected.len() - found.len().min(expected.len());
        let what = format!("since {since} of {records} records in {capacity}");
        assert_eq!(found, expected.get(short..).unwrap_or_default(), "{what}");
        let sure = oldest + BLOCK.min(capacity) as u64;
        let lost = expected.iter().take(short).find(|lost| **lost >= sure);
        assert!(oldest == 0 && short == 0 || lost.is_none(), "{what}: {lost:?} is missing");
        buffer.keep(op(5), ShortKey::of(key(11).as_bytes()), since);
        assert_eq!(buffer.counts().written, found.len() as u64, "each is written once");
    }
}
