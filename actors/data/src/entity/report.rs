//! Delivery reports: the outcome of one try of a stored message, for the log and for spans.

use super::DeadLetter;
use crate::frame::Frame;
use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOutcome {
    Handled,
    /// The handler refused an ask, and the sender gets that answer.
    Refused,
    /// The message stays stored for another try.
    Failed,
    Dead,
    /// The receiver is full. The message stays stored, and the try does not count. Release 0.7.0
    /// skips such a report.
    Postponed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryReport {
    pub outcome: DeliveryOutcome,
    /// The message, as a dead letter would describe it. The body is left out.
    pub letter: DeadLetter,
}

impl DeliveryReport {
    pub(crate) fn into_frame(self) -> Frame {
        let letter = self.letter.without_payload().pack();
        Frame::Array(vec![Frame::Int(self.outcome as i64), Frame::Bulk(letter)])
    }

    /// Decodes one element of the reply to [`wake`](super::wake) or [`deliver`](super::deliver).
    #[must_use]
    pub fn read(frame: Frame) -> Option<DeliveryReport> {
        use DeliveryOutcome::{Dead, Failed, Handled, Postponed, Refused};
        let [Frame::Int(index), Frame::Bulk(letter)] = &frame.into_parts()?[..] else {
            return None;
        };
        let outcome =
            *[Handled, Refused, Failed, Dead, Postponed].get(usize::try_from(*index).ok()?)?;
        Some(DeliveryReport { outcome, letter: DeadLetter::read(Bytes::copy_from_slice(letter))? })
    }
}
