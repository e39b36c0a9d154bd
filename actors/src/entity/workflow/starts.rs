//! Starts: a key has one run with one input, until that run's retention has passed.

use super::{
    Run, RunState, Workflow,
    header::{HEADER, Header, Ownership},
    input::{Encodable, Input},
    journal::{Journal, Reading, SIGNALS, STEPS, from_json, to_json},
    messages::{Await, Join, Start},
    progress::Trigger,
    replay::Mismatch,
};
use crate::{
    broken::{Rule, is_broken},
    entity::{Cx, Handle, Loaded, Unwritable, context::millis},
};

const OTHER_INPUT: &str = "its run has another input";

enum StartError {
    OtherInput,
    Invalid(String),
}

impl<W: Workflow> Handle<Start<W::Input>> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, Start(input): Start<W::Input>, cx: &mut Cx<Self>) -> Loaded<bool> {
        self.forget_if_expired(cx);
        let is_new = self.state.input.is_none();
        if let Err(error) = self.start(&input, None, false, cx)? {
            Self::refuse_start(error, cx);
        }
        Ok(is_new)
    }
}

impl<W: Workflow> Handle<Join> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, join: Join, cx: &mut Cx<Self>) -> Loaded<()> {
        let Join { input, waiter, is_retry } = join;
        if !is_retry {
            self.forget_if_expired(cx);
        }
        let error = match from_json::<W::Input>(input.as_bytes(), Reading::Exact) {
            Ok(input) => match self.start(&input, waiter.clone(), is_retry, cx)? {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            Err(error) => match Mismatch::unreadable("the input", &error) {
                Mismatch { cause, lacked: Some(lacked), .. } => {
                    cx.decline(&lacked, cause);
                    return Ok(());
                }
                Mismatch { cause, .. } => StartError::Invalid(cause),
            },
        };
        match (waiter, error) {
            (Some(waiter), StartError::OtherInput) => Self::turn_away(waiter, OTHER_INPUT, cx),
            (Some(waiter), StartError::Invalid(why)) => Self::turn_away(waiter, &why, cx),
            (None, error) => Self::refuse_start(error, cx),
        }
        self.vanish_if_empty(cx)
    }
}

impl<W: Workflow> Run<W> {
    fn refuse_start(error: StartError, cx: &mut Cx<Self>) {
        match error {
            StartError::OtherInput => cx.refuse_reused_key(format!("{:?}: {OTHER_INPUT}", cx.key)),
            StartError::Invalid(why) => cx.refuse(why),
        }
    }

    /// The key of an ended run is free after its retention, even while the output is still stored.
    pub(super) fn has_expired(&self, cx: &Cx<Self>) -> bool {
        let expiry = self.state.end.as_ref().map(|end| end.at.saturating_add(millis(W::RETENTION)));
        expiry.is_some_and(|at| at <= cx.now)
    }

    fn forget_if_expired(&mut self, cx: &mut Cx<Self>) {
        if self.has_expired(cx) {
            self.state = RunState::default();
            cx.table(HEADER).clear();
            cx.table(STEPS).clear();
            cx.table(SIGNALS).clear();
        }
    }

    /// Starts the run unless it has this input already, and adds the waiter. A retried step never
    /// starts a run, whose steps it would repeat.
    fn start(
        &mut self,
        input: &W::Input,
        waiter: Option<Await>,
        is_retry: bool,
        cx: &mut Cx<Self>,
    ) -> Loaded<Result<(), StartError>> {
        let invalid =
            |why: String| StartError::Invalid(format!("the input cannot be stored: {why}"));
        let value = Encodable::new(input);
        let compared = match Input::of_value(["", "", ""], &value) {
            Ok(compared) => compared,
            Err(Unwritable(why)) => return Ok(Err(invalid(why))),
        };
        let is_by_step = waiter.as_ref().is_some_and(|waiter| waiter.step.is_some());
        let header = Header::load(&self.state, cx);
        if self.state.input.is_some() {
            let mut header = header?;
            if header.first_input.as_ref().is_some_and(|first| !compared.matches(first))
                && !is_broken(Rule::KeyHasOneInput)
            {
                return Ok(Err(StartError::OtherInput));
            }
            if !is_by_step && header.ownership == Ownership::Child {
                header.ownership = Ownership::Independent;
                header.store(cx);
            }
            match waiter {
                Some(waiter) if is_retry => self.retry_for(waiter, cx)?,
                Some(waiter) => self.add_waiter(waiter, cx)?,
                None => {}
            }
            return Ok(Ok(()));
        }
        if is_retry {
            return Ok(Err(StartError::Invalid("the run to retry has expired".to_owned())));
        }
        let mut journal = Journal::load(header, cx)?;
        let digest = compared.digest(false).map_err(|Unwritable(why)| why);
        let (json, digest) = match to_json(input).and_then(|json| Ok((json, digest?))) {
            Ok(encoded) => encoded,
            Err(why) => return Ok(Err(invalid(why))),
        };
        journal.header.first_input = Some(digest);
        journal.header.ownership =
            if is_by_step { Ownership::Child } else { Ownership::Independent };
        self.state.waiters.extend(waiter);
        cx.cancel_end();
        self.begin(json, cx.random() ^ cx.now.rotate_left(32), &mut journal.header);
        self.continue_run(self.execution(journal, cx), Trigger::Other, cx);
        Ok(Ok(()))
    }
}
