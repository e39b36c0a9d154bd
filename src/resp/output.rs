//! Replies on their way out of a connection, and the memory that all connections share for them.
//!
//! Many clients write a whole pipeline before they read the first reply. Such a client must be read
//! from until the pipeline has ended, so its replies wait here, up to `Limits::client_output_bytes`.
//! Beyond that the client is not read from until it reads.
//!
//! All connections together may keep [`FULL_OUTPUTS`] times that much. While the shared memory is used
//! up, a connection still keeps [`LEAST_BYTES`], so that every client gets on that reads its replies.
//! Its last reply may be much larger than that, so beyond [`HARD_OUTPUTS`] a large reply evicts other clients.

use super::{
    frame::{Frame, Protocol},
    socket::Socket,
};
use bytes::Bytes;
use simpledynamo_actors::common::metrics::Metrics;
use simpledynamo_data::value::Value;
use std::{cell::Cell, collections::VecDeque, io, rc::Rc};
use tokio::sync::Notify;

/// Bytes of unsent replies that a connection may always keep.
pub(super) const LEAST_BYTES: usize = 16 * 1024;
/// Connections that may reach `Limits::client_output_bytes` at the same time.
pub(super) const FULL_OUTPUTS: usize = 8;
/// Multiples of `Limits::client_output_bytes` in all outputs from which a large reply evicts other clients.
const HARD_OUTPUTS: usize = FULL_OUTPUTS + 2;
/// Bytes from which a piece of the output is closed and the next one begun: a backlog is freed piece by
/// piece as it is sent, and never copied as a whole.
const PIECE_BYTES: usize = 64 * 1024;
/// Capacity that an empty output keeps, bytes.
const IDLE_BYTES: usize = 4 * 1024;

/// The memory that all connections share for unsent replies.
pub(super) struct Room {
    /// Most bytes of one connection.
    each: usize,
    /// Bytes of a reply that never evicts a client.
    ordinary: usize,
    /// Unsent bytes of all connections.
    used: Cell<usize>,
    /// Wakes connections that wait until others have sent something.
    freed: Notify,
}

impl Room {
    /// Room for connections of which each may keep `each` bytes. A reply of up to `ordinary` bytes is
    /// never an overdraft.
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

    /// Ends when there is room again. To be awaited right after [`Output::waits_for_others`] was true.
    pub(super) async fn freed(&self) {
        self.freed.notified().await;
    }
}

/// The unsent replies of one connection.
pub(super) struct Output {
    room: Rc<Room>,
    /// Closed pieces, the eldest first.
    pieces: VecDeque<Bytes>,
    /// The piece that the next reply is appended to.
    open: Vec<u8>,
    /// Bytes of the eldest piece that have been sent.
    sent: usize,
    /// Bytes of all pieces that have not been sent.
    unsent: usize,
    /// About the size of recent replies, bytes.
    typical: usize,
    /// Bytes of large replies that came while the shared memory was beyond its hard limit.
    overdraft: usize,
}

impl Output {
    /// Nothing to send.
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

    /// Whether everything has been sent.
    pub(super) fn is_empty(&self) -> bool {
        self.unsent == 0
    }

    /// Bytes that wait to be sent.
    pub(super) fn unsent(&self) -> usize {
        self.unsent
    }

    /// Pieces that wait to be sent.
    pub(super) fn pieces(&self) -> usize {
        self.pieces.len() + usize::from(!self.open.is_empty())
    }

    /// Whether another reply may come, beside so many that are expected.
    pub(super) fn has_room(&self, expected: usize) -> bool {
        let held = self.held(expected);
        held < LEAST_BYTES || (held < self.room.each && self.room.is_free())
    }

    /// Whether there may be room as soon as other connections keep less.
    pub(super) fn waits_for_others(&self, expected: usize) -> bool {
        self.held(expected) >= LEAST_BYTES && !self.room.is_free()
    }

    fn held(&self, expected: usize) -> usize {
        self.unsent.saturating_add(expected.saturating_mul(self.typical))
    }

    /// Appends a reply.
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
        // A large reply counts at once, its end only slowly.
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

    /// Writes as much as the socket takes.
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
        assert!(!output.waits_for_others(0), "it waits for its own client");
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
        assert!(output.has_room(1_000), "nothing is known of their size");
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
        // With the largest of them gone the others go on.
        drop(outputs.drain(..FULL_OUTPUTS));
        assert!(freed.as_mut().poll(&mut context).is_ready());
        assert!(outputs.last().unwrap().has_room(0));
        outputs.clear();
        assert_eq!(room.used.get(), 0);
    }
}
