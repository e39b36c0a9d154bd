//! Output buffer: the encoded replies that a connection has not sent yet.
//!
//! Many clients write a whole pipeline before they read a reply. To avoid a deadlock, replies are
//! buffered up to `Limits::client_output_bytes`. Beyond that, the connection is not read until the
//! client reads.
//!
//! All connections also share an [`OutputBudget`]. While it is used up, each connection may still
//! buffer [`MIN_BYTES`], so every client that reads makes progress. The last reply can be far
//! larger than that, so beyond the budget's hard limit a large reply evicts other clients.

use super::{
    frame::{Frame, Protocol},
    socket::Socket,
};
use bytes::Bytes;
use simpledynamo_actors::common::metrics::Metrics;
use simpledynamo_data::value::Value;
use std::{cell::Cell, collections::VecDeque, io, rc::Rc};
use tokio::sync::Notify;

/// The unsent bytes that a connection may always buffer.
pub(super) const LEAST_BYTES: usize = 16 * 1024;
/// The soft limit of all outputs, in multiples of `Limits::client_output_bytes`.
pub(super) const FULL_OUTPUTS: usize = 8;
/// The hard limit of all outputs, in the same unit. Above it, a large reply evicts other clients.
const HARD_OUTPUTS: usize = FULL_OUTPUTS + 2;
/// The size at which a chunk is sealed. A backlog is freed chunk by chunk as it is sent, and is
/// never copied as a whole.
const PIECE_BYTES: usize = 64 * 1024;
/// The capacity that an empty output keeps.
const IDLE_BYTES: usize = 4 * 1024;

pub(super) struct Room {
    each: usize,
    /// A reply up to this size never evicts a client.
    ordinary: usize,
    /// The unsent bytes of all connections.
    used: Cell<usize>,
    /// Wakes the connections that wait for the budget.
    freed: Notify,
}

impl Room {
    pub(super) fn new(each: usize, ordinary: usize) -> Room {
        Room { each, ordinary, used: Cell::new(0), freed: Notify::new() }
    }

    fn is_free(&self) -> bool {
        self.used.get() < self.each.saturating_mul(FULL_OUTPUTS)
    }

    fn take(&self, bytes: usize) {
        self.used.set(self.used.get() + bytes);
    }

    fn compact(&self, bytes: usize) {
        let was_free = self.is_free();
        self.used.set(self.used.get() - bytes);
        if !was_free && self.is_free() {
            self.freed.notify_waiters();
        }
    }

    /// Waits until usage falls below the soft limit. Await it right after finding the budget used
    /// up.
    pub(super) async fn freed(&self) {
        self.freed.notified().await;
    }
}

pub(super) struct Output {
    room: Rc<Room>,
    /// Sealed chunks, oldest first.
    pieces: VecDeque<Bytes>,
    /// The chunk that the next reply is appended to.
    open: Vec<u8>,
    /// The bytes of the oldest chunk that have been sent.
    sent: usize,
    unsent: usize,
    /// An estimate of the size of recent replies, in bytes.
    typical: usize,
    /// The bytes of large replies that were appended while the budget was above its hard limit.
    overdraft: usize,
}

