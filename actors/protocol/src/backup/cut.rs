//! Cut initiator: has the nodes hold their commits, and finds those whose holds overlapped.
//!
//! The *moment* of a cut is when the initiator sends `ResumeCommits`. A node is a member if its
//! `CommitsHeld` arrived before that, and its hold lasted until `ResumeCommits` arrived. Its
//! snapshot then equals its store at that moment. Timeouts decide only which nodes are members.

use crate::{
    effect::{Effect, Effects},
    message::{CommitsHeld, CommitsResumed, CutId, HoldCommits, Message, ResumeCommits},
    ring::NodeId,
    time::Time,
};
use std::{collections::BTreeSet, time::Duration};

/// The time after which a node ends its hold by itself. It is below the default `request_timeout`,
/// so that a hold alone makes no node a suspect.
pub const HOLD_MAX: Duration = Duration::from_millis(90);

/// The wait for `CommitsHeld`. The rest of [`HOLD_MAX`] is for the delay of `ResumeCommits`.
const HELD_TIMEOUT: Duration = Duration::from_millis(70);

/// The wait for `CommitsResumed`, which delays no commit.
const RESUMED_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CutStage {
    Holding,
    Resuming,
    Ended,
}

#[derive(Debug)]
pub struct CutInitiator {
    cut: CutId,
    stage: CutStage,
    deadline: Time,
    invited: BTreeSet<NodeId>,
    /// The nodes whose answer in this stage is missing.
    awaited: BTreeSet<NodeId>,
    /// The nodes that have answered yes in this stage.
    agreed: BTreeSet<NodeId>,
}

impl CutInitiator {
    #[must_use]
    pub fn start(now: Time, cut: CutId, invited: BTreeSet<NodeId>, out: &mut Effects) -> Self {
        let hold = |to: &NodeId| Effect::Send { to: *to, message: HoldCommits { cut }.into() };
        out.extend(invited.iter().map(hold));
        let (stage, deadline) = (CutStage::Holding, now + HELD_TIMEOUT);
        let (awaited, agreed) = (invited.clone(), BTreeSet::new());
        CutInitiator { cut, stage, deadline, invited, awaited, agreed }
    }

    pub fn message(&mut self, now: Time, from: NodeId, message: &Message, out: &mut Effects) {
        let (stage, cut, agrees) = match *message {
            Message::CommitsHeld(CommitsHeld { cut, has_begun }) => {
                (CutStage::Holding, cut, has_begun)
            }
            Message::CommitsResumed(CommitsResumed { cut, is_kept }) => {
                (CutStage::Resuming, cut, is_kept)
            }
            _ => return,
        };
        if (stage, cut) == (self.stage, self.cut) && self.awaited.remove(&from) {
            self.agreed.extend(agrees.then_some(from));
            self.wake(now, out);
        }
    }

    /// Ends the stages that are complete or have timed out.
    pub fn wake(&mut self, now: Time, out: &mut Effects) {
        while self.awaited.is_empty() || self.deadline <= now {
            match self.stage {
                CutStage::Holding => self.resume(now, out),
                CutStage::Resuming => self.stage = CutStage::Ended,
                CutStage::Ended => return,
            }
        }
    }

    fn resume(&mut self, now: Time, out: &mut Effects) {
        for to in &self.invited {
            let resume = ResumeCommits { cut: self.cut, keep: self.agreed.contains(to) };
            out.push(Effect::Send { to: *to, message: resume.into() });
        }
        self.awaited = std::mem::take(&mut self.agreed);
        (self.stage, self.deadline) = (CutStage::Resuming, now + RESUMED_TIMEOUT);
    }

    #[must_use]
    pub fn next_wake(&self) -> Time {
        self.deadline
    }

    /// The nodes whose snapshots show one moment. `None` until the cut has ended.
    #[must_use]
    pub fn members(&self) -> Option<Vec<NodeId>> {
        (self.stage == CutStage::Ended).then(|| self.agreed.iter().copied().collect())
    }
}
