//! Output buffer: the encoded replies that a connection has not sent yet.
//!
//! Many clients write a whole pipeline before they read a reply. To avoid a deadlock, replies are
//! buffered up to `Limits::client_output_bytes`. Beyond that, the connection is not read until the
//! client reads.
//!
//! All connections also share an [`OutputBudget`]. While it is used up, each connection may still
//! buffer [`MIN_BYTES`], so every client that reads makes progress. The last reply can be far
//! larger than that, so beyond the budget's hard limit a large reply evicts other clients.

use super::socket::ClientTransport;
use crate::state::output_budget::{HARD_LIMIT, OutputBudget};
use bytes::Bytes;
use simpledynamo_actors::common::metrics::Metrics;
use simpledynamo_data::{
    frame::{Frame, Protocol},
    value::Value,
};
use std::{collections::VecDeque, io, rc::Rc};

/// The unsent bytes that a connection may always buffer.
pub(super) const MIN_BYTES: usize = 16 * 1024;
/// The size at which a chunk is sealed. A backlog is freed chunk by chunk as it is sent, so
/// growing it never copies more than one chunk.
const CHUNK_BYTES: usize = 64 * 1024;

/// The capacity that an empty output keeps.
const IDLE_BYTES: usize = 4 * 1024;

pub(super) struct Output {
    budget: Rc<OutputBudget>,
    chunks: VecDeque<Bytes>,
    /// The chunk that the next reply is appended to.
    open: Vec<u8>,
    /// How many bytes of the oldest chunk have been sent.
    sent: usize,
    unsent: usize,
    /// An estimate of the size of recent replies, in bytes.
    typical: usize,
    /// The bytes of large replies that were appended while the budget was above its hard limit.
    overdraft: usize,
}

