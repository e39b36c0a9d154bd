//! How much headroom a replica's disk has, and what the replica stores while that is short.
//!
//! The store gives disk back by writing: it merges files into new ones and removes the old ones afterwards. A disk
//! that is filled to its end can therefore not even be freed by deleting, and a write that fails ends the node. So
//! a reserve is kept for the store itself ([`DiskFigures::reserve`]), and new values wait until it is free again.
//!
//! | headroom | what the replica stores |
//! |---|---|
//! | [`Headroom::Ample`], [`Headroom::Scarce`] | everything |
//! | [`Headroom::Low`] | deletions, and what makes a value shorter or leaves it as it is |
//! | [`Headroom::Spent`] | no record of any kind |
//!
//! What a replica does not store it does not vote for, so the rules of the register hold without a word about disks:
//! a replica without headroom is one more that may be silent.
//!
//! Caveat: the figures are of the moment in which they were taken. Other programs write to the same disk.

use crate::{
    message::status::Disk,
    record::{Datum, Record},
};

/// The most that is kept for the store: its largest merge, of one file of 64 MiB with those below it, a dozen as a
/// rule, beside another whose old files are still there.
pub const RESERVE_MAX: u64 = 2 << 30;

/// A store up to this size is merged as a whole in some seconds.
const SMALL_MAX: u64 = 1 << 30;

/// The least that is kept for the store: the log, which a start after a crash writes anew, and the rows in memory,
/// which are flushed beside a merge. On a small disk it is one part in [`LEAST_PART`] of the disk.
pub const RESERVE_LEAST: u64 = 64 << 20;

/// See [`RESERVE_LEAST`].
pub const LEAST_PART: u64 = 8;

/// What is written while the rows in memory are flushed, and their index.
const SLACK_BYTES: u64 = 8 << 20;

/// Below one part in so many of the reserve nothing at all is stored.
const SPENT_PART: u64 = 8;

/// What was measured of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DiskFigures {
    /// Its size, bytes.
    pub size: u64,
    /// Of these, free for this user.
    pub free: u64,
    /// What the store's files take beside logs and journals.
    pub files: u64,
    /// Rows that are in memory and in a log, and not yet in these files.
    pub memory: u64,
}

impl DiskFigures {
    /// Bytes that are kept free for the store itself. The rows in memory are flushed, and a merge writes them once more
    /// with what the files hold, so a small store needs little more than its own size.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        (self.files + 2 * self.memory + self.least()).min(RESERVE_MAX)
    }

    fn least(&self) -> u64 {
        RESERVE_LEAST.min(self.size / LEAST_PART)
    }
}

impl DiskFigures {
    /// Whether a merge of the whole store is worth its while, where so many bytes of values were deleted. While the disk
    /// is short of room a sixteenth of the files is worth it, else a quarter of a store that is small.
    #[must_use]
    pub fn is_merge_worth(&self, headroom: Headroom, deleted: u64) -> bool {
        if headroom.is_short() {
            return deleted >= (self.files / 16).max(1 << 20);
        }
        deleted >= (self.files / 4).max(16 << 20) && self.is_small()
    }

    /// Whether a look at all rows, or a merge of them, takes some seconds and no more.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.files <= SMALL_MAX
    }

    /// Whether there is room for it: it writes what is left before it gives anything back, and must not take the last.
    #[must_use]
    pub fn bears_merge(&self, deleted: u64) -> bool {
        self.memory + self.files.saturating_sub(deleted) + self.least() <= self.free
    }

    /// Whether there is room for the rows that are still in memory.
    #[must_use]
    pub fn bears_flush(&self) -> bool {
        self.memory + SLACK_BYTES <= self.free
    }
}

/// The headroom of a disk, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Headroom {
    /// Nothing to be said; also where nothing was measured.
    #[default]
    Ample,
    /// Less than twice the reserve is free.
    Scarce,
    /// Less than the reserve is free.
    Low,
    /// Next to nothing is free: a write could fail, and a write that fails ends the node.
    Spent,
}

impl Headroom {
    /// What follows from new figures. It becomes worse at once. It becomes better once a fifth of what is free could go
    /// again: a disk at the very edge would else go back and forth with every merge.
    #[must_use]
    pub fn after(self, figures: &DiskFigures) -> Headroom {
        if figures.size == 0 {
            return Headroom::Ample;
        }
        let reserve = figures.reserve();
        let with = |free: u64| match free {
            free if free < reserve / SPENT_PART => Headroom::Spent,
            free if free < reserve => Headroom::Low,
            free if free < reserve.saturating_mul(2) => Headroom::Scarce,
            _ => Headroom::Ample,
        };
        with(figures.free).max(with(figures.free - figures.free / 5).min(self))
    }

