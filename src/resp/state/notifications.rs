//! Keyspace notification settings: the event mask of `notify-keyspace-events`.

use std::cell::Cell;

/// The flags of `notify-keyspace-events`: the two channel types, then the event classes.
const FLAGS: &[u8] = b"KEg$lshzxetdn";
/// The bits of `K` (keyspace channels) and `E` (keyevent channels).
const CHANNELS: u16 = 0b11;
/// The classes that `A` stands for: all but `n`, the last flag.
const ALL: u16 = (1 << (FLAGS.len() - 1)) - 1 - CHANNELS;

/// A value of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventMask(u16);

impl EventMask {
    /// Returns `None` if a flag is not supported.
    pub(crate) fn parse(raw: &[u8]) -> Option<EventMask> {
        let bits = |flag: &u8| if *flag == b'A' { Some(ALL) } else { EventMask::bit(*flag) };
        raw.iter().try_fold(0, |all, flag| Some(all | bits(flag)?)).map(EventMask)
    }

    fn bit(flag: u8) -> Option<u16> {
        FLAGS.iter().position(|known| *known == flag).map(|at| 1 << at)
    }

    pub(crate) fn has(self, flag: u8) -> bool {
        EventMask::bit(flag).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Whether one of these event classes is enabled, together with `K` or `E`.
    pub(crate) fn has_any(self, classes: &[u8]) -> bool {
        self.0 & CHANNELS != 0 && classes.iter().any(|class| self.has(*class))
    }

    /// Formats the mask for `CONFIG GET`. Redis omits `n` after `A`, so that a client which writes
    /// the value back loses it.
    pub(crate) fn flags(self) -> String {
        let all = self.0 & ALL == ALL;
        let classes =
            FLAGS.iter().skip(2).filter(|flag| (!all || **flag == b'n') && self.has(**flag));
        let channels = FLAGS.iter().take(2).filter(|flag| self.has(**flag));
        let flags = classes.chain(channels).map(|flag| char::from(*flag));
        all.then_some('A').into_iter().chain(flags).collect()
    }
}

#[derive(Default)]
pub(crate) struct Notifications {
    pub(crate) mask: Cell<EventMask>,
    /// Whether `mask` includes events of commands. Cached, because every command checks it.
    pub(crate) tracks_commands: Cell<bool>,
}

impl Notifications {
    pub(crate) fn mask(&self) -> EventMask {
        self.mask.get()
    }
}
