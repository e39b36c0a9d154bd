//! Message kinds: the ways in which a message reaches an entity or a job function.

use super::packed::Unpacker;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MessageKind {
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

impl MessageKind {
    /// The index is stored, so add new kinds at the end.
    pub const ALL: [MessageKind; 6] = {
        use MessageKind::{Answer, Ask, Job, Look, Send, Timer};
        [Ask, Look, Send, Answer, Timer, Job]
    };

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MessageKind::Ask => "ask",
            MessageKind::Look => "look",
            MessageKind::Send => "send",
            MessageKind::Answer => "answer",
            MessageKind::Timer => "timer",
            MessageKind::Job => "job",
        }
    }

    pub(crate) fn read_from(from: &mut Unpacker) -> Option<MessageKind> {
        MessageKind::ALL.get(usize::try_from(from.number()?).ok()?).copied()
    }
}
