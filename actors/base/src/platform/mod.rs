//! Platform layer: the system calls and files that differ between Linux and macOS.
//!
//! `linux.rs` and `portable.rs` have the same interface. macOS uses the portable one, and the Cargo
//! feature `portable` selects it on Linux, so that it can be tested there.
//!
//! Files are synced only by `File::sync_all` and `File::sync_data`, which are `F_FULLFSYNC` on
//! macOS. There, `fsync` and `O_DSYNC` would leave the data in the drive's cache.

pub mod allocator;
#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux.rs")]
#[cfg_attr(any(not(target_os = "linux"), feature = "portable"), path = "portable.rs")]
mod os;
pub mod procfs;
pub mod signals;

pub use os::*;

use nix::sys::statvfs::statvfs;
use std::{
    env, io,
    path::{Path, PathBuf},
};

/// The system's name and its interface for socket events, as Redis reports them.
pub const OS_NAME: &str = if cfg!(target_os = "macos") { "Darwin" } else { "Linux" };
pub const POLL_API: &str = if cfg!(target_os = "macos") { "kqueue" } else { "epoll" };

/// The bytes of a file system.
pub struct DiskSpace {
    pub size: u64,
    /// Without the space that is reserved for root.
    pub free: u64,
}

pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    // Block counts have 32 bits on macOS.
    fn bytes(blocks: impl Into<u64>, block_bytes: u64) -> u64 {
        blocks.into().saturating_mul(block_bytes)
    }
    let disk = statvfs(path)?;
    Ok(DiskSpace {
        size: bytes(disk.blocks(), disk.fragment_size()),
        free: bytes(disk.blocks_available(), disk.fragment_size()),
    })
}

/// The path by which this process executes itself again. On Linux it is the running program even
/// if its file has been replaced.
#[must_use]
pub fn own_executable() -> PathBuf {
    let path = env::current_exe().unwrap_or_default();
    procfs::path("self/exe").filter(|_| !path.exists()).unwrap_or(path)
}
