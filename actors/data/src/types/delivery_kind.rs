//! Delivery kinds: the ways in which a message reaches an entity or a job function.

use super::packed::Unpacker;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DeliveryKind {
    /// The sender, a program or an entity, gets the reply.
    Ask,
    Look,
    #[default]
    Send,
    /// The reply to an entity's ask.
    Answer,
    Timer,
    Job,
}

impl DeliveryKind {
    /// The index is stored, so add new kinds at the end.
    pub const ALL: [DeliveryKind; 6] = {
        use DeliveryKind::{Answer, Ask, Job, Look, Send, Timer};
        [Ask, Look, Send, Answer, Timer, Job]
    };

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            DeliveryKind::Ask => "ask",
            DeliveryKind::Look => "look",
            DeliveryKind::Send => "send",
            DeliveryKind::Answer => "answer",
            DeliveryKind::Timer => "timer",
            DeliveryKind::Job => "job",
        }
    }

    pub(crate) fn read_from(from: &mut Unpacker) -> Option<DeliveryKind> {
        DeliveryKind::ALL.get(usize::try_from(from.number()?).ok()?).copied()
    }
}
