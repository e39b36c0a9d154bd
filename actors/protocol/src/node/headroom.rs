//! Disk headroom: decides what a replica stores, depending on its free disk space.
//!
//! The store frees space by compaction, which writes new files before it removes the old ones. So
//! deletions cannot free a completely full disk, and a failed write stops the node. A
//! [reserve](DiskUsage::reserve) is therefore kept for the store's own use.
//!
//! | headroom | the replica stores |
//! |---|---|
//! | [`Headroom::Ample`], [`Headroom::Scarce`] | everything |
//! | [`Headroom::Low`] | deletions, shorter or unchanged values, and commits of stored intents |
//! | [`Headroom::Exhausted`] | nothing |
//!
//! While full disks leave a key without a quorum, half of the reserve serves to
//! [drain](DiskUsage::allows_draining) its collection.
//!
//! A replica does not vote for a record that it does not store. To the register it is just an
//! unresponsive replica, so safety does not depend on disk space.
//!
//! Caveat: a measurement can be out of date, because other programs write to the same disk.

use crate::{
    message::status::Disk,
    record::{Datum, Record},
};

/// Upper limit on the reserve. It covers the largest compaction (one 64 MiB file and about a dozen
/// files of the next level) together with a second one.
pub const RESERVE_MAX: u64 = 2 << 30;

/// A store up to this size can be fully compacted in a few seconds.
const SMALL_MAX: u64 = 1 << 30;

/// The smallest reserve. It covers the commit log, which crash recovery rewrites, and a memtable
/// flush during a compaction.
pub const RESERVE_MIN: u64 = 64 << 20;

/// On a small disk, the minimum reserve shrinks to the disk's size divided by this.
pub const SMALL_DISK_DIVISOR: u64 = 8;

/// Allowance for the index of a flushed memtable, and for writes during the flush.
const SLACK_BYTES: u64 = 8 << 20;

/// The most free space that a better [`Headroom`] needs beyond its threshold.
const HYSTERESIS_MAX: u64 = 128 << 20;

/// Nothing is stored if the free space is below the reserve divided by this.
const EXHAUSTED_DIVISOR: u64 = 8;

/// A measurement of the disk and the store, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DiskUsage {
    pub size: u64,
    /// Space available to this user.
    pub free: u64,
    /// The store's files, excluding logs and journals.
    pub files: u64,
    /// The size of the rows in the memtable, which are logged but not yet flushed.
    pub memory: u64,
    /// The number of other nodes of the cluster that have their stores on this disk.
    pub neighbors: u64,
}

impl DiskUsage {
    /// The bytes to keep free for the store itself: enough to flush the memtable, and then to
    /// compact the flushed rows together with all files. Neighbors replicate the same keys, so they
    /// need about as much at the same time.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        let per_store = self.files + 2 * self.memory;
        (per_store * (1 + self.neighbors) + self.min_reserve()).min(RESERVE_MAX)
    }

    /// Whether a nearly full replica stores `record` even if it is larger than the stored one,
    /// given that routers refuse to grow its key. A pop leaves a larger record if the replica has
    /// missed pushes, and a stream's delivery adds a pending entry. Without these writes, consumers
    /// could not drain the queue that has filled the disk.
    #[must_use]
    pub fn allows_draining(&self, record: &Record) -> bool {
        let datum = record.datum.committed();
        matches!(datum, Datum::Packed { .. } | Datum::Paged { kind: Some(_), .. })
            && !has_draft_pages(record)
            && self.free >= datum.draining_reserve(DiskUsage { neighbors: 0, ..*self }.reserve())
    }

    fn min_reserve(&self) -> u64 {
        RESERVE_MIN.min(self.size / SMALL_DISK_DIVISOR)
    }
}

impl DiskUsage {
    /// Whether a pass over all tables is worthwhile after `deleted` bytes of values were deleted. If
    /// space is low, `deleted` must reach 1/16 of the files' size. Otherwise it must reach 1/4, and
    /// the store must be small or [mostly deleted](DiskUsage::is_mostly_deleted).
    #[must_use]
    pub fn is_compaction_worthwhile(&self, headroom: Headroom, deleted: u64) -> bool {
        if headroom.is_short() {
            return deleted >= (self.files / 16).max(1 << 20);
        }
        deleted >= (self.files / 4).max(16 << 20) && self.is_small()
            || self.is_mostly_deleted(deleted)
    }

    /// Whether rewriting all tables would free more bytes than it writes, and at least 64 MiB.
    #[must_use]
    pub fn is_mostly_deleted(&self, deleted: u64) -> bool {
        deleted >= (self.files / 2).max(64 << 20)
    }

