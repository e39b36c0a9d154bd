//! Trace context: the flow record ids that travel with a message between nodes.

use super::RecordId;
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::{
    codec::{Encoded, Sink},
    ring::NodeId,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The sequence number of the send record. The handshake identifies the sender's node and
    /// incarnation.
    pub seq: u64,
    /// Whether the receiver must write the trace records that follow from this message to disk.
    pub keep: bool,
    pub cause: WireCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WireCause {
    Nothing,
    /// The sequence number of a trace event that the sender has recorded since its last start.
    Own(u64),
    Other(RecordId),
}

impl Encoded for Trace {
    fn put(&self, out: &mut impl Sink) {
        self.seq.put(out);
        let keep = u8::from(self.keep);
        match self.cause {
            WireCause::Nothing => out.append(&[keep, 0]),
            WireCause::Own(seq) => {
                out.append(&[keep, 1]);
                seq.put(out);
            }
            WireCause::Other(RecordId { node, incarnation, seq }) => {
                out.append(&[keep, 2]);
                node.put(out);
                incarnation.put(out);
                seq.put(out);
            }
        }
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Trace> {
        let (seq, keep) = (u64::take(input)?, bool::take(input)?);
        let cause = match u32::take(input)? {
            0 => WireCause::Nothing,
            1 => WireCause::Own(u64::take(input)?),
            2 => WireCause::Other(RecordId {
                node: NodeId::take(input)?,
                incarnation: u64::take(input)?,
                seq: u64::take(input)?,
            }),
            _ => return None,
        };
        Some(Trace { seq, keep, cause })
    }
}
