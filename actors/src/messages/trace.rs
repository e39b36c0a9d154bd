//! Message tracing: the fields that a node's internal messages put into their flow records.

use super::{
    Completed, EnterPhase, Forget, FromNode, Heard, Install, Liveness, LivenessChanged, Phase,
    Progress, Reconnected, Resend, Restarted, Retire, RingChanged, RoleChange, StartPass, TimedOut,
    Wake, WasDisconnected,
};
use crate::flow::{
    Actor, Draft, Recorder,
    delivery::{InternalMessage, on_release},
};

impl FromNode {
    /// The delivery point of a protocol message, for use while the thread is observed. If the
    /// result is true, the caller must drop the message. `deliver` gets it when the test releases
    /// it.
    #[cold]
    pub(crate) fn intercept<T: Clone + 'static>(
        &self,
        recorder: &Recorder,
        to: Actor,
        target: &T,
        deliver: fn(&T, FromNode),
    ) -> bool {
        let release = recorder.show(self.from, to, &self.message, self.cause);
        let Some(release) = release else { return false };
        let held = FromNode { message: self.message.clone(), ..*self };
        let target = target.clone();
        on_release(release, move || deliver(&target, held));
        true
    }
}

impl InternalMessage for Wake {}
impl InternalMessage for Retire {}
impl InternalMessage for RingChanged {}
impl InternalMessage for WasDisconnected {}

macro_rules! described {
    ($($name:ty: |$message:pat_param, $record:ident| $fill:expr;)+) => {
        $(impl InternalMessage for $name {
            fn describe(&self, $record: &mut Draft<'_>) {
                let $message = self;
                $fill;
            }
        })+
    };
}

described! {
    Completed: |completed, record| record.request(completed.op, 0);
    Restarted: |Restarted(node), record| record.peer(*node);
    Reconnected: |Reconnected(node), record| record.peer(*node);
    Resend: |Resend(node), record| record.peer(*node);
    Forget: |Forget(node), record| record.peer(*node);
    Heard: |heard, record| record.peer(heard.node);
    Install: |install, record| record.stamp(install.record.stamp);
    StartPass: |start, record| record.reason(if start.learner { "learner" } else { "voter" });
    Progress: |progress, record| {
        record.reason(if progress.in_sync { "in sync" } else { "not in sync" });
    };
    TimedOut: |report, record| {
        record.peer(report.node);
        record.request(report.op, 0);
        record.cause(report.cause);
    };
    LivenessChanged: |changed, record| {
        record.peer(changed.node);
        record.reason(match changed.liveness {
            Liveness::Suspected => "suspected",
            Liveness::Trusted | Liveness::Me => "trusted",
        });
    };
    EnterPhase: |EnterPhase(phase), record| record.reason(match phase {
        Phase::Starting => "starting",
        Phase::Learning => "learning",
        Phase::Serving => "serving",
    });
    RoleChange: |change, record| record.reason(match change {
        RoleChange::Learn { .. } => "learner",
        RoleChange::Vote => "voter",
    });
}
