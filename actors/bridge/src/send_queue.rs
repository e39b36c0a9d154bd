//! Send queue: a link's encoded frames, with active queue management by their waiting times.
//!
//! Frames leave in their order, and none passes another. Requests, published messages, remote calls
//! and the queries about clients rely on that, and probes must measure the delay that the other
//! messages have. A slow link instead drops frames at the head, as in CoDel (RFC 8289):
//!
//! | a frame | waits at most |
//! |---|---|
//! | that its sender has withdrawn | [`WITHDRAWN_WAIT_MAX`] |
//! | for the peer's clients or remote actors | [`CLIENT_WAIT_MAX`] |
//! | that is large | [`LARGE_WAIT_MAX`], or longer to a distant peer |
//! | of any other kind | [`WAIT_MAX`] |
//!
//! The limits differ, so that the frames that fill a link are dropped before the others.
//!
//! The queue reads no clock while its link keeps up.

use crate::codec;
use bytes::BytesMut;
use simpledynamo_protocol::message::{Actor, Message};
use std::{collections::VecDeque, mem, time::Duration};
use tokio::time::Instant;

/// A tenth of the default `deadline`, so that an operation may pass the queue several times before
/// the time-outs have followed the longer round trip.
pub const WITHDRAWN_WAIT_MAX: Duration = Duration::from_millis(200);
/// The store repeats its messages. With longer waits, a link carries mostly those whose senders have
/// already timed out.
pub const LARGE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Published messages and remote calls are not repeated, so they get more time.
pub const CLIENT_WAIT_MAX: Duration = Duration::from_secs(4);
/// The longest time-out of a round that follows from the round trip.
pub const WAIT_MAX: Duration = Duration::from_secs(8);
/// A link is slow once its frames have been late for this long. A peer that has only paused takes
/// its backlog sooner, and so misses nothing.
const LATE_TIME_MAX: Duration = Duration::from_millis(100);
/// A frame of this many bytes is large.
const LARGE_BYTES: usize = 4 * 1024;
/// A write ends with the frame that reaches this many bytes, because its frames can no longer be
/// dropped. The second limit applies while the link is behind.
const WRITE_BYTES: usize = 128 * 1024;
const WRITE_BYTES_BEHIND: usize = 32 * 1024;
/// The capacity in bytes that an empty buffer may keep.
const IDLE_CAPACITY_MAX: usize = 1024 * 1024;
/// The number of entries for which an empty queue may keep memory.
const IDLE_FRAMES_MAX: usize = 4_096;

/// Identifies a queued frame within its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameNumber(u64);

struct Frame {
    bytes: usize,
    /// `None` while the link is not behind.
    queued: Option<Instant>,
    kind: FrameKind,
    is_withdrawn: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    ForClients,
    /// An accept, without which the peer's replica lacks a write.
    Proposal,
    Other,
}

impl FrameKind {
    #[inline]
    pub(super) fn of(message: &Message) -> FrameKind {
        if message.proposal().is_some() {
            FrameKind::Proposal
        } else if message.receiver() == Actor::Client {
            FrameKind::ForClients
        } else {
            FrameKind::Other
        }
    }
}

/// The frames that a queue has dropped.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Dropped {
    pub(super) frames: u64,
    pub(super) has_proposal: bool,
    /// The sequence numbers of their traces.
    pub(super) traces: Vec<u64>,
}

#[derive(Default)]
pub(super) struct SendQueue {
    /// The next writes, each with whole frames that lack their checksums.
    sealed: VecDeque<BytesMut>,
    /// The write after those, to which senders append.
    open: BytesMut,
    bytes: usize,
    frames: VecDeque<Frame>,
    /// The number of the first entry of `frames`.
    first: u64,
    /// Whether the link has had to wait since the queue was last empty.
    is_behind: bool,
    /// Since when each write has begun with a frame that was older than [`WITHDRAWN_WAIT_MAX`].
    late_since: Option<Instant>,
    handshake_time: Duration,
}

impl SendQueue {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Lets large frames wait for as long as the connection's handshake took. TCP needs about as many
    /// round trips to reach the bandwidth of a long link.
    pub(super) fn set_handshake_time(&mut self, time: Duration) {
        self.handshake_time = time;
    }

    /// Appends the frame that `encode` writes. Returns its size, and its number if it may have to
    /// wait. After an error, `encode` must have left the buffer unchanged.
    #[inline]
    pub(super) fn push<E>(
        &mut self,
        kind: FrameKind,
        encode: impl FnOnce(&mut BytesMut) -> Result<usize, E>,
    ) -> Result<(usize, Option<FrameNumber>), E> {
        let bytes = encode(&mut self.open)?;
        let number = FrameNumber(self.first + self.frames.len() as u64);
        let queued = self.is_behind.then(Instant::now);
        self.frames.push_back(Frame { bytes, queued, kind, is_withdrawn: false });
        self.bytes += bytes;
        if self.open.len() >= if self.is_behind { WRITE_BYTES_BEHIND } else { WRITE_BYTES } {
            self.sealed.push_back(mem::take(&mut self.open));
        }
        Ok((bytes, (self.is_behind || bytes >= LARGE_BYTES).then_some(number)))
    }

