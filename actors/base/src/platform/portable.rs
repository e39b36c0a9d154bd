//! The platform layer on POSIX and the crate sysinfo. `linux.rs` documents the interface.

#![expect(unsafe_code, reason = "some calls of the C library have no safe interface")]

use nix::{
    fcntl::OFlag,
    sys::{
        resource::{UsageWho, getrusage},
        signal::{Signal, kill},
    },
    time::ClockId,
    unistd::Pid,
};
use socket2::SockRef;
use std::{
    ffi::OsString,
    fs::{File, TryLockError},
    io::{self, Read, Seek, SeekFrom},
    os::unix::{ffi::OsStrExt, net::SocketAddr},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use sysinfo::{
    Process, ProcessRefreshKind as Fields, ProcessStatus, ProcessesToUpdate, System,
    UpdateKind::Always,
};

pub const IS_PORTABLE: bool = true;
/// On macOS the opened file shares its offset with the descriptor.
pub const DESCRIPTORS: &str = "/dev/fd";
/// No flag of macOS makes a write durable, so each commit is followed by a full sync.
pub const DIRECT_WRITES: Option<OFlag> = None;
/// On macOS this clock includes suspended time.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
pub const USAGE_SCOPE: UsageWho = UsageWho::RUSAGE_SELF;

const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub fn thread_id() -> usize {
    // SAFETY: the call has no preconditions.
    unsafe { libc::pthread_self() as _ }
}

#[cfg(target_os = "macos")]
pub fn boot_id() -> Option<String> {
    let name = c"kern.bootsessionuuid".as_ptr();
    let mut id = [0_u8; 64];
    let mut length = id.len();
    // SAFETY: the call writes at most `length` bytes to `id`.
    let result = unsafe {
        libc::sysctlbyname(name, id.as_mut_ptr().cast(), &raw mut length, std::ptr::null_mut(), 0)
    };
    let id = std::ffi::CStr::from_bytes_until_nul(&id).ok()?;
    (result == 0).then(|| id.to_string_lossy().into_owned())
}

#[cfg(not(target_os = "macos"))]
pub fn boot_id() -> Option<String> {
    None
}

pub fn kernel_release() -> Option<String> {
    System::kernel_version().ok()
}

fn inspect<T>(pid: Pid, fields: Fields, read: impl FnOnce(&Process) -> T) -> Option<T> {
    let pid = sysinfo::Pid::from_u32(pid.as_raw().try_into().ok()?);
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, fields);
    system.process(pid).map(read)
}

pub fn resident_bytes() -> Option<u64> {
    inspect(Pid::this(), Fields::nothing().with_memory(), Process::memory)
}

pub fn peak_resident_bytes() -> Option<u64> {
    let unit = if cfg!(target_os = "macos") { 1 } else { 1_024 };
    u64::try_from(getrusage(UsageWho::RUSAGE_SELF).ok()?.max_rss() * unit).ok()
}

/// The owner keeps the file locked. The file of a dead process is not probed, because the probe
/// would briefly lock out a starting node.
pub fn holds_pid_file(pid: Pid, path: &Path) -> bool {
    let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    !gone(pid) && File::open(path).is_ok_and(is_locked)
}

pub fn paused(pid: Pid) -> bool {
    inspect(pid, Fields::nothing(), Process::status) == Some(ProcessStatus::Stop)
}

pub fn gone(pid: Pid) -> bool {
    let has_ended = |process: &Process| {
        let mut threads = process.tasks().into_iter().flatten();
        process.status() == ProcessStatus::Zombie && threads.all(|it| *it == process.pid())
    };
    inspect(pid, Fields::nothing().with_tasks(), has_ended).unwrap_or(true)
}

pub fn command_line(pid: Pid) -> Vec<Vec<u8>> {
    strings(pid, Fields::nothing().with_cmd(Always), Process::cmd)
}

pub fn environment(pid: Pid) -> Vec<Vec<u8>> {
    strings(pid, Fields::nothing().with_environ(Always), Process::environ)
}

fn strings(pid: Pid, fields: Fields, list: fn(&Process) -> &[OsString]) -> Vec<Vec<u8>> {
    let read = |process: &Process| list(process).iter().map(|it| it.as_bytes().to_vec()).collect();
    inspect(pid, fields, read).unwrap_or_default()
}

pub fn working_directory(pid: Pid) -> Option<PathBuf> {
    inspect(pid, Fields::nothing().with_cwd(Always), |process| process.cwd().map(Path::to_owned))?
}

pub fn terminate_with_parent() -> io::Result<()> {
    let parent = Pid::parent();
    let watch = move || {
        while Pid::parent() == parent {
            thread::sleep(PARENT_CHECK_INTERVAL);
        }
        kill(Pid::this(), Signal::SIGTERM)
    };
    thread::Builder::new().name("parent".to_owned()).spawn(watch).map(drop)
}

/// A portable build forks no sandboxes.
pub fn mark_as_sandbox() {}

/// macOS has no transparent huge pages.
pub fn disable_huge_pages() {}

pub fn allocate(mut file: &File, bytes: u64) -> io::Result<()> {
    file.seek(SeekFrom::End(0))?;
    io::copy(&mut io::repeat(0).take(bytes), &mut file).map(drop)
}

/// POSIX has no such option, so the system's retransmission time-out applies.
pub fn limit_unacknowledged_time(_: &SockRef<'_>, _: Duration) -> io::Result<()> {
    Ok(())
}

/// POSIX has no such option, so the size of the send buffer applies.
pub fn limit_unsent_bytes(_: &SockRef<'_>, _: u32) -> io::Result<()> {
    Ok(())
}

pub fn abstract_socket(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}
