//! The closed load loop that SimpleDynamo's and ractor's programs share.
//!
//! Each line of standard input requests a turn: `WORKLOAD CALLERS SECONDS`. The answer is a line
//! with the calls per second, and p50 and p99 in milliseconds.

use std::{
    error::Error,
    io::{self, Write},
    time::{Duration, Instant},
};

const WARM_UP: Duration = Duration::from_millis(200);

pub(crate) type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

pub(crate) trait Caller: Send + 'static {
    /// Makes one call and verifies its reply. `number` is unique in the turn, and is the caller's
    /// index modulo the number of callers.
    fn call(&mut self, number: usize) -> impl Future<Output = Fallible<()>> + Send;
}

pub(crate) struct Turn {
    pub(crate) workload: String,
    pub(crate) callers: usize,
    duration: Duration,
}

impl Turn {
    pub(crate) fn parse(line: &str) -> Fallible<Turn> {
        let words: Vec<_> = line.split_whitespace().collect();
        let [workload, callers, seconds] = words.as_slice() else {
            return Err(format!("expected WORKLOAD CALLERS SECONDS, got {line:?}").into());
        };
        let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
        Ok(Turn { workload: workload.to_string(), callers: callers.parse()?, duration })
    }

    /// Runs each caller as a task, and prints the figures.
    pub(crate) async fn run<C: Caller>(&self, create: impl Fn() -> Fallible<C>) -> Fallible<()> {
        let figures = self.measure(create).await?;
        Ok(writeln!(io::stdout(), "{figures}")?)
    }

    /// Like [`run`](Self::run), but returns the line with the figures.
    pub(crate) async fn measure<C: Caller>(
        &self,
        create: impl Fn() -> Fallible<C>,
    ) -> Fallible<String> {
        let callers = (0..self.callers).map(|_| create()).collect::<Fallible<Vec<C>>>()?;
        let start = Instant::now() + WARM_UP;
        let end = start + self.duration;
        let mut tasks = Vec::new();
        for (index, mut caller) in callers.into_iter().enumerate() {
            let numbers = (index..).step_by(self.callers);
            tasks.push(tokio::spawn(async move {
                let mut latencies = Vec::new();
                let mut sent = Instant::now();
                for number in numbers {
                    caller.call(number).await?;
                    let now = Instant::now();
                    // The last call counts too, so that a stall at the end is not hidden.
                    if now >= start {
                        latencies.push(now - sent);
                    }
                    if now >= end {
                        break;
                    }
                    sent = now;
                }
                Fallible::Ok(latencies)
            }));
        }
        let mut latencies = Vec::new();
        for task in tasks {
            latencies.extend(task.await??);
        }
        let rate = latencies.len() as f64 / start.elapsed().as_secs_f64();
        latencies.sort_unstable();
        let percentile = |percent: usize| {
            let latency = latencies.get(latencies.len() * percent / 100);
            latency.map(|latency| latency.as_secs_f64() * 1e3).ok_or("a turn needs a caller")
        };
        Ok(format!("{rate} {} {}", percentile(50)?, percentile(99)?))
    }
}

/// Returns 100 bytes that identify a call.
pub(crate) fn payload(number: usize) -> String {
    format!("{number:020}").repeat(5)
}

pub(crate) fn verify<T: PartialEq + std::fmt::Debug>(reply: T, expected: T) -> Fallible<()> {
    if reply != expected {
        return Err(format!("expected the reply {expected:?}, got {reply:?}").into());
    }
    Ok(())
}