    /// Lets a slow link drop the frame early, unless it has left already.
    pub(super) fn withdraw(&mut self, FrameNumber(number): FrameNumber) {
        let index = number.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        if let Some(frame) = index.and_then(|index| self.frames.get_mut(index)) {
            frame.is_withdrawn = true;
        }
    }

    /// Starts the waiting times, because the link cannot write now.
    pub(super) fn fall_behind(&mut self) {
        if !mem::replace(&mut self.is_behind, true) {
            let now = Instant::now();
            self.frames.iter_mut().for_each(|frame| frame.queued = Some(now));
        }
    }

    /// Replaces the contents of `write` by the next frames, and returns their number. It is 0 only
    /// if the queue is empty. Near its `capacity` in bytes, the queue keeps no withdrawn frame.
    pub(super) fn pop(
        &mut self,
        write: &mut BytesMut,
        capacity: usize,
        dropped: &mut Dropped,
    ) -> u64 {
        write.clear();
        if write.capacity() > IDLE_CAPACITY_MAX {
            *write = BytesMut::new();
        }
        let slow_at = self.is_behind.then(Instant::now).filter(|now| self.is_slow(*now));
        let large_wait = self.handshake_time.clamp(LARGE_WAIT_MAX, CLIENT_WAIT_MAX);
        let mut frames = 0;
        while frames == 0
            && let Some(sealed) = self.sealed.pop_front()
        {
            *write = sealed;
            let is_crowded = self.bytes > capacity / 4 * 3;
            let is_stale = |frame: &Frame| {
                (is_crowded && frame.is_withdrawn)
                    || slow_at.is_some_and(|now| frame.is_overdue(now, large_wait))
            };
            frames = self.retain(write, is_stale, dropped);
        }
        // The last write is short, so dropping its frames would save no time.
        if frames == 0 {
            mem::swap(&mut self.open, write);
            frames = self.frames.len() as u64;
            self.first += frames;
            self.bytes -= write.len();
            self.frames.clear();
        }
        if self.frames.is_empty() {
            debug_assert!(self.bytes == 0 && self.open.is_empty() && self.sealed.is_empty());
            self.frames.shrink_to(IDLE_FRAMES_MAX);
            self.is_behind = false;
            self.late_since = None;
        }
        frames
    }

    fn is_slow(&mut self, now: Instant) -> bool {
        let is_late = self.frames.front().is_some_and(|it| it.waited(now) > WITHDRAWN_WAIT_MAX);
        self.late_since = is_late.then(|| self.late_since.unwrap_or(now));
        self.late_since.is_some_and(|since| now - since >= LATE_TIME_MAX)
    }

    /// Removes the entries of the first `write`, and its stale frames. Returns how many are left.
    fn retain(
        &mut self,
        write: &mut BytesMut,
        is_stale: impl Fn(&Frame) -> bool,
        dropped: &mut Dropped,
    ) -> u64 {
        let mut read = 0;
        let mut kept_bytes = 0;
        let mut kept = 0;
        while read < write.len()
            && let Some(frame) = self.frames.pop_front()
        {
            let range = read..read + frame.bytes;
            read = range.end;
            self.first += 1;
            if is_stale(&frame) {
                dropped.frames += 1;
                dropped.has_proposal |= frame.kind == FrameKind::Proposal;
                dropped.traces.extend(codec::traced(write.get(range).unwrap_or_default()));
                continue;
            }
            if kept_bytes < range.start {
                write.copy_within(range, kept_bytes);
            }
            kept_bytes += frame.bytes;
            kept += 1;
        }
        debug_assert_eq!(read, write.len(), "a write has whole frames");
        self.bytes -= read;
        write.truncate(kept_bytes);
        kept
    }

    /// Drops all frames.
    pub(super) fn clear(&mut self) -> Dropped {
        let frames = self.frames.len() as u64;
        let has_proposal = self.frames.iter().any(|frame| frame.kind == FrameKind::Proposal);
        let sealed = mem::take(&mut self.sealed);
        let open = mem::take(&mut self.open);
        self.frames = VecDeque::new();
        self.first += frames;
        self.bytes = 0;
        self.late_since = None;
        let traces = sealed.iter().chain([&open]).flat_map(|write| codec::traced(write)).collect();
        Dropped { frames, has_proposal, traces }
    }
}

impl Frame {
    fn waited(&self, now: Instant) -> Duration {
        self.queued.map_or(Duration::ZERO, |queued| now - queued)
    }

