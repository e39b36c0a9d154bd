//! File descriptor budget: divides the process's open-file limit among its users.
//!
//! The store, the peers and HTTP come first: a node that cannot open a log file must exit, whereas
//! a refused client can try another node. Clients get the remainder.
//!
//! A program's own code keeps to no budget. Beside it, the soft limit therefore stays below the
//! system's limit, and the descriptors between the two are the node's *reserve*. The node raises
//! the soft limit only for the duration of its own call, and only up to the first free descriptor.
//! Another thread can take that descriptor meanwhile, but never the whole reserve at once.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use std::{io, ops::Range, thread, time::Duration};

/// The most peer connections in the handshake at one time. All peers of a large cluster may dial
/// together, some of them twice.
pub const UNAUTHENTICATED_MAX: usize = 64;
/// The most HTTP connections.
const HTTP: usize = 64;
/// Descriptors for journals, compactions, peer connections, flow records, the log and the runtime.
const OTHERS: usize = 64;
/// Descriptors for everything but clients and table files.
const FIXED: usize = HTTP + UNAUTHENTICATED_MAX + OTHERS;
/// The most table files that the store keeps open. Further ones are reopened for each read.
const TABLES_MAX: usize = 900;
/// Open table files if the limit is very low or unknown.
const TABLES_MIN: usize = 16;
/// A node refuses to start if its limit allows fewer client connections than this.
const CLIENTS_MIN: usize = 16;
/// Linux allows no more by default. A higher limit slows down child processes that close every
/// possible descriptor.
const FILES_MAX: u64 = 1 << 20;
/// The pause between attempts while the reserve is used up.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The numbers of the reserved descriptors. The lock orders the changes of the soft limit.
static RESERVED: Mutex<Option<Range<u64>>> = Mutex::new(None);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileBudget {
    /// Table files that the store keeps open.
    pub tables: usize,
    pub clients: usize,
}

impl FileBudget {
    /// Divides `files` descriptors. If they are too few, the error is the minimum number.
    pub fn of(files: usize) -> Result<FileBudget, usize> {
        let rest = files.saturating_sub(FIXED);
        let tables = (rest / 4).min(TABLES_MAX);
        let clients = rest - tables;
        if clients < CLIENTS_MIN {
            return Err(FIXED + CLIENTS_MIN * 4 / 3 + 1);
        }
        Ok(FileBudget { tables, clients })
    }

    /// The open-file limit that allows this many clients.
    #[must_use]
    pub fn needed(clients: usize) -> usize {
        clients.saturating_add((clients / 3 + 1).min(TABLES_MAX)).saturating_add(FIXED)
    }
}

/// Raises the limit on open files as far as the system allows. With `has_other_users`, it also sets
/// the reserve aside. The limit belongs to the process, so all its nodes share one reserve.
pub fn raise_limit(has_other_users: bool) -> io::Result<()> {
    let mut reserved = RESERVED.lock();
    if reserved.is_some() {
        return Ok(());
    }
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let mut limit = hard.min(FILES_MAX).max(soft);
    // macOS refuses a limit above its own maximum, even if the hard limit is infinite.
    while limit > soft && setrlimit(Resource::RLIMIT_NOFILE, limit, hard).is_err() {
        limit = (limit - limit.div_ceil(8)).max(soft);
    }
    let budget = FileBudget::of(usize::try_from(limit).unwrap_or(usize::MAX));
    if has_other_users && let Ok(FileBudget { tables, .. }) = budget {
        let first = limit - (tables + OTHERS + HTTP) as u64;
        setrlimit(Resource::RLIMIT_NOFILE, first, hard)?;
        *reserved = Some(first..limit);
    }
    Ok(())
}

/// The result of a call that needs a file descriptor.
pub trait OpenResult {
    fn lacks_descriptor(&self) -> bool;
}

impl<T> OpenResult for io::Result<T> {
    fn lacks_descriptor(&self) -> bool {
        self.as_ref().is_err_and(is_exhausted)
    }
}

impl<T: OpenResult> OpenResult for std::task::Poll<T> {
    fn lacks_descriptor(&self) -> bool {
        matches!(self, std::task::Poll::Ready(result) if result.lacks_descriptor())
    }
}

/// Whether the process has reached its limit on open files.
#[must_use]
pub fn is_exhausted(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EMFILE)
}

/// Calls `open`, and repeats it with the reserve if no other descriptor is free. The call must be
/// short, and must not use the reserve itself.
pub fn with_reserve<T: OpenResult>(mut open: impl FnMut() -> T) -> T {
    let mut result = open();
    if !result.lacks_descriptor() {
        return result;
    }
    let reserved = RESERVED.lock();
    let (Some(numbers), Ok((soft, hard))) = (reserved.clone(), getrlimit(Resource::RLIMIT_NOFILE))
    else {
        return result;
    };
    for number in numbers {
        if !result.lacks_descriptor()
            || setrlimit(Resource::RLIMIT_NOFILE, number + 1, hard).is_err()
        {
            break;
        }
        result = open();
    }
    // The process had this limit a moment ago, so the call cannot fail.
    let _ = setrlimit(Resource::RLIMIT_NOFILE, soft, hard);
    result
}

/// Like [`with_reserve`], but waits for a descriptor if the reserve is used up. It is for the
/// store, whose errors end the node.
pub fn with_reserve_or_wait<T: OpenResult>(mut open: impl FnMut() -> T) -> T {
    let mut has_waited = false;
    loop {
        let result = with_reserve(&mut open);
        if !result.lacks_descriptor() || RESERVED.lock().is_none() {
            return result;
        }
        if !std::mem::replace(&mut has_waited, true) {
            log::warn!("the store waits for a file descriptor: raise `ulimit -Hn`");
        }
        thread::sleep(RETRY_DELAY);
    }
}

/// The number of files that the process may open, with the reserve, if it can be read.
#[must_use]
pub fn allowed() -> Option<usize> {
    let limit = match &*RESERVED.lock() {
        Some(numbers) => numbers.end,
        None => getrlimit(Resource::RLIMIT_NOFILE).ok()?.0,
    };
    Some(usize::try_from(limit).unwrap_or(usize::MAX))
}

pub fn tables() -> usize {
    let shares = allowed().and_then(|files| FileBudget::of(files).ok());
    shares.map_or(TABLES_MIN, |shares| shares.tables.max(TABLES_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_is_left() {
        for (files, tables, clients) in [
            (256, 16, 48),
            (1_024, 208, 624),
            (11_092, 900, 10_000),
            (usize::MAX, 900, usize::MAX - 1_092),
        ] {
            assert_eq!(FileBudget::of(files), Ok(FileBudget { tables, clients }), "{files} files");
        }
    }

    #[test]
    fn the_needed_limit_allows_the_requested_clients() {
        for clients in [CLIENTS_MIN, 100, 2_699, 2_700, 2_701, 10_000, 1_000_000] {
            let shares = FileBudget::of(FileBudget::needed(clients)).unwrap();
            assert!((clients..=clients + 1).contains(&shares.clients), "{clients}: {shares:?}");
        }
    }

    #[test]
    fn a_low_limit_is_refused_with_the_minimum() {
        let least = FileBudget::of(64).unwrap_err();
        assert!(FileBudget::of(least).is_ok());
        assert!(FileBudget::of(least - 2).is_err());
    }

    #[test]
    fn the_process_limit_can_be_read() {
        assert!(allowed().unwrap() >= 64);
    }
}