    /// Whether a scan or a compaction of all rows takes only a few seconds.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.files <= SMALL_MAX
    }

    /// Whether the disk has space to compact `files`, which writes all remaining data before it
    /// frees any space, and must leave the minimum reserve free.
    #[must_use]
    pub fn fits_compaction(&self, deleted: u64) -> bool {
        self.memory + self.files.saturating_sub(deleted) + self.min_reserve() <= self.free
    }

    /// Whether to rewrite a table of `bytes` without its `garbage`. That must be 1/16 of the table, or
    /// 1/64 if space is scarce, and the rest must fit.
    #[must_use]
    pub fn is_rewrite_worthwhile(&self, bytes: u64, garbage: u64) -> bool {
        let divisor = if self.free < 2 * self.reserve() { 64 } else { 16 };
        let fits = DiskUsage { files: bytes, ..*self }.fits_compaction(garbage);
        garbage >= bytes / divisor && (fits || bytes.saturating_sub(garbage) <= self.free / 4)
    }

    #[must_use]
    pub fn fits_flush(&self) -> bool {
        self.memory + SLACK_BYTES <= self.free
    }
}

/// A disk's free space relative to the reserve, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Headroom {
    /// At least twice the reserve is free, or the disk has not been measured.
    #[default]
    Ample,
    /// Less than twice the reserve is free.
    Scarce,
    /// Less than the reserve is free.
    Low,
    /// Almost nothing is free. A write could fail, which would stop the node.
    Exhausted,
}

impl Headroom {
    /// The headroom after a new measurement. It worsens immediately, but improves only when the
    /// free space is 25 % or 128 MiB above the threshold. Otherwise it could flap with each rewrite.
    #[must_use]
    pub fn after(self, usage: &DiskUsage) -> Headroom {
        if usage.size == 0 {
            return Headroom::Ample;
        }
        let reserve = usage.reserve();
        let with = |free: u64| match free {
            free if free < reserve / EXHAUSTED_DIVISOR => Headroom::Exhausted,
            free if free < reserve => Headroom::Low,
            free if free < reserve.saturating_mul(2) => Headroom::Scarce,
            _ => Headroom::Ample,
        };
        with(usage.free).max(with(usage.free - (usage.free / 5).min(HYSTERESIS_MAX)).min(self))
    }

    /// Whether the replica refuses new values.
    #[must_use]
    pub fn is_short(self) -> bool {
        self >= Headroom::Low
    }

    /// The disk state to report to peers.
    #[must_use]
    pub fn disk_state(self) -> Disk {
        match self {
            Headroom::Ample => Disk::Ample,
            Headroom::Scarce => Disk::Short,
            Headroom::Low | Headroom::Exhausted => Disk::Full,
        }
    }

    /// Whether a replica with this headroom replaces `stored` with `record`.
    #[must_use]
    pub fn admits(self, record: &Record, stored: Option<&Record>) -> bool {
        match self {
            Headroom::Ample | Headroom::Scarce => true,
            Headroom::Exhausted => false,
            Headroom::Low if has_draft_pages(record) => false,
            Headroom::Low => {
                let new = &record.datum;
                let frees_or_keeps = |old: &Datum| {
                    new.stored_bytes() < old.stored_bytes()
                        || new.has_same_value(old)
                        // A transaction may commit, because its intent holds the new value already.
                        || matches!(old, Datum::Locked(locked) if locked.intends(new))
                };
                new.value().is_none() || stored.is_some_and(|stored| frees_or_keeps(&stored.datum))
            }
        }
    }
}