    fn is_overdue(&self, now: Instant, large_wait: Duration) -> bool {
        let limit = match self.kind {
            _ if self.is_withdrawn => WITHDRAWN_WAIT_MAX,
            FrameKind::ForClients => CLIENT_WAIT_MAX,
            FrameKind::Proposal | FrameKind::Other if self.bytes >= LARGE_BYTES => large_wait,
            FrameKind::Proposal | FrameKind::Other => WAIT_MAX,
        };
        self.waited(now) > limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const CAPACITY: usize = 16 << 20;
    const MILLISECOND: Duration = Duration::from_millis(1);

    /// Queues a frame whose bytes all equal `name`. A capital letter is for clients, and `p` is a
    /// proposal.
    fn push(queue: &mut SendQueue, name: u8, bytes: usize) -> Option<FrameNumber> {
        let encode = |out: &mut BytesMut| {
            out.resize(out.len() + bytes, name);
            Ok::<_, ()>(bytes)
        };
        let kind = match name {
            b'A'..=b'Z' => FrameKind::ForClients,
            b'p' => FrameKind::Proposal,
            _ => FrameKind::Other,
        };
        queue.push(kind, encode).unwrap().1
    }

    fn push_withdrawn(queue: &mut SendQueue, name: u8, bytes: usize) {
        let number = push(queue, name, bytes).unwrap();
        queue.withdraw(number);
    }

    /// The names of the frames of the next write, and the number of dropped frames.
    fn pop(queue: &mut SendQueue) -> (String, u64) {
        let (mut write, mut dropped) = (BytesMut::new(), Dropped::default());
        let frames = queue.pop(&mut write, CAPACITY, &mut dropped);
        let mut names = write.to_vec();
        names.dedup();
        assert_eq!(names.len() as u64, frames);
        (String::from_utf8(names).unwrap(), dropped.frames)
    }

    /// A queue whose link is behind, with a first write that is not dropped.
    fn blocked() -> SendQueue {
        let mut queue = SendQueue::default();
        queue.fall_behind();
        push(&mut queue, b'0', WRITE_BYTES);
        queue
    }

    #[test]
    fn a_link_that_keeps_up_numbers_only_large_frames() {
        let mut queue = SendQueue::default();
        assert_eq!(push(&mut queue, b'a', 100), None);
        push_withdrawn(&mut queue, b'b', LARGE_BYTES);
        assert_eq!(pop(&mut queue), ("ab".into(), 0));
        assert_eq!((pop(&mut queue), queue.bytes()), ((String::new(), 0), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_drops_by_the_waiting_time_and_keeps_the_order() {
        let expected = [
            (Duration::ZERO, WITHDRAWN_WAIT_MAX, "aCe", 2),
            (Duration::ZERO, LARGE_WAIT_MAX, "aC", 3),
            (2 * LARGE_WAIT_MAX, LARGE_WAIT_MAX, "aCe", 2),
            (Duration::ZERO, CLIENT_WAIT_MAX, "a", 4),
            (Duration::ZERO, WAIT_MAX, "f", 5),
        ];
        for (handshake_time, wait, names, dropped) in expected {
            let mut queue = blocked();
            queue.set_handshake_time(handshake_time);
            push(&mut queue, b'a', 100);
            push_withdrawn(&mut queue, b'b', 100);
            push(&mut queue, b'C', LARGE_BYTES);
            push_withdrawn(&mut queue, b'd', LARGE_BYTES);
            push(&mut queue, b'e', WRITE_BYTES);
            push(&mut queue, b'f', 100);
            advance(wait + MILLISECOND).await;
            assert_eq!(pop(&mut queue), ("0".into(), 0));
            advance(LATE_TIME_MAX).await;
            assert_eq!(pop(&mut queue), (names.into(), dropped), "after {wait:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_has_only_paused_misses_nothing() {
        let mut queue = blocked();
        push_withdrawn(&mut queue, b'a', WRITE_BYTES);
        advance(2 * WAIT_MAX).await;
        assert_eq!(pop(&mut queue), ("0".into(), 0));
        advance(LATE_TIME_MAX / 2).await;
        assert_eq!(pop(&mut queue), ("a".into(), 0));
    }

    #[test]
    fn withdrawn_frames_leave_room_for_the_others() {
        let mut queue = SendQueue::default();
        (b'a'..=b'h').for_each(|name| push_withdrawn(&mut queue, name, CAPACITY / 8));
        assert_eq!(pop(&mut queue), ("c".into(), 2));
    }

    /// A report of other drops would make the peer repeat its checks of all ranges for nothing.
    #[test]
    fn only_a_dropped_proposal_counts_as_a_missed_write() {
        for (names, has_proposal) in [(b"ap", false), (b"pa", true)] {
            let mut queue = SendQueue::default();
            names.iter().for_each(|name| push_withdrawn(&mut queue, *name, CAPACITY / 2));
            let mut dropped = Dropped::default();
            queue.pop(&mut BytesMut::new(), CAPACITY, &mut dropped);
            assert_eq!((dropped.frames, dropped.has_proposal), (1, has_proposal));
        }
    }

    #[test]
    fn the_number_of_a_frame_that_has_left_withdraws_no_other() {
        let mut queue = SendQueue::default();
        let written = push(&mut queue, b'a', LARGE_BYTES).unwrap();
        pop(&mut queue);
        let cleared = push(&mut queue, b'b', LARGE_BYTES).unwrap();
        assert_eq!(queue.clear().frames, 1);
        push(&mut queue, b'c', CAPACITY);
        [written, cleared].into_iter().for_each(|number| queue.withdraw(number));
        assert_eq!(pop(&mut queue), ("c".into(), 0));
    }
}
