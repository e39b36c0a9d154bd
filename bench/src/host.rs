//! Host facilities: CPU time, a high-resolution timer, signals, and stall detection.

use nix::time::ClockId;
use rustix::{
    process::{Pid, Signal, kill_process},
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};
use std::{
    fs::File,
    io::{self, Write},
    os::fd::OwnedFd,
    path::Path,
    time::{Duration, Instant},
};
use tokio::io::unix::AsyncFd;

/// User and system CPU time of a process, with nanosecond resolution. `None` if it has exited.
pub fn processor_time(pid: u32) -> Option<Duration> {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).ok()?);
    Some(ClockId::pid_cpu_clock_id(pid).ok()?.now().ok()?.into())
}

/// Total CPU time of the processes. `None` if one has exited or the list is empty.
pub fn processor_times(pids: &[u32]) -> Option<Duration> {
    if pids.is_empty() {
        return None;
    }
    pids.iter().map(|pid| processor_time(*pid)).sum()
}

/// Sends SIGKILL if `kill` is set, otherwise SIGSTOP.
pub fn send_signal(pid: u32, kill: bool) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| io::Error::other("no such process"))?;
    Ok(kill_process(pid, if kill { Signal::KILL } else { Signal::STOP })?)
}

/// A timerfd timer. Tokio's timer has millisecond resolution, which is longer than many operations.
pub struct Timer {
    descriptor: AsyncFd<OwnedFd>,
}

impl Timer {
    pub fn new() -> io::Result<Timer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let descriptor = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: the `AsyncFd` owns the descriptor, so it stays open and unchanged.
        let descriptor = unsafe { AsyncFd::register(descriptor)? };
        Ok(Timer { descriptor })
    }

    pub async fn until(&self, then: Instant) -> io::Result<()> {
        let left = then.saturating_duration_since(Instant::now());
        if left.is_zero() {
            // Yield, so that a caller that is always late cannot starve other tasks.
            tokio::task::yield_now().await;
            return Ok(());
        }
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        let value = Timespec {
            tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: left.subsec_nanos().into(),
        };
        let after = Itimerspec { it_interval: zero, it_value: value };
        timerfd_settime(self.descriptor.get_ref(), TimerfdTimerFlags::empty(), &after)?;
        let mut ready = self.descriptor.readable().await?;
        let mut count = [0; 8];
        match rustix::io::read(self.descriptor.get_ref(), &mut count) {
            Ok(_) | Err(rustix::io::Errno::AGAIN) => {}
            Err(error) => return Err(error.into()),
        }
        ready.clear_ready();
        Ok(())
    }
}

/// Pauses of the host itself, which put a floor under any server's tail latency.
pub struct Stalls {
    /// How often a spinning thread was not scheduled for at least [`STALL`].
    pub count: usize,
    pub longest: Duration,
    /// The total duration of the stalls, as a fraction of the observed CPU time.
    pub share: f64,
}

/// The shortest gap that counts as a stall.
pub const STALL: Duration = Duration::from_millis(2);

/// Spins on all processors for `time`, and measures the gaps. With `synced`, one thread appends to
/// that file and syncs instead, because a hypervisor may take CPU time from its guest for disk I/O.
pub fn stalls(time: Duration, processors: usize, synced: Option<&Path>) -> io::Result<Stalls> {
    let begun = Instant::now();
    let spin = move || {
        let (mut last, mut gaps) = (begun, Vec::new());
        while last.duration_since(begun) < time {
            let now = Instant::now();
            let gap = now.duration_since(last);
            if gap >= STALL {
                gaps.push(gap);
            }
            last = now;
        }
        gaps
    };
    let spinning = processors.saturating_sub(usize::from(synced.is_some())).max(1);
    let spinners: Vec<_> = (0..spinning).map(|_| std::thread::spawn(spin)).collect();
    let written = synced.map_or(Ok(()), |path| sync_until(path, begun + time));
    let gaps: Vec<_> = spinners.into_iter().filter_map(|one| one.join().ok()).flatten().collect();
    written?;
    let total_seconds = time.as_secs_f64() * spinning as f64;
    Ok(Stalls {
        count: gaps.len(),
        longest: gaps.iter().max().copied().unwrap_or_default(),
        share: gaps.iter().sum::<Duration>().as_secs_f64() / total_seconds,
    })
}

/// Appends to a new file and syncs until `end`, then removes the file.
fn sync_until(path: &Path, end: Instant) -> io::Result<()> {
    let mut file = File::create(path)?;
    while Instant::now() < end {
        file.write_all(&[0; 2048])?;
        file.sync_data()?;
    }
    std::fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalls_are_measured_and_the_file_is_removed() {
        let file = std::env::temp_dir().join(format!("stalls-{}", std::process::id()));
        for synced in [None, Some(&*file)] {
            let found = stalls(Duration::from_millis(20), 2, synced).unwrap();
            assert!(found.share >= 0.0, "{}", found.share);
            assert!(found.count == 0 || found.longest >= STALL);
        }
        assert!(!file.exists());
    }

    #[test]
    fn this_process_uses_time() {
        let me = std::process::id();
        let (before, mut sum) = (processor_time(me).unwrap(), 0u64);
        for number in 0..1_000_000 {
            sum = std::hint::black_box(sum.wrapping_add(number));
        }
        assert!(processor_time(me).unwrap() > before, "{sum}");
        assert!(processor_times(&[me, me]).is_some());
        assert_eq!(processor_times(&[]), None);
    }
}