impl Output {
    pub(super) fn new(room: Rc<Room>) -> Output {
        Output {
            room,
            pieces: VecDeque::new(),
            open: Vec::new(),
            sent: 0,
            unsent: 0,
            typical: 0,
            overdraft: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent == 0
    }

    pub(super) fn unsent(&self) -> usize {
        self.unsent
    }

    pub(super) fn pieces(&self) -> usize {
        self.pieces.len() + usize::from(!self.open.is_empty())
    }

    /// Whether another reply fits, in addition to `expected` replies that are still in flight.
    pub(super) fn has_room(&self, expected: usize) -> bool {
        let held = self.held(expected);
        held < LEAST_BYTES || (held < self.room.each && self.room.is_free())
    }

    /// Whether the shared budget is used up and this output is over its guaranteed minimum.
    pub(super) fn waits_for_others(&self, expected: usize) -> bool {
        self.held(expected) >= LEAST_BYTES && !self.room.is_free()
    }

    fn held(&self, expected: usize) -> usize {
        self.unsent.saturating_add(expected.saturating_mul(self.typical))
    }

    pub(super) fn push(&mut self, frame: &Frame, protocol: Protocol) {
        let before = self.open.len();
        frame.encode(protocol, &mut self.open);
        let bytes = self.open.len() - before;
        let Room { each, ordinary, used, .. } = &*self.room;
        if bytes > *ordinary && used.get() >= each.saturating_mul(HARD_OUTPUTS) {
            self.overdraft += bytes;
        }
        self.unsent += bytes;
        self.room.take(bytes);
        // The estimate rises immediately and decays slowly.
        self.typical = bytes.max(self.typical - self.typical / 8);
        if self.open.len() >= PIECE_BYTES {
            self.close_piece();
        }
    }

    /// The bytes that other connections must free for this connection's latest replies.
    pub(super) fn take_overdraft(&mut self) -> usize {
        std::mem::take(&mut self.overdraft)
    }

    /// Whether a published message may be appended. Other messages wait in the inbox, where their
    /// subscribers share them.
    pub(super) fn takes_messages(&self) -> bool {
        self.unsent < PIECE_BYTES && self.has_room(0)
    }

    /// Appends a packed message of bulk strings, or a line for a monitor. A large one is not copied.
    pub(super) fn push_message(&mut self, packed: Value, protocol: Protocol) {
        let Some((kind, rest)) = packed.split_first() else { return };
        self.unsent += packed.len();
        self.room.take(packed.len());
        self.open.push(if (*kind, protocol) == (b'>', Protocol::Resp2) { b'*' } else { *kind });
        if rest.len() < LEAST_BYTES {
            self.open.extend_from_slice(rest);
            if self.open.len() >= PIECE_BYTES {
                self.close_piece();
            }
        } else {
            self.close_piece();
            self.pieces.push_back(Bytes::from_owner(packed).slice(1..));
        }
    }

    fn close_piece(&mut self) {
        self.pieces.push_back(std::mem::take(&mut self.open).into_boxed_slice().into());
    }

    /// Writes as much as the socket accepts.
    pub(super) fn flush(&mut self, socket: &mut Socket, metrics: &Metrics) -> io::Result<()> {
        while self.unsent > 0 {
            let piece = self.pieces.front().map_or(&self.open[..], |piece| piece);
            let rest = piece.get(self.sent..).unwrap_or_default();
            let whole = rest.len();
            match socket.write(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    metrics.client_bytes_out.add(count);
                    self.unsent -= count;
                    self.room.compact(count);
                    self.sent += count;
                    if count == whole {
                        self.sent = 0;
                        if self.pieces.pop_front().is_none() {
                            self.open.clear();
                            self.open.shrink_to(IDLE_BYTES);
                        }
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        self.room.compact(self.unsent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(bytes: usize) -> Frame {
        Frame::Bulk(vec![b'v'; bytes].as_slice().into())
    }

    #[test]
    fn one_connection_keeps_no_more_than_its_bound() {
        let room = Rc::new(Room::new(100_000, 100_000));
        let mut output = Output::new(Rc::clone(&room));
        while output.has_room(0) {
            output.push(&reply(1_000), Protocol::Resp2);
        }
        assert!((100_000..102_000).contains(&output.unsent()), "{}", output.unsent());
        assert!(!output.waits_for_others(0), "only the per-connection limit is reached");
    }

    #[test]
    fn only_a_large_reply_beyond_the_hard_limit_is_an_overdraft() {
        let mut output = Output::new(Rc::new(Room::new(100_000, 5_000)));
        (0..HARD_OUTPUTS).for_each(|_| output.push(&reply(100_000), Protocol::Resp2));
        output.push(&reply(4_000), Protocol::Resp2);
        assert_eq!(output.take_overdraft(), 0);
        output.push(&reply(90_000), Protocol::Resp2);
        assert!(output.take_overdraft() > 90_000);
    }

    #[test]
    fn replies_that_are_expected_count_as_large_as_the_last_ones() {
        let mut output = Output::new(Rc::new(Room::new(100_000, 100_000)));
        assert!(output.has_room(1_000), "there is no size estimate yet");
        output.push(&reply(10_000), Protocol::Resp2);
        assert!(output.has_room(8));
        assert!(!output.has_room(9));
    }

    #[test]
    fn all_connections_together_are_bounded_and_each_still_gets_on() {
        let room = Rc::new(Room::new(100_000, 100_000));
        let mut outputs: Vec<_> = (0..20).map(|_| Output::new(Rc::clone(&room))).collect();
        for output in &mut outputs {
            while output.has_room(0) {
                output.push(&reply(1_000), Protocol::Resp2);
            }
        }
        let most = FULL_OUTPUTS * 101_100 + 20 * (LEAST_BYTES + 1_100);
        assert!(room.used.get() < most, "{}", room.used.get());
        let last = outputs.last().unwrap();
        assert!(last.unsent() >= LEAST_BYTES && last.waits_for_others(0));
        let mut freed = Box::pin(room.freed());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(freed.as_mut().poll(&mut context).is_pending());
        // Dropping the largest outputs lets the others continue.
        drop(outputs.drain(..FULL_OUTPUTS));
        assert!(freed.as_mut().poll(&mut context).is_ready());
        assert!(outputs.last().unwrap().has_room(0));
        outputs.clear();
        assert_eq!(room.used.get(), 0);
    }
}
