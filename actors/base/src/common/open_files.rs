//! File descriptor budget: divides the process's open-file limit among its users.
//!
//! The store, the peers and HTTP come first: a node that cannot open a log file must exit, whereas
//! a refused client can try another node. Clients get the remainder.

use nix::sys::resource::{Resource, getrlimit};

/// The most peer connections in the handshake at one time. All peers of a large cluster may dial
/// together, some of them twice.
pub const UNAUTHENTICATED_MAX: usize = 64;
/// The most HTTP connections.
const HTTP: usize = 64;
/// Descriptors for journals, compactions, peer connections, flow records, the log and the runtime.
const OTHERS: usize = 64;
/// Descriptors for everything but clients and table files.
const RESERVE: usize = HTTP + UNAUTHENTICATED_MAX + OTHERS;
/// The most table files that the store keeps open. Further ones are reopened for each read.
const TABLES_MAX: usize = 900;
/// Open table files if the limit is very low or unknown.
const TABLES_MIN: usize = 16;
/// A node refuses to start if its limit allows fewer client connections than this.
const CLIENTS_MIN: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileBudget {
    /// Table files that the store keeps open.
    pub tables: usize,
    pub clients: usize,
}

impl FileBudget {
    /// Divides `files` descriptors. If they are too few, the error is the minimum number.
    pub fn of(files: usize) -> Result<FileBudget, usize> {
        let rest = files.saturating_sub(RESERVE);
        let tables = (rest / 4).min(TABLES_MAX);
        let clients = rest - tables;
        if clients < CLIENTS_MIN {
            return Err(RESERVE + CLIENTS_MIN * 4 / 3 + 1);
        }
        Ok(FileBudget { tables, clients })
    }

    /// The open-file limit that allows this many clients.
    #[must_use]
    pub fn needed(clients: usize) -> usize {
        clients.saturating_add((clients / 3 + 1).min(TABLES_MAX)).saturating_add(RESERVE)
    }
}

/// The process's soft limit on open files, if it can be read.
#[must_use]
pub fn allowed() -> Option<usize> {
    let (soft, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    Some(usize::try_from(soft).unwrap_or(usize::MAX))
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
