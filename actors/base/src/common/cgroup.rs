//! The memory and processor limits of this process's control group, as in a container or a systemd unit.

use crate::platform::procfs;
use std::{fs, path::Path};

/// The tightest values of a group and its ancestors, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit {
    pub limit: u64,
    /// The limit minus the anonymous memory. The kernel can reclaim the page cache.
    pub free: u64,
}

/// Version 1 reports "no limit" as a larger number.
const LIMIT_MAX: u64 = 1 << 60;

/// Returns `None` if there is no limit.
#[must_use]
pub fn memory() -> Option<MemoryLimit> {
    memory_of(&procfs::read("self/cgroup")?, Path::new("/sys/fs/cgroup"))
}

fn memory_of(groups: &str, root: &Path) -> Option<MemoryLimit> {
    let group = |prefix| groups.lines().find_map(|line| Some(line.split_once(prefix)?.1));
    let (root, group, limit_file, used_field) = match group(":memory:/") {
        Some(group) => (root.join("memory"), group, "memory.limit_in_bytes", "total_rss "),
        None => (root.to_owned(), group("0::/")?, "memory.max", "anon "),
    };
    let limits = Path::new(group).ancestors().filter_map(|group| {
        let read = |file| fs::read_to_string(root.join(group).join(file)).ok();
        let limit = read(limit_file)?.trim().parse().ok().filter(|limit| *limit < LIMIT_MAX)?;
        let stat = read("memory.stat").unwrap_or_default();
        let used = stat.lines().find_map(|line| line.strip_prefix(used_field)?.parse().ok());
        Some(MemoryLimit { limit, free: limit.saturating_sub(used.unwrap_or(0)) })
    });
    limits.reduce(|a, b| MemoryLimit { limit: a.limit.min(b.limit), free: a.free.min(b.free) })
}

/// Whether the kernel stops all threads once they have used a share of processor time.
#[must_use]
pub fn has_processor_quota() -> bool {
    procfs::read("self/cgroup").is_some_and(|it| has_quota(&it, Path::new("/sys/fs/cgroup")))
}

fn has_quota(groups: &str, root: &Path) -> bool {
    let group = |prefix| groups.lines().find_map(|line| Some(line.split_once(prefix)?.1));
    let (root, group, file) = match group(":cpu,cpuacct:/").or_else(|| group(":cpu:/")) {
        Some(group) => (root.join("cpu"), group, "cpu.cfs_quota_us"),
        None => (root.to_owned(), group("0::/").unwrap_or_default(), "cpu.max"),
    };
    // The versions report "no quota" as -1 and as `max`.
    Path::new(group).ancestors().any(|group| {
        let quota = fs::read_to_string(root.join(group).join(file));
        quota.is_ok_and(|it| it.starts_with(|first: char| first.is_ascii_digit()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tightest_ancestor_counts_in_both_versions() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/memory.max", "900\n"),
            ("a/memory.stat", "anon_thp 1\nanon 800\n"),
            ("a/b/memory.max", "500\n"),
            ("c/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/d/memory.limit_in_bytes", "70\n"),
            ("memory/d/memory.stat", "rss 1\ntotal_rss 30\n"),
            ("a/cpu.max", "100000 100000\n"),
            ("c/cpu.max", "max 100000\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/d/cpu.cfs_quota_us", "50000\n"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let of = |groups| memory_of(groups, root.path()).map(|it| (it.limit, it.free));
        assert_eq!([of("0::/a/b"), of("4:memory:/d/e\n0::/")], [Some((500, 100)), Some((70, 40))]);
        assert_eq!([of("0::/c"), of("4:memory:/"), of("")], [None; 3]);
        let groups = ["0::/a/b", "3:cpu,cpuacct:/d\n0::/", "0::/c", "3:cpu:/\n0::/a", ""];
        assert_eq!(groups.map(|it| has_quota(it, root.path())), [true, true, false, false, false]);
    }
}