fn has_draft_pages(record: &Record) -> bool {
    record.new_pages().iter().any(|(name, _)| name.is_draft())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Value;
    use simpledynamo_data::value::{CollectionType, group_header::GROUP_KIND, root::PagedRoot};

    const MIB: u64 = 1 << 20;

    fn disk(size: u64, free: u64, files: u64) -> DiskUsage {
        DiskUsage { size: size * MIB, free: free * MIB, files: files * MIB, ..DiskUsage::default() }
    }

    fn record(value: Option<&str>) -> Record {
        let live = |value: &str| Datum::Live { value: Value::from(value), expires_at: None };
        let datum = value.map_or(Datum::Tombstone { at: 1 }, live);
        Record { stamp: Default::default(), datum, dedup: Default::default(), pages: None }
    }

    #[test]
    fn reserve_covers_a_compaction_within_its_limits() {
        for (size, files, reserve) in [
            (256, 0, 32),
            (256, 100, 132),
            (4_096, 0, 64),
            (4_096, 700, 764),
            (1_000_000, 500_000, 2_048),
        ] {
            assert_eq!(disk(size, 0, files).reserve(), reserve * MIB, "{size} MiB, {files} MiB");
        }
        let with_memory = DiskUsage { memory: 16 * MIB, ..disk(256, 0, 100) };
        assert_eq!(with_memory.reserve(), 164 * MIB);
        assert_eq!(DiskUsage { neighbors: 2, ..with_memory }.reserve(), 428 * MIB);
    }

    #[test]
    fn headroom_worsens_immediately_and_improves_with_hysteresis() {
        let mut now = Headroom::default();
        for (free, expected) in [
            (500, Headroom::Ample),
            (199, Headroom::Scarce),
            (99, Headroom::Low),
            (101, Headroom::Low),
            (124, Headroom::Low),
            (126, Headroom::Scarce),
            (11, Headroom::Exhausted),
            (13, Headroom::Exhausted),
            (90, Headroom::Low),
            (249, Headroom::Scarce),
            (251, Headroom::Ample),
        ] {
            // The reserve is 100 MiB.
            now = now.after(&disk(1_000, free, 36));
            assert_eq!(now, expected, "{free} MiB free");
        }
        assert_eq!(Headroom::Low.after(&DiskUsage::default()), Headroom::Ample, "not measured");
    }

    #[test]
    fn low_headroom_admits_only_records_that_need_no_space() {
        let (long, short) = (record(Some("longer")), record(Some("short")));
        let (other, gone) = (record(Some("again!")), record(None));
        for (new, stored, admits) in [
            (&long, None, false),
            (&long, Some(&gone), false),
            (&long, Some(&short), false),
            (&other, Some(&long), false),
            (&long, Some(&long), true),
            (&short, Some(&long), true),
            (&gone, Some(&long), true),
            (&gone, None, true),
        ] {
            assert_eq!(Headroom::Low.admits(new, stored), admits, "{new} for {stored:?}");
            assert!(Headroom::Scarce.admits(new, stored));
            assert!(!Headroom::Exhausted.admits(new, stored));
        }
    }

    #[test]
    fn only_collections_drain_and_only_down_to_half_the_reserve() {
        let (kind, value) = (CollectionType::List, Value::from("packed"));
        let list =
            Record { datum: Datum::Packed { kind, value, expires_at: None }, ..record(None) };
        // The reserve is 100 MiB.
        assert!(disk(1_000, 50, 36).allows_draining(&list));
        assert!(!disk(1_000, 49, 36).allows_draining(&list));
        assert!(!disk(1_000, 50, 36).allows_draining(&record(Some("a string"))));
    }

    #[test]
    fn a_key_group_drains_down_to_a_quarter_of_the_reserve() {
        let root = PagedRoot { header: "".into(), trees: Vec::new(), copied_from: None };
        let datum = Datum::Paged { kind: GROUP_KIND, root: root.into(), expires_at: None };
        let group = Record { datum, ..record(None) };
        // The reserve is 100 MiB.
        assert!(disk(1_000, 25, 36).allows_draining(&group));
        assert!(!disk(1_000, 24, 36).allows_draining(&group));
    }

    #[test]
    fn compaction_must_free_enough_space_and_fit() {
        for (files, deleted, headroom, worth) in [
            (100, 6, Headroom::Low, false),
            (100, 7, Headroom::Low, true),
            (100, 7, Headroom::Scarce, false),
            (100, 25, Headroom::Ample, true),
            (10, 10, Headroom::Ample, false),
            (2_000, 999, Headroom::Ample, false),
            (2_000, 1_000, Headroom::Ample, true),
            (2_000, 125, Headroom::Exhausted, true),
        ] {
            let worth_it = disk(4_096, 50, files).is_compaction_worthwhile(headroom, deleted * MIB);
            assert_eq!(worth_it, worth, "{deleted} of {files} MiB, {headroom:?}");
        }
        assert!(!disk(256, 78, 100).fits_compaction(53 * MIB));
        assert!(disk(256, 78, 100).fits_compaction(54 * MIB));
    }

    #[test]
    fn a_large_store_needs_space_for_one_table_and_recovers_after_a_few() {
        let is_rewritten = |free, garbage| {
            disk(200_000, free, 100_000).is_rewrite_worthwhile(64 * MIB, garbage * MIB)
        };
        assert!(is_rewritten(127, 1) && is_rewritten(9_000, 4) && is_rewritten(8, 63));
        assert!(!is_rewritten(126, 1) && !is_rewritten(9_000, 3));
        assert_eq!(Headroom::Low.after(&disk(200_000, 2_176, 100_000)), Headroom::Scarce);
    }
}