impl Output {
    pub(super) fn new(budget: Rc<OutputBudget>) -> Output {
        Output {
            budget,
            chunks: VecDeque::new(),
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

    pub(super) fn chunks(&self) -> usize {
        self.chunks.len() + usize::from(!self.open.is_empty())
    }

    /// Whether another reply fits, in addition to `expected` replies that are still in flight.
    pub(super) fn has_capacity(&self, expected: usize) -> bool {
        let committed = self.committed(expected);
        committed < MIN_BYTES || (committed < self.budget.connection_max && self.budget.is_free())
    }

    /// Whether the shared budget is used up and this output already holds its `MIN_BYTES`.
    pub(super) fn waits_for_budget(&self, expected: usize) -> bool {
        self.committed(expected) >= MIN_BYTES && !self.budget.is_free()
    }

    fn committed(&self, expected: usize) -> usize {
        self.unsent.saturating_add(expected.saturating_mul(self.typical))
    }

    pub(super) fn push(&mut self, frame: &Frame, protocol: Protocol) {
        let bytes = self.encode(frame, protocol);
        let OutputBudget { connection_max, ordinary, used, .. } = &*self.budget;
        if bytes > *ordinary && used.get() >= connection_max.saturating_mul(HARD_LIMIT) {
            self.overdraft += bytes;
        }
        self.unsent += bytes;
        self.budget.charge(bytes);
        // The estimate of the reply size rises immediately and decays slowly.
        self.typical = bytes.max(self.typical - self.typical / 8);
        if self.open.len() >= CHUNK_BYTES {
            self.seal_chunk();
        }
    }

    /// Appends a reply, and returns its size. A large string is shared, not copied.
    fn encode(&mut self, frame: &Frame, protocol: Protocol) -> usize {
        if let Frame::Bulk(value) = frame
            && value.len() > CHUNK_BYTES
        {
            let header = format!("${}\r\n", value.len());
            self.open.extend_from_slice(header.as_bytes());
            self.seal_chunk();
            self.chunks.push_back(Bytes::from_owner(value.clone()));
            self.open.extend_from_slice(b"\r\n");
            return header.len() + value.len() + 2;
        }
        let before = self.open.len();
        frame.encode(protocol, &mut self.open);
        self.open.len() - before
    }

    /// Returns and resets `overdraft`: the bytes to free by disconnecting other clients, because
    /// this connection's large replies went beyond the shared hard limit.
    pub(super) fn take_overdraft(&mut self) -> usize {
        std::mem::take(&mut self.overdraft)
    }

    /// Whether a published message may be appended now. Until then messages stay in the inbox,
    /// where all subscribers share one copy.
    pub(super) fn takes_messages(&self) -> bool {
        self.unsent < CHUNK_BYTES && self.has_capacity(0)
    }

    /// Appends an encoded pub/sub message or `MONITOR` line. A large one is shared, not copied.
    pub(super) fn push_message(&mut self, packed: Value, protocol: Protocol) {
        let Some((kind, rest)) = packed.split_first() else { return };
        self.unsent += packed.len();
        self.budget.charge(packed.len());
        self.open.push(if (*kind, protocol) == (b'>', Protocol::Resp2) { b'*' } else { *kind });
        if rest.len() < MIN_BYTES {
            self.open.extend_from_slice(rest);
            if self.open.len() >= CHUNK_BYTES {
                self.seal_chunk();
            }
        } else {
            self.seal_chunk();
            self.chunks.push_back(Bytes::from_owner(packed).slice(1..));
        }
    }

    fn seal_chunk(&mut self) {
        self.chunks.push_back(std::mem::take(&mut self.open).into_boxed_slice().into());
    }

    pub(super) fn flush(
        &mut self,
        socket: &mut impl ClientTransport,
        metrics: &Metrics,
    ) -> io::Result<()> {
        while self.unsent > 0 {
            let chunk = self.chunks.front().map_or(&self.open[..], |chunk| chunk);
            let rest = chunk.get(self.sent..).unwrap_or_default();
            let remaining = rest.len();
            match socket.write(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    metrics.client_bytes_out.add(count);
                    self.unsent -= count;
                    self.budget.release(count);
                    self.sent += count;
                    if count == remaining {
                        self.sent = 0;
                        if self.chunks.pop_front().is_none() {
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
        self.budget.release(self.unsent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::output_budget::SOFT_LIMIT;

    fn reply(bytes: usize) -> Frame {
        Frame::Bulk(vec![b'v'; bytes].as_slice().into())
    }

    #[test]
    fn one_output_stays_within_its_limit() {
        let budget = Rc::new(OutputBudget::new(100_000, 100_000));
        let mut output = Output::new(Rc::clone(&budget));
        while output.has_capacity(0) {
            output.push(&reply(1_000), Protocol::Resp2);
        }
        assert!((100_000..102_000).contains(&output.unsent()), "{}", output.unsent());
        assert!(!output.waits_for_budget(0), "only the per-connection limit is reached");
    }

    #[test]
    fn only_a_large_reply_beyond_the_hard_limit_is_an_overdraft() {
        let mut output = Output::new(Rc::new(OutputBudget::new(100_000, 5_000)));
        (0..HARD_LIMIT).for_each(|_| output.push(&reply(100_000), Protocol::Resp2));
        output.push(&reply(4_000), Protocol::Resp2);
        assert_eq!(output.take_overdraft(), 0);
        output.push(&reply(90_000), Protocol::Resp2);
        assert!(output.take_overdraft() > 90_000);
    }

    #[test]
    fn expected_replies_are_estimated_from_recent_ones() {
        let mut output = Output::new(Rc::new(OutputBudget::new(100_000, 100_000)));
        assert!(output.has_capacity(1_000), "there is no size estimate yet");
        output.push(&reply(10_000), Protocol::Resp2);
        assert!(output.has_capacity(8));
        assert!(!output.has_capacity(9));
    }

    #[test]
    fn the_shared_budget_is_limited_and_each_output_keeps_its_minimum() {
        let budget = Rc::new(OutputBudget::new(100_000, 100_000));
        let mut outputs: Vec<_> = (0..20).map(|_| Output::new(Rc::clone(&budget))).collect();
        for output in &mut outputs {
            while output.has_capacity(0) {
                output.push(&reply(1_000), Protocol::Resp2);
            }
        }
        let max = SOFT_LIMIT * 101_100 + 20 * (MIN_BYTES + 1_100);
        assert!(budget.used.get() < max, "{}", budget.used.get());
        let last = outputs.last().unwrap();
        assert!(last.unsent() >= MIN_BYTES && last.waits_for_budget(0));
        let mut freed = Box::pin(budget.freed());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(freed.as_mut().poll(&mut context).is_pending());
        // Dropping the largest outputs lets the others continue.
        drop(outputs.drain(..SOFT_LIMIT));
        assert!(freed.as_mut().poll(&mut context).is_ready());
        assert!(outputs.last().unwrap().has_capacity(0));
        outputs.clear();
        assert_eq!(budget.used.get(), 0);
    }
}
