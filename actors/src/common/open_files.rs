//! Who may have how many of the files that the process may open.
//!
//! A connection is an open file, too. The store, the peers and http come first: without a file for its
//! journal a node must end, while a client that is turned away can ask another node. So clients are
//! admitted up to what is left.

/// Connections of peers at once that have not yet proved who they are: every peer of a large ring may dial
/// in one moment, some of them twice.
pub const UNPROVEN_MAX: usize = 64;
/// Connections to the http port, at most.
const HTTP: usize = 64;
/// Journals, files that a compaction reads and writes, connections to and from peers, flow records, the
/// log, and what the runtime waits with.
const OTHERS: usize = 64;
/// Files that are kept for all but clients and the store's tables.
const RESERVE: usize = HTTP + UNPROVEN_MAX + OTHERS;
/// Table files that the store keeps open, at most; beyond them it opens one anew for each read.
const TABLES_MAX: usize = 900;
/// Table files that the store keeps open where the system allows too few files, or does not tell.
const TABLES_MIN: usize = 16;
/// Clients below which a node is of no use.
const CLIENTS_MIN: usize = 16;

/// How a process's open files are shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// Table files that the store keeps open.
    pub tables: usize,
    /// Clients that may be connected.
    pub clients: usize,
}

impl Shares {
    /// The shares where so many files may be open.
    ///
    /// # Errors
    /// The number of files that a node needs at least.
    pub fn of(files: usize) -> Result<Shares, usize> {
        let rest = files.saturating_sub(RESERVE);
        let tables = (rest / 4).min(TABLES_MAX);
        let clients = rest - tables;
        if clients < CLIENTS_MIN {
            return Err(RESERVE + CLIENTS_MIN * 4 / 3 + 1);
        }
        Ok(Shares { tables, clients })
    }

    /// Open files with which so many clients can be connected.
    #[must_use]
    pub fn needed(clients: usize) -> usize {
        clients.saturating_add((clients / 3 + 1).min(TABLES_MAX)).saturating_add(RESERVE)
    }
}

/// How many files this process may open; none where the system does not tell.
#[must_use]
pub fn allowed() -> Option<usize> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let soft = line.split_ascii_whitespace().next()?;
    if soft == "unlimited" { Some(usize::MAX) } else { soft.parse().ok() }
}

/// Table files that the store of this process keeps open.
pub(crate) fn tables() -> usize {
    let shares = allowed().and_then(|files| Shares::of(files).ok());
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
            assert_eq!(Shares::of(files), Ok(Shares { tables, clients }), "{files} files");
        }
    }

    #[test]
    fn what_is_needed_is_enough() {
        for clients in [CLIENTS_MIN, 100, 2_699, 2_700, 2_701, 10_000, 1_000_000] {
            let shares = Shares::of(Shares::needed(clients)).unwrap();
            assert!((clients..=clients + 1).contains(&shares.clients), "{clients}: {shares:?}");
        }
    }

    #[test]
    fn too_few_files_are_refused_with_a_number_that_is_not() {
        let least = Shares::of(64).unwrap_err();
        assert!(Shares::of(least).is_ok());
        assert!(Shares::of(least - 2).is_err());
    }

    #[test]
    fn the_system_tells() {
        assert!(allowed().unwrap() >= 64);
    }
}
