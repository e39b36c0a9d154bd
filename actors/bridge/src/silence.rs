//! Dead-connection detection: a link dials again when its peer has stopped answering status polls.
//!
//! A proxy acknowledges every byte, so the kernel cannot report that the other end has vanished.
//! Only an answer proves that the connection works, because the peer's own messages use another
//! one. Counting polls instead of time excludes the pauses of this node.

/// The unanswered polls that end a connection, at one poll a second.
const POLLS_MIN: u32 = 5;
/// The limit doubles up to this number, because a silence may also be a large frame on a slow link,
/// which a new connection would have to send again.
const POLLS_MAX: u32 = 40;
/// The answers on one connection after which the limit returns to its minimum.
const ANSWERS_TO_RESET: u32 = 60;

pub(super) struct Silence {
    unanswered: u32,
    answers: u32,
    limit: u32,
}

impl Default for Silence {
    fn default() -> Silence {
        Silence { unanswered: 0, answers: 0, limit: POLLS_MIN }
    }
}

impl Silence {
    /// Counts a poll. Returns whether the connection must end.
    pub(super) fn poll(&mut self) -> bool {
        debug_assert!((POLLS_MIN..=POLLS_MAX).contains(&self.limit));
        if self.unanswered < self.limit {
            self.unanswered += 1;
            return false;
        }
        *self = Silence { limit: POLLS_MAX.min(2 * self.limit), ..Silence::default() };
        true
    }

    pub(super) fn answered(&mut self) {
        self.unanswered = 0;
        self.answers += 1;
        if self.answers == ANSWERS_TO_RESET {
            *self = Silence::default();
        }
    }

    /// Counts from zero again, because the earlier polls may not have had a chance.
    pub(super) fn restart(&mut self) {
        self.unanswered = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polls_until_the_end(silence: &mut Silence) -> usize {
        std::iter::repeat_with(|| silence.poll()).take_while(|has_ended| !has_ended).count()
    }

    #[test]
    fn the_limit_doubles_until_a_connection_has_worked_for_a_minute() {
        let mut silence = Silence::default();
        assert_eq!([(); 5].map(|()| polls_until_the_end(&mut silence)), [5, 10, 20, 40, 40]);
        for _ in 0..ANSWERS_TO_RESET {
            assert!(!silence.poll());
            silence.answered();
        }
        assert_eq!(polls_until_the_end(&mut silence), 5);
    }
}
