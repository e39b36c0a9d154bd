//! Thread pool of background handlers. Starting a thread takes longer than most handlers.
//!
//! The pool has no limit of its own: a task never waits for a thread that a handler has blocked.

use super::STACK_BYTES;
use parking_lot::{Condvar, Mutex};
use std::{collections::VecDeque, io, thread, time::Duration};

/// A thread ends after this time without a task, which frees the stack that it has used.
const IDLE_MAX: Duration = Duration::from_secs(1);

type Task = Box<dyn FnOnce() + Send>;

struct Pool {
    /// Never longer than `idle`.
    tasks: VecDeque<Task>,
    idle: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { tasks: VecDeque::new(), idle: 0 });
static HAS_TASK: Condvar = Condvar::new();

/// Starts a task on an idle thread, or on a new one.
pub(super) fn run(task: Task) -> io::Result<()> {
    let mut pool = POOL.lock();
    if pool.tasks.len() < pool.idle {
        pool.tasks.push_back(task);
        drop(pool);
        HAS_TASK.notify_one();
        return Ok(());
    }
    drop(pool);
    let main = move || std::iter::once(task).chain(std::iter::from_fn(next)).for_each(|it| it());
    thread::Builder::new().name("handler".to_owned()).stack_size(STACK_BYTES).spawn(main).map(drop)
}

fn next() -> Option<Task> {
    let mut pool = POOL.lock();
    pool.idle += 1;
    HAS_TASK.wait_while_for(&mut pool, |pool| pool.tasks.is_empty(), IDLE_MAX);
    pool.idle -= 1;
    pool.tasks.pop_front()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::HashSet, sync::mpsc};

    #[test]
    fn tasks_share_threads_and_pass_a_blocked_one() {
        let (release, released) = mpsc::channel::<()>();
        run(Box::new(move || _ = released.recv())).unwrap();
        let (report, reports) = mpsc::channel();
        let thread_of_task = |_| {
            let report = report.clone();
            run(Box::new(move || report.send(thread::current().id()).unwrap())).unwrap();
            reports.recv().unwrap()
        };
        assert!(HashSet::<_>::from_iter((0..200).map(thread_of_task)).len() < 100);
        drop(release);
    }
}
