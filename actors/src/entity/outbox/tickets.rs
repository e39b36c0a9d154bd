//! Tickets: a delegated command runs at most once, however often its request arrives.
//!
//! A command runs only with a ticket that this incarnation has issued and still remembers. The table
//! may thus forget any ticket, at the cost of an unknown outcome.

use simpledynamo_protocol::message::delegations::{DelegationResult, Ticket};
use std::collections::BTreeMap;

const TICKETS_MAX: usize = 16 * RUNNING_MAX;
/// The most commands that run at a time, and that a node delegates at a time.
pub(super) const RUNNING_MAX: usize = 1_024;
/// A larger result is sent once, and not kept for a repeated request.
const KEPT_BYTES_MAX: usize = 1_024;

const BUSY: &str = "BUSY - not applied: too many messages wait for a node with another program";

enum TicketState {
    Issued,
    Running,
    Done(DelegationResult),
}

pub(super) struct Tickets {
    last: Ticket,
    states: BTreeMap<Ticket, TicketState>,
    running: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Redemption {
    /// The caller must run the command, and then call [`Tickets::finish`].
    Run,
    /// The command runs, and will have its response.
    Wait,
    Respond(DelegationResult),
}

impl Tickets {
    pub(super) fn new(incarnation: u64) -> Tickets {
        Tickets { last: Ticket { incarnation, number: 0 }, states: BTreeMap::new(), running: 0 }
    }

    pub(super) fn incarnation(&self) -> u64 {
        self.last.incarnation
    }

    pub(super) fn issue(&mut self) -> Ticket {
        if self.states.len() >= TICKETS_MAX {
            let oldest = self.states.iter().find(|(_, it)| !matches!(it, TicketState::Running));
            oldest.map(|(ticket, _)| *ticket).and_then(|ticket| self.states.remove(&ticket));
        }
        self.last.number += 1;
        self.states.insert(self.last, TicketState::Issued);
        debug_assert!(self.states.len() <= TICKETS_MAX);
        self.last
    }

    pub(super) fn redeem(&mut self, ticket: Ticket) -> Redemption {
        match self.states.get_mut(&ticket) {
            None => Redemption::Respond(DelegationResult::Unknown),
            Some(TicketState::Running) => Redemption::Wait,
            Some(TicketState::Done(result)) => Redemption::Respond(result.clone()),
            Some(state) if self.running >= RUNNING_MAX => {
                let result = DelegationResult::NotApplied(BUSY.to_owned());
                *state = TicketState::Done(result.clone());
                Redemption::Respond(result)
            }
            Some(state) => {
                *state = TicketState::Running;
                self.running += 1;
                Redemption::Run
            }
        }
    }

    /// `bytes` is the size of the result.
    pub(super) fn finish(&mut self, ticket: Ticket, result: &DelegationResult, bytes: usize) {
        let kept = if bytes <= KEPT_BYTES_MAX { result.clone() } else { DelegationResult::Unknown };
        let before = self.states.insert(ticket, TicketState::Done(kept));
        debug_assert!(matches!(before, Some(TicketState::Running)));
        self.running -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::command::Reply;

    const UNKNOWN: Redemption = Redemption::Respond(DelegationResult::Unknown);

    #[test]
    fn a_ticket_runs_one_command_in_its_own_incarnation() {
        let (mut tickets, mut restarted) = (Tickets::new(1), Tickets::new(2));
        let (ticket, large) = (tickets.issue(), tickets.issue());
        restarted.issue();
        assert_eq!(restarted.redeem(ticket), UNKNOWN);
        assert_eq!([(); 2].map(|()| tickets.redeem(ticket)), [Redemption::Run, Redemption::Wait]);
        let result = DelegationResult::Reply(Reply::Int(1));
        tickets.finish(ticket, &result, 1);
        assert_eq!(tickets.redeem(ticket), Redemption::Respond(result.clone()));
        assert_eq!(tickets.redeem(large), Redemption::Run);
        tickets.finish(large, &result, KEPT_BYTES_MAX + 1);
        assert_eq!(tickets.redeem(large), UNKNOWN);
    }

    #[test]
    fn a_full_table_forgets_no_running_command_and_a_refusal_is_final() {
        let mut tickets = Tickets::new(1);
        let all = Vec::from_iter((0..=RUNNING_MAX).map(|_| tickets.issue()));
        let (refused, running) = all.split_last().unwrap();
        assert!(running.iter().all(|it| tickets.redeem(*it) == Redemption::Run));
        let busy = || Redemption::Respond(DelegationResult::NotApplied(BUSY.to_owned()));
        assert_eq!(tickets.redeem(*refused), busy());
        tickets.finish(running[0], &DelegationResult::Unknown, 0);
        assert_eq!(tickets.redeem(*refused), busy());
        while tickets.issue().number < 2 + TICKETS_MAX as u64 {}
        assert_eq!(tickets.redeem(*refused), UNKNOWN);
        assert_eq!(tickets.redeem(running[1]), Redemption::Wait);
    }
}
