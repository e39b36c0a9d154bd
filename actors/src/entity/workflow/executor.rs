//! The executor: polls the function's future until it ends, or waits for a message.

use super::{
    Workflow, WorkflowCx, WorkflowError,
    events::FOREIGN_FUTURE,
    journal::{Reading, from_json, to_json},
    replay::{Mismatch, Replay},
};
use crate::entity::catch_panic;
use std::{
    cell::{RefCell, RefMut},
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker},
};
use tokio::task::coop::unconstrained;

/// A combinator may wake itself to yield. A future that does so this often waits for something else.
const SELF_WAKES_MAX: usize = 100_000;

/// The output as JSON, or the error.
pub(super) type RunResult = Result<String, WorkflowError>;

/// The future of a workflow's function. It fails if the output cannot be stored.
type Function = Pin<Box<dyn Future<Output = Result<RunResult, String>>>>;

/// Decodes the input, and calls the function.
pub(super) type Call = fn(WorkflowCx, &str, Reading) -> Result<Function, Mismatch>;

pub(super) fn call<W: Workflow>(
    cx: WorkflowCx,
    input: &str,
    reading: Reading,
) -> Result<Function, Mismatch> {
    let input = from_json::<W::Input>(input.as_bytes(), reading).map_err(|error| {
        let mismatch = Mismatch::unreadable("the input", &error);
        let cure =
            if mismatch.lacked.is_some() { "; to remove a field, raise `VERSION`" } else { "" };
        Mismatch { cause: mismatch.cause + cure, ..mismatch }
    })?;
    // `tokio::select!` would poll no branch once the task that runs the handler has used its budget.
    Ok(Box::pin(unconstrained(async move {
        match W::run(cx, input).await {
            Ok(output) => to_json(&output).map(Ok),
            Err(error) => Ok(Err(error)),
        }
    })))
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

enum Stage {
    NotCalled,
    Waiting(Function),
    Returned(RunResult),
    Restarting,
}

/// How the function has ended.
pub(super) enum Ending<'a> {
    Return(&'a RunResult),
    Restart,
}

/// A replay with its future. It can outlast a message, and go on with the next one.
pub(super) struct Execution {
    cx: WorkflowCx,
    stage: Stage,
    woken: Arc<Woken>,
}

impl Execution {
    pub(super) fn new(replay: Replay, key: String, first_version: u64) -> Execution {
        let replay = Rc::new(RefCell::new(replay));
        let cx = WorkflowCx { key, first_version, is_shielded: false, replay };
        Execution { cx, stage: Stage::NotCalled, woken: Arc::default() }
    }

    pub(super) fn replay(&self) -> RefMut<'_, Replay> {
        self.cx.replay.borrow_mut()
    }

    pub(super) fn first_version(&self) -> u64 {
        self.cx.first_version
    }

    pub(super) fn is_called(&self) -> bool {
        !matches!(self.stage, Stage::NotCalled)
    }

    pub(super) fn ending(&self) -> Option<Ending<'_>> {
        match &self.stage {
            Stage::NotCalled | Stage::Waiting(_) => None,
            Stage::Returned(result) => Some(Ending::Return(result)),
            Stage::Restarting => Some(Ending::Restart),
        }
    }

    /// Runs the function as far as the journal allows. After an error, the execution is unusable.
    pub(super) fn run(&mut self, call: Call, input: &str) -> Result<(), Mismatch> {
        let end = catch_panic(|| {
            if matches!(self.stage, Stage::NotCalled) {
                let writer = self.replay().journal.header.generation.input_version;
                let reading = Reading::of_version(writer, self.replay().version);
                self.stage = Stage::Waiting(call(self.cx.clone(), input, reading)?);
            }
            self.drive()
        });
        if let Some(mismatch) = self.replay().mismatch.take() {
            return Err(mismatch);
        }
        end.map_err(|panic| match panic.contains("Tokio 1.x runtime") {
            true => FOREIGN_FUTURE.to_owned(),
            false => format!("the function {panic}"),
        })??;
        self.replay().stop_overdue();
        Ok(())
    }

    fn drive(&mut self) -> Result<(), Mismatch> {
        let Stage::Waiting(function) = &mut self.stage else { return Ok(()) };
        let waker = Waker::from(self.woken.clone());
        let mut self_wakes = 0;
        let result = loop {
            self.woken.0.store(false, Relaxed);
            if let Poll::Ready(result) = function.as_mut().poll(&mut Context::from_waker(&waker)) {
                break Some(result);
            }
            if self.woken.0.load(Relaxed) {
                self_wakes += 1;
                if self_wakes > SELF_WAKES_MAX {
                    return Err(FOREIGN_FUTURE.to_owned().into());
                }
                continue;
            }
            let next = self.cx.replay.borrow_mut().advance();
            match next {
                Some(step) => step.wake(),
                None => break None,
            }
        };
        let (verb, stage) = match result {
            _ if self.replay().next_input.is_some() => ("restarts", Stage::Restarting),
            Some(Ok(result)) => ("returns", Stage::Returned(result)),
            Some(Err(why)) => return Err(format!("the output cannot be stored: {why}").into()),
            None => return Ok(()),
        };
        self.replay().end(verb);
        self.close(stage);
        Ok(())
    }

    /// Drops the future. The steps that its destructors start or drop do not count.
    fn close(&mut self, stage: Stage) {
        self.replay().is_closed = true;
        self.stage = stage;
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        // A destructor of the function may panic, also while the cache serves another run.
        let _ = catch_panic(|| self.close(Stage::NotCalled));
    }
}
