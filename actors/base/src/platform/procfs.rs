//! procfs: facts that only Linux provides. They are `None` in a portable build.

use nix::unistd::Pid;
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// The path of an entry, such as `self/fd`.
#[must_use]
pub fn path(entry: &str) -> Option<PathBuf> {
    (!super::IS_PORTABLE).then(|| Path::new("/proc").join(entry))
}

#[must_use]
pub fn read(entry: &str) -> Option<String> {
    fs::read_to_string(path(entry)?).ok()
}

/// The numbers in a directory of threads or file descriptors.
pub fn numbers(entry: &str) -> Option<Vec<i32>> {
    let files = fs::read_dir(path(entry)?).ok()?.flatten();
    Some(files.filter_map(|file| file.file_name().to_str()?.parse().ok()).collect())
}

/// Reads a size from the status of a process, which is a pid or `self`.
pub fn status_bytes(process: impl std::fmt::Display, field: &str) -> Option<u64> {
    let status = read(&format!("{process}/status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"))?;
    Some(kib.trim().parse::<u64>().ok()? << 10)
}

/// The state letter of the process or thread with this directory.
pub(super) fn state(entry: &str) -> Option<char> {
    // The format is `pid (name) T …`, and the name may contain `)`.
    read(&format!("{entry}/stat"))?.rsplit_once(") ")?.1.chars().next()
}

/// Whether the thread with this [id](super::thread_id) waits.
pub fn is_sleeping(thread: usize) -> Option<bool> {
    Some(state(&format!("self/task/{thread}"))? == 'S')
}

/// The use of the processor by a thread or a process.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Whether a thread computes, or waits for a core.
    pub is_runnable: bool,
    pub processor: Duration,
}

/// The unit of the times in `stat`, which is `USER_HZ`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

fn usage(entry: &str) -> Option<Usage> {
    let stat = read(&format!("{entry}/stat"))?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let is_runnable = fields.next()? == "R";
    let user: u32 = fields.nth(10)?.parse().ok()?;
    let system: u32 = fields.next()?.parse().ok()?;
    Some(Usage { is_runnable, processor: CLOCK_TICK * user.saturating_add(system) })
}

/// The usage of the thread with this [id](super::thread_id).
#[must_use]
pub fn usage_of_thread(thread: usize) -> Option<Usage> {
    usage(&format!("self/task/{thread}"))
}

#[must_use]
pub fn usage_of_process(pid: Pid) -> Option<Usage> {
    let threads = numbers(&format!("{pid}/task"))?;
    let is_runnable = threads.iter().any(|it| state(&format!("{pid}/task/{it}")) == Some('R'));
    Some(Usage { is_runnable, ..usage(&pid.to_string())? })
}