    /// Whether new values wait.
    #[must_use]
    pub fn is_short(self) -> bool {
        self >= Headroom::Low
    }

    /// What the peers are told.
    #[must_use]
    pub fn told(self) -> Disk {
        match self {
            Headroom::Ample => Disk::Room,
            Headroom::Scarce => Disk::Short,
            Headroom::Low | Headroom::Spent => Disk::Full,
        }
    }

    /// Whether a replica takes `record` in the place of what it has `stored`.
    #[must_use]
    pub fn takes(self, record: &Record, stored: Option<&Record>) -> bool {
        match self {
            Headroom::Ample | Headroom::Scarce => true,
            Headroom::Spent => false,
            Headroom::Low => record.datum.value().is_none_or(|new| {
                let old = stored.and_then(|stored| stored.datum.value());
                let intends = |stored: &Record| matches!(&stored.datum, Datum::Held(held) if held.intends(new));
                // What a transaction has begun is finished: its new value lies there already.
                old.is_some_and(|old| new.len() < old.len() || new == old)
                    || stored.is_some_and(intends)
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Value;

    const MIB: u64 = 1 << 20;

    fn disk(size: u64, free: u64, files: u64) -> DiskFigures {
        DiskFigures { size: size * MIB, free: free * MIB, files: files * MIB, memory: 0 }
    }

    fn record(value: Option<&str>) -> Record {
        let live = |value: &str| Datum::Live { value: Value::from(value), expires_at: None };
        let datum = value.map_or(Datum::Tombstone { at: 1 }, live);
        Record { stamp: Default::default(), datum, recent: Default::default() }
    }

    #[test]
    fn reserve_is_what_a_merge_may_write_within_what_the_disk_bears() {
        for (size, files, reserve) in [
            (256, 0, 32),
            (256, 100, 132),
            (4_096, 0, 64),
            (4_096, 700, 764),
            (1_000_000, 500_000, 2_048),
        ] {
            assert_eq!(disk(size, 0, files).reserve(), reserve * MIB, "{size} MiB, {files} MiB");
        }
        let with_memory = DiskFigures { memory: 16 * MIB, ..disk(256, 0, 100) };
        assert_eq!(with_memory.reserve(), 164 * MIB);
    }

    #[test]
    fn headroom_is_worse_at_once_and_better_with_something_to_spare() {
        let mut now = Headroom::default();
        for (free, expected) in [
            (500, Headroom::Ample),
            (199, Headroom::Scarce),
            (99, Headroom::Low),
            (101, Headroom::Low),
            (124, Headroom::Low),
            (126, Headroom::Scarce),
            (11, Headroom::Spent),
            (13, Headroom::Spent),
            (90, Headroom::Low),
            (249, Headroom::Scarce),
            (251, Headroom::Ample),
        ] {
            // The reserve is 100 MiB.
            now = now.after(&disk(1_000, free, 36));
            assert_eq!(now, expected, "{free} MiB free");
        }
        assert_eq!(Headroom::Low.after(&DiskFigures::default()), Headroom::Ample, "not measured");
    }

    #[test]
    fn low_headroom_takes_what_gives_room_back() {
        let (long, short) = (record(Some("longer")), record(Some("short")));
        let (other, gone) = (record(Some("again!")), record(None));
        for (new, stored, takes) in [
            (&long, None, false),
            (&long, Some(&gone), false),
            (&long, Some(&short), false),
            (&other, Some(&long), false),
            (&long, Some(&long), true),
            (&short, Some(&long), true),
            (&gone, Some(&long), true),
            (&gone, None, true),
        ] {
            assert_eq!(Headroom::Low.takes(new, stored), takes, "{new} for {stored:?}");
            assert!(Headroom::Scarce.takes(new, stored));
            assert!(!Headroom::Spent.takes(new, stored));
        }
    }
    #[test]
    fn store_is_merged_where_that_gives_much_back_and_there_is_room_for_it() {
        for (files, deleted, headroom, worth) in [
            (100, 6, Headroom::Low, false),
            (100, 7, Headroom::Low, true),
            (100, 7, Headroom::Scarce, false),
            (100, 25, Headroom::Ample, true),
            (10, 10, Headroom::Ample, false),
            (2_000, 2_000, Headroom::Ample, false),
            (2_000, 125, Headroom::Spent, true),
        ] {
            let worth_it = disk(4_096, 50, files).is_merge_worth(headroom, deleted * MIB);
            assert_eq!(worth_it, worth, "{deleted} of {files} MiB, {headroom:?}");
        }
        assert!(!disk(256, 78, 100).bears_merge(53 * MIB));
        assert!(disk(256, 78, 100).bears_merge(54 * MIB));
    }
}
