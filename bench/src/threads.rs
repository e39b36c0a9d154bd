//! Per-thread CPU accounting of a server process, from two samples of `/proc`.
//!
//! A thread that starts between the samples counts in full. A thread that exits between them takes
//! its counter with it, so its time shows only as the remainder of the process's time.

use crate::host::processor_time;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fs, path::Path, time::Duration};

/// One server's CPU time in a run, in microseconds per operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServerCpu {
    pub server: String,
    pub process_us: f64,
    /// The name of the busiest thread.
    pub thread: String,
    pub thread_us: f64,
    /// The time of exited threads. It also has an error of up to one scheduler tick per core, by
    /// which the counter of a running thread lags.
    pub unattributed_us: f64,
}

/// The kernel reuses ids, so the start time is part of a thread's identity.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ThreadId {
    id: u32,
    started: u64,
}

struct Thread {
    name: String,
    time: Duration,
}

/// The CPU time of a process and of its live threads since their start.
pub struct Sample {
    process: Duration,
    threads: BTreeMap<ThreadId, Thread>,
}

impl Sample {
    /// `None` if the process has exited.
    pub fn of(pid: u32) -> Option<Sample> {
        let process = processor_time(pid)?;
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        let threads = tasks.flatten().filter_map(|task| read_thread(&task.path())).collect();
        Some(Sample { process, threads })
    }

    /// `None` without operations, or if the kernel has no scheduler statistics.
    pub fn since(&self, before: &Sample, server: &str, operations: u64) -> Option<ServerCpu> {
        let used = self.threads.iter().map(|(id, thread)| {
            let earlier = before.threads.get(id).map(|thread| thread.time).unwrap_or_default();
            (thread.time.saturating_sub(earlier), &thread.name)
        });
        let attributed = used.clone().map(|(time, _)| time).sum();
        let (busiest, name) = used.max()?;
        let process = self.process.saturating_sub(before.process);
        let each = |time: Duration| time.as_nanos() as f64 / 1e3 / operations as f64;
        (operations > 0).then(|| ServerCpu {
            server: server.to_owned(),
            process_us: each(process),
            thread: name.clone(),
            thread_us: each(busiest),
            unattributed_us: each(process.saturating_sub(attributed)),
        })
    }
}

fn read_thread(task: &Path) -> Option<(ThreadId, Thread)> {
    let read = |file| fs::read_to_string(task.join(file)).ok();
    parse_thread(&read("stat")?, &read("schedstat")?)
}

/// `schedstat` counts nanoseconds, whereas the times in `stat` are in ticks of 10 ms.
fn parse_thread(stat: &str, schedstat: &str) -> Option<(ThreadId, Thread)> {
    let (id, rest) = stat.split_once(" (")?;
    let (name, fields) = rest.rsplit_once(") ")?;
    // Field 22 of proc_pid_stat(5).
    let started = fields.split(' ').nth(19)?.parse().ok()?;
    let time = Duration::from_nanos(schedstat.split(' ').next()?.parse().ok()?);
    Some((ThreadId { id: id.parse().ok()?, started }, Thread { name: name.to_owned(), time }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A thread is given by its id, start time, name and microseconds.
    fn sample(process: u64, threads: &[(u32, u64, &str, u64)]) -> Sample {
        let thread = |(id, started, name, micros): &(u32, u64, &str, u64)| {
            let stat =
                format!("{id} ({name}) S 1 1 1 0 -1 64 9 0 0 0 3 4 0 0 20 0 2 0 {started} 8");
            parse_thread(&stat, &format!("{micros}000 55 2\n")).unwrap()
        };
        let threads = threads.iter().map(thread).collect();
        Sample { process: Duration::from_micros(process), threads }
    }

    #[test]
    fn only_the_time_between_the_samples_counts() {
        let before = sample(1_000, &[(1, 0, "main", 900), (2, 0, "a (b) c", 100)]);
        let after = sample(1_300, &[(1, 0, "main", 1_000), (2, 0, "a (b) c", 300)]);
        let cpu = after.since(&before, "node", 10).unwrap();
        assert_eq!((cpu.thread.as_str(), cpu.thread_us), ("a (b) c", 20.0));
        assert_eq!((cpu.process_us, cpu.unattributed_us), (30.0, 0.0));
        assert_eq!(after.since(&before, "node", 0), None);
    }

    #[test]
    fn a_new_thread_counts_in_full_and_an_exited_one_is_unattributed() {
        let before = sample(1_000, &[(1, 0, "main", 100), (2, 0, "old", 900)]);
        for id in [2, 3] {
            let after = sample(1_100, &[(1, 0, "main", 110), (id, 7, "new", 60)]);
            let cpu = after.since(&before, "node", 1).unwrap();
            assert_eq!((&*cpu.thread, cpu.thread_us, cpu.unattributed_us), ("new", 60.0, 30.0));
        }
    }

    #[test]
    fn a_sample_has_the_threads_of_a_real_process() {
        let thread = std::thread::Builder::new().name("sampled".to_owned());
        let sample = thread.spawn(|| Sample::of(std::process::id())).unwrap().join();
        let threads = sample.unwrap().unwrap().threads;
        assert!(threads.values().any(|thread| thread.name == "sampled"));
        assert!(threads.values().any(|thread| !thread.time.is_zero()));
    }
}
