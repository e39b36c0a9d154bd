//! What travels with a message between nodes for flow records: who sent it, and what led to it.

use super::RecordId;
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::{
    encoding::{Encoded, Sink},
    ring::NodeId,
};

/// What travels with a message for flow records and nothing else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The number of its sending among the records of the sender's life. Node and life are known
    /// from the hello.
    pub seq: u64,
    /// What follows from it is to be written down.
    pub keep: bool,
    /// What led to it.
    pub cause: Told,
}

/// A cause as it travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Told {
    /// Nothing known.
    Nothing,
    /// This record of the sender's present life.
    Own(u64),
    /// Any other record.
    Other(RecordId),
}

impl Encoded for Trace {
    fn put(&self, out: &mut impl Sink) {
        self.seq.put(out);
        let keep = u8::from(self.keep);
        match self.cause {
            Told::Nothing => out.append(&[keep, 0]),
            Told::Own(seq) => {
                out.append(&[keep, 1]);
                seq.put(out);
            }
            Told::Other(RecordId { node, incarnation, seq }) => {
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
            0 => Told::Nothing,
            1 => Told::Own(u64::take(input)?),
            2 => Told::Other(RecordId {
                node: NodeId::take(input)?,
                incarnation: u64::take(input)?,
                seq: u64::take(input)?,
            }),
            _ => return None,
        };
        Some(Trace { seq, keep, cause })
    }
}
