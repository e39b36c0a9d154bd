//! Connection states: how far a connection is from its end, and why a command is parked.

use super::parser::Request;
use crate::state::waiters::Blocked;

/// A connection only moves down this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// Nothing more is read, but the buffered commands still start.
    InputEnded(Close),
    /// No further command starts. The connection ends with the last reply.
    Closing(Close),
}

/// How the socket is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Close {
    Immediate,
    /// The server closes first. Unread input would cause a reset, which discards the last replies.
    Lingering,
}

impl State {
    pub(super) fn is_closing(self) -> bool {
        matches!(self, State::Closing(_))
    }

    pub(super) fn lingers(self) -> bool {
        matches!(self, State::InputEnded(Close::Lingering) | State::Closing(Close::Lingering))
    }

    pub(super) fn end_input(&mut self) {
        if *self == State::Open {
            *self = State::InputEnded(Close::Immediate);
        }
    }

    pub(super) fn close(&mut self) {
        *self = State::Closing(if self.lingers() { Close::Lingering } else { Close::Immediate });
    }

    /// Closes a connection whose input has ended.
    pub(super) fn input_drained(&mut self) {
        if let State::InputEnded(close) = *self {
            *self = State::Closing(close);
        }
    }

    /// Ends the input although the client still sends.
    pub(super) fn refuse_input(&mut self) {
        self.end_input();
        self.set_close(Close::Lingering);
    }

    pub(super) fn skip_lingering(&mut self) {
        self.set_close(Close::Immediate);
    }

    fn set_close(&mut self, new: Close) {
        if let State::InputEnded(close) | State::Closing(close) = self {
            *close = new;
        }
    }
}

/// A parsed command that cannot start yet. The commands behind it stay in the input.
pub(super) struct Parked {
    pub(super) request: Request,
    pub(super) awaits: Awaited,
}

pub(super) enum Awaited {
    /// The end of the commands before a server command.
    Pipeline,
    /// The catalog lease, or the scripts that the command names.
    Catalog,
    /// The end of `CLIENT PAUSE`. The client counts as blocked meanwhile.
    Unpause { _blocked: Blocked },
}
