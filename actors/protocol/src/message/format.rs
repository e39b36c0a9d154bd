//! Data formats. Each has one number in messages and another in a data directory.
//!
//! The numbers have distinct types, so neither can take the place of the other:
//!
//! ```compile_fail,E0308
//! # use simpledynamo_protocol::message::format::{DataFormat, DirectoryFormat};
//! let stored: DirectoryFormat = DataFormat::Ring.wire();
//! ```

use serde::{Deserialize, Serialize};

/// Each format includes the earlier ones, and is used only once every node has reported support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DataFormat {
    /// Strings.
    Strings,
    /// Lists, hashes, sets, sorted sets, streams and transaction state.
    Collections,
    /// Entities.
    Entities,
    /// Paged collections.
    Pages,
    /// The retries, named timers and trace context of entities.
    Supervision,
    /// The catalog of users, settings, scripts and functions.
    Catalog,
    /// Ring maps, and messages that are stamped with their epochs.
    Ring,
    /// Strings and elements in chunks, and the empty key.
    Chunks,
    /// Outboxes with shared bodies, publications to topics, and log lines.
    Multicast,
    /// Key groups. Older versions cannot be part of a cluster that has them.
    Groups,
    /// Commands that execute in their votes. Stored data does not change.
    Runs,
    /// Entities with tables.
    Tables,
    /// Deliveries that run at a replica of their receiver. Stored data does not change.
    Forwarding,
    /// Entities with idempotency keys in their pages.
    IdempotencyTables,
    /// Commands on entities that run at any node whose program can. Stored data does not change.
    Delegation,
    /// Idempotency records with field digests, which older versions ignore, and rows that stand for
    /// spilled records.
    FieldDigests,
    /// Sentinels that agree on the nodes' returns. Stored data does not change.
    Seniority,
    /// Jobs that answer their entities, and asks with tags. The encoding of entities does not change.
    TypedJobs,
}

impl DataFormat {
    /// The newest format that this version can read.
    pub const NEWEST: DataFormat = DataFormat::TypedJobs;

    /// The number in status reports and ring maps. A newer peer may report an unknown number.
    #[must_use]
    pub const fn wire(self) -> u32 {
        self as u32
    }

    /// The number that a directory must have before it stores data of this format.
    #[must_use]
    pub const fn directory(self) -> DirectoryFormat {
        match self {
            Self::Strings | Self::Collections | Self::Entities => DirectoryFormat::CLEAN,
            Self::Pages => DirectoryFormat(4),
            Self::Supervision => DirectoryFormat(5),
            Self::Catalog => DirectoryFormat(6),
            Self::Ring => DirectoryFormat(7),
            Self::Chunks => DirectoryFormat(8),
            Self::Multicast => DirectoryFormat(9),
            Self::Groups | Self::Runs => DirectoryFormat(10),
            Self::Tables | Self::Forwarding => DirectoryFormat(11),
            Self::IdempotencyTables
            | Self::Delegation
            | Self::FieldDigests
            | Self::Seniority
            | Self::TypedJobs => DirectoryFormat(12),
        }
    }
}

/// A [`DataFormat`], or a number that a peer has reported.
pub trait WireFormat {
    /// See [`DataFormat::wire`].
    fn wire_number(self) -> u32;
}

impl WireFormat for DataFormat {
    fn wire_number(self) -> u32 {
        self.wire()
    }
}

impl WireFormat for u32 {
    fn wire_number(self) -> u32 {
        self
    }
}

/// The field `format` of `identity.toml`. A release refuses a number that it does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DirectoryFormat(u32);

impl DirectoryFormat {
    /// The lowest number after a clean shutdown, when the storage engine has every commit.
    pub const CLEAN: DirectoryFormat = DirectoryFormat(1);
    /// The lowest number while a node runs. Older releases would ignore the commit log.
    pub const RUNNING: DirectoryFormat = DirectoryFormat(3);

    /// The number, for error messages.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::DataFormat::*;

    #[test]
    fn the_numbers_never_change() {
        let formats = [
            Strings,
            Collections,
            Entities,
            Pages,
            Supervision,
            Catalog,
            Ring,
            Chunks,
            Multicast,
            Groups,
            Runs,
            Tables,
            Forwarding,
            IdempotencyTables,
            Delegation,
            FieldDigests,
            Seniority,
            TypedJobs,
        ];
        // A new format does not compile until it has an arm here. Add it to `formats`, too.
        let numbers = |format| match format {
            Strings => (0, 1),
            Collections => (1, 1),
            Entities => (2, 1),
            Pages => (3, 4),
            Supervision => (4, 5),
            Catalog => (5, 6),
            Ring => (6, 7),
            Chunks => (7, 8),
            Multicast => (8, 9),
            Groups => (9, 10),
            Runs => (10, 10),
            Tables => (11, 11),
            Forwarding => (12, 11),
            IdempotencyTables => (13, 12),
            Delegation => (14, 12),
            FieldDigests => (15, 12),
            Seniority => (16, 12),
            TypedJobs => (17, 12),
        };
        for format in formats {
            assert_eq!((format.wire(), format.directory().0), numbers(format), "{format:?}");
        }
        assert!(formats.map(|it| it.wire()).into_iter().eq(0..=super::DataFormat::NEWEST.wire()));
        assert_eq!(super::DirectoryFormat::RUNNING.0, 3);
    }
}
