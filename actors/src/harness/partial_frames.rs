//! Partial frames: a link with a limited bandwidth delivers a frame's bytes as they pass.
//!
//! The reader learns from them that its link is saturated. Link rules still apply to the whole frame,
//! which follows its parts and has all bytes. A part is therefore dropped if it is out of order.

use bytes::Bytes;

/// The bytes of a frame from `offset` on. The frames of a direction have ascending numbers.
#[derive(Clone, Debug)]
pub(super) struct FramePart {
    frame: u64,
    offset: usize,
    bytes: Bytes,
}

/// The sender's position in its stream of frames.
#[derive(Default)]
pub(super) struct Segmentation {
    frame: u64,
    sent: usize,
}

impl Segmentation {
    /// Returns the part of an incomplete frame that has not been sent yet.
    pub(super) fn part(&mut self, incomplete: &[u8]) -> Option<FramePart> {
        let bytes = incomplete.get(self.sent..).filter(|rest| !rest.is_empty())?;
        let offset = std::mem::replace(&mut self.sent, incomplete.len());
        Some(FramePart { frame: self.frame, offset, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Ends the frame. Returns its number, and whether any part of it was sent.
    pub(super) fn complete(&mut self) -> (u64, bool) {
        let next = Segmentation { frame: self.frame + 1, sent: 0 };
        let Segmentation { frame, sent } = std::mem::replace(self, next);
        (frame, sent > 0)
    }
}

/// The receiver's position in its stream of frames.
#[derive(Default)]
pub(super) struct Reassembly {
    /// The frame of which the reader has a part, and the length of that part.
    begun: Option<(u64, usize)>,
    /// The number after that of the newest complete frame.
    next: u64,
}

impl Reassembly {
    /// Returns the bytes for the reader.
    pub(super) fn part(&mut self, part: FramePart) -> Bytes {
        let expected = self.begun.unwrap_or((part.frame.max(self.next), 0));
        if (part.frame, part.offset) != expected {
            return Bytes::new();
        }
        self.begun = Some((part.frame, part.offset + part.bytes.len()));
        part.bytes
    }

    /// Whether `frame` must wait, because the reader is inside another one.
    pub(super) fn blocks(&self, frame: u64) -> bool {
        self.begun.is_some_and(|(begun, _)| begun != frame)
    }

    /// Returns the bytes that the reader lacks of a frame that is not blocked.
    pub(super) fn complete(&mut self, frame: u64, bytes: &Bytes) -> Bytes {
        self.next = self.next.max(frame + 1);
        bytes.slice(self.begun.take().map_or(0, |(_, length)| length)..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reader_gets_each_byte_once_in_any_order_of_arrival() {
        let frame = Bytes::from_static(b"abcdef");
        let mut sender = Segmentation::default();
        let parts = [2, 4].map(|length| sender.part(&frame[..length]).unwrap());
        assert!(sender.part(&frame[..4]).is_none());
        assert_eq!([sender.complete(), sender.complete()], [(0, true), (1, false)]);
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let (mut receiver, mut read) = (Reassembly::default(), Vec::new());
            for index in order {
                read.extend(match parts.get(index) {
                    Some(part) => receiver.part(part.clone()),
                    None => receiver.complete(0, &frame),
                });
                assert_eq!(receiver.blocks(1), (1..frame.len()).contains(&read.len()), "{order:?}");
            }
            assert_eq!(read, frame, "{order:?}");
        }
    }
}
