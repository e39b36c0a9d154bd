//! The executor: polls a new future of the function until it ends, or waits for a message.

use super::{
    Workflow, WorkflowCx, WorkflowError,
    journal::{from_json, to_json},
    replay::Mismatch,
};
use crate::entity::catch_panic;
use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker},
};

/// A combinator may wake itself to yield. A future that does so this often waits for something else.
const SELF_WAKES_MAX: usize = 100_000;

const FOREIGN_FUTURE: &str = "the function awaits a future that is no step, such as a timer, a \
                              channel or I/O of Tokio: use `cx.sleep`, `cx.signal` or `cx.job`";

/// The output as JSON, or the error.
pub(super) type RunResult = Result<String, WorkflowError>;

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// Replays the function. Returns `None` if it waits, or starts again.
pub(super) fn execute<W: Workflow>(
    cx: &WorkflowCx,
    input: &str,
) -> Result<Option<RunResult>, Mismatch> {
    let end = catch_panic(|| {
        let input = from_json::<W::Input>(input.as_bytes());
        let input = input.map_err(|why| format!("the input cannot be read: {why}"))?;
        let mut function = Box::pin(async {
            let output = W::run(cx.clone(), input).await;
            output.map(|output| to_json(&output))
        });
        let end = drive(cx, function.as_mut());
        cx.replay.borrow_mut().is_closed = true;
        end
    });
    if let Some(mismatch) = cx.replay.borrow_mut().mismatch.take() {
        return Err(mismatch);
    }
    let end = end.map_err(|panic| match panic.contains("Tokio 1.x runtime") {
        true => FOREIGN_FUTURE.to_owned(),
        false => format!("the function {panic}"),
    })??;
    match end {
        Some(Ok(Err(why))) => Err(format!("the output cannot be stored: {why}").into()),
        Some(Ok(Ok(output))) => Ok(Some(Ok(output))),
        Some(Err(error)) => Ok(Some(Err(error))),
        None => Ok(None),
    }
}

fn drive<T>(
    cx: &WorkflowCx,
    mut function: Pin<&mut dyn Future<Output = T>>,
) -> Result<Option<T>, String> {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(woken.clone());
    let mut self_wakes = 0;
    loop {
        woken.0.store(false, Relaxed);
        if let Poll::Ready(end) = function.as_mut().poll(&mut Context::from_waker(&waker)) {
            let is_over = cx.replay.borrow().is_over();
            return Ok((!is_over).then_some(end));
        }
        if woken.0.load(Relaxed) {
            self_wakes += 1;
            if self_wakes > SELF_WAKES_MAX {
                return Err(FOREIGN_FUTURE.to_owned());
            }
            continue;
        }
        let next = cx.replay.borrow_mut().advance();
        let Some(step) = next else { break };
        step.into_iter().for_each(Waker::wake);
    }
    let replay = cx.replay.borrow();
    let is_waiting = replay.is_over() || replay.held.values().any(|step| step.waker.is_some());
    if is_waiting { Ok(None) } else { Err(FOREIGN_FUTURE.to_owned()) }
}
