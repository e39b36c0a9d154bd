//! The platform layer for Linux.

use super::procfs;
use nix::{
    fcntl::{OFlag, posix_fallocate},
    sys::{prctl, resource::UsageWho, signal::Signal},
    time::ClockId,
    unistd::{Pid, gettid},
};
use socket2::SockRef;
use std::{
    fs::{self, File},
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{fs::MetadataExt, net::SocketAddr},
    },
    path::{Path, PathBuf},
    time::Duration,
};

pub const IS_PORTABLE: bool = false;
/// The directory through which a process opens its file descriptors again.
pub const DESCRIPTORS: &str = "/proc/self/fd";
/// The flags for writes that bypass the page cache, and are durable when they return.
pub const DIRECT_WRITES: Option<OFlag> = Some(OFlag::O_DIRECT.union(OFlag::O_DSYNC));
/// A monotonic clock that includes suspended time.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
/// The narrowest scope of `getrusage`.
pub const USAGE_SCOPE: UsageWho = UsageWho::RUSAGE_THREAD;

/// Never 0. Async-signal-safe.
pub fn thread_id() -> usize {
    gettid().as_raw().unsigned_abs() as usize
}

/// A text that changes with each boot of the host.
pub fn boot_id() -> Option<String> {
    Some(procfs::read("sys/kernel/random/boot_id")?.trim().to_owned())
}

pub fn kernel_release() -> Option<String> {
    Some(procfs::read("sys/kernel/osrelease")?.trim().to_owned())
}

pub fn resident_bytes() -> Option<u64> {
    procfs::status_bytes("self", "VmRSS:")
}

pub fn peak_resident_bytes() -> Option<u64> {
    procfs::status_bytes("self", "VmHWM:")
}

/// Whether the process that a pid file names is still its owner.
pub fn holds_pid_file(pid: Pid, path: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let Some(file) = identity(path) else { return false };
    let mut open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    open.any(|entry| identity(&entry.path()) == Some(file))
}

/// Whether a process is stopped, as by SIGSTOP.
pub fn paused(pid: Pid) -> bool {
    procfs::state(&pid.to_string()) == Some('T')
}

/// Whether a process has released its files and ports: it no longer exists, or is a zombie whose
/// threads have all exited.
pub fn gone(pid: Pid) -> bool {
    let threads = procfs::numbers(&format!("{pid}/task")).map_or(0, |threads| threads.len());
    procfs::state(&pid.to_string()).is_none_or(|state| matches!(state, 'Z' | 'X') && threads <= 1)
}

/// The program's name and its arguments. Empty once the process has begun to exit.
pub fn command_line(pid: Pid) -> Vec<Vec<u8>> {
    strings(pid, "cmdline")
}

/// The variables with which the process has started, as `NAME=value`.
pub fn environment(pid: Pid) -> Vec<Vec<u8>> {
    strings(pid, "environ")
}

fn strings(pid: Pid, file: &str) -> Vec<Vec<u8>> {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let strings = bytes.split_inclusive(|byte| *byte == 0);
    strings.map(|string| string.strip_suffix(&[0]).unwrap_or(string).to_vec()).collect()
}

/// The result may be a symbolic link.
pub fn working_directory(pid: Pid) -> Option<PathBuf> {
    procfs::path(&format!("{pid}/cwd"))
}

/// Requests SIGTERM for the moment at which the present parent process exits.
pub fn terminate_with_parent() -> io::Result<()> {
    Ok(prctl::set_pdeathsig(Signal::SIGTERM)?)
}

/// Names this process, offers it to the OOM killer, and disables its core dump, which would hold
/// the node's keys. These settings are not essential, so their errors are ignored.
pub fn mark_as_sandbox() {
    let _ = prctl::set_name(c"sandbox");
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let _ = prctl::set_dumpable(false);
}

/// Turns off transparent huge pages, of which one used byte keeps 2 MiB resident. The setting only
/// saves memory, so its error is ignored.
pub fn disable_huge_pages() {
    let _ = prctl::set_thp_disable(true);
}

/// Appends zeros that occupy disk space.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(posix_fallocate(file, file.metadata()?.len().cast_signed(), bytes.cast_signed())?)
}

/// Makes a connection fail once sent bytes have been unacknowledged for `time`.
pub fn limit_unacknowledged_time(socket: &SockRef<'_>, time: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(time))
}

/// Makes a write block while this many bytes wait for their first transmission.
pub fn limit_unsent_bytes(socket: &SockRef<'_>, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

/// The address of a Unix socket without a file, as systemd may use.
pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}
