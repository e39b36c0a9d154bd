//! The commit log on damaged, torn and reused segments.

use super::*;
use std::collections::BTreeMap;

/// A log whose commits each set the row "same" and a row of their own to the commit's number.
struct Sample {
    dir: tempfile::TempDir,
    log: CommitLog,
    last: u64,
}

impl Sample {
    fn new(method: SyncMethod) -> Sample {
        let dir = tempfile::tempdir().unwrap();
        let (log, spare) = CommitLog::begin(dir.path(), 0, method).unwrap();
        assert!(spare.is_none());
        Sample { dir, log, last: 0 }
    }

    fn commit(&mut self, commits: u64, durability: Durability) {
        for number in self.last + 1..=self.last + commits {
            let mut frame = Frame::default();
            frame.clear();
            frame.set(b"same", &number.to_le_bytes()).unwrap();
            frame.set(format!("row {number}").as_bytes(), &number.to_le_bytes()).unwrap();
            self.log.append(&mut frame, (number, self.last), durability).unwrap();
            self.last = number;
        }
    }

    /// Goes on in another segment. It is new, or has been used before and the engine has the commits up to the number.
    /// Returns the one that is left.
    fn turn(&mut self, used: Option<(&Path, u64)>) -> PathBuf {
        let spare = match used {
            Some((path, held)) => Spare(Segment::reuse(path, Head::new(held).unwrap()).unwrap()),
            None => self.log.next_place().make(1 << 16, 0, &|| true).unwrap(),
        };
        self.log.turn(spare).0.path().into()
    }

    /// The last commit that is found where the engine has all up to `held`.
    fn read(&self, held: u64, broken: bool) -> Result<u64, StoreError> {
        let mut rows = BTreeMap::new();
        let last = read(self.dir.path(), held, broken, &mut |key, value| {
            let number = u64::from_le_bytes(value.unwrap().try_into().unwrap());
            rows.insert(key.to_vec(), number);
        })?;
        let mut expected: BTreeMap<_, _> = (held + 1..=last)
            .map(|number| (format!("row {number}").into_bytes(), number))
            .collect();
        if last > held {
            expected.insert(b"same".to_vec(), last);
        }
        assert_eq!(rows, expected);
        Ok(last)
    }
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let before = fs::read(path).unwrap();
    let mut bytes = before.clone();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
    before
}

/// Where the frames of a segment begin.
fn frames(path: &Path) -> Vec<usize> {
    let segment = fs::read(path).unwrap();
    let seed = Head::read(&segment).unwrap().seed;
    let places = (BLOCK_BYTES..segment.len()).step_by(8);
    places.filter(|at| frame::numbers_at(&segment, *at, seed).is_some()).collect()
}

#[test]
fn segments_that_are_used_again_show_only_their_present_commits() {
    for case @ (durability, method) in [
        (Durability::Sync, SyncMethod::Direct),
        (Durability::Sync, SyncMethod::Fdatasync),
        (Durability::Os, SyncMethod::Direct),
    ] {
        let mut sample = Sample::new(method);
        sample.commit(10, durability);
        let first = sample.turn(None);
        sample.commit(10, durability);
        assert_eq!(sample.read(0, false).unwrap(), 20);
        // The engine has the first ten now.
        let second = sample.turn(Some((&first, 10)));
        assert_eq!(sample.read(10, false).unwrap(), 20);
        sample.commit(3, durability);
        assert_eq!(sample.read(10, false).unwrap(), 23);
        assert_eq!(sample.read(22, false).unwrap(), 23);

        // Behind the last commit lie frames of the first use. They are no commits that follow.
        let last = *frames(&first).last().unwrap();
        let whole = edit(&first, |bytes| bytes[last + 40] ^= 1);
        assert_eq!(sample.read(10, false).unwrap(), 22, "{case:?}: the last write is torn");
        fs::write(&first, &whole).unwrap();
        for damage in [frames(&first)[1], frames(&first)[1] + 40] {
            edit(&first, |bytes| bytes[damage] ^= 1);
            assert!(sample.read(10, false).unwrap_err().is_corrupt(), "{case:?}: in the middle");
            assert_eq!(sample.read(10, true).unwrap(), 21, "{case:?}: a learner keeps the rest");
            fs::write(&first, &whole).unwrap();
        }
        assert!(sample.read(5, false).unwrap_err().is_corrupt(), "the engine has lost some");
        let (from, to) = (frames(&second)[4], frames(&second)[6]);
        let whole = edit(&second, |bytes| bytes[from..to].fill(0));
        assert!(sample.read(10, false).unwrap_err().is_corrupt(), "{case:?}: zeros");
        assert_eq!(sample.read(16, false).unwrap(), 23, "{case:?}: the engine has them");
        fs::write(&second, whole).unwrap();
        fs::remove_file(&second).unwrap();
        let missing = sample.read(10, false).unwrap_err().to_string();
        assert!(missing.contains("commit 20 is missing behind commit 10"), "{missing}");
    }
}

#[test]
fn synced_and_unsynced_commits_may_follow_each_other() {
    let mut sample = Sample::new(SyncMethod::Direct);
    for durability in [Durability::Os, Durability::Sync, Durability::Sync, Durability::Os] {
        sample.commit(3, durability);
    }
    assert_eq!(sample.read(0, false).unwrap(), 12);
    sample.log.sync().unwrap();
    sample.commit(1, Durability::Sync);
    assert_eq!(sample.read(5, false).unwrap(), 13);
}

/// A disk that loses power may destroy the whole block that it writes.
#[test]
fn a_torn_block_takes_no_synced_commit_along() {
    for method in [SyncMethod::Direct, SyncMethod::Fdatasync] {
        for first in [Durability::Sync, Durability::Os] {
            for torn in [Durability::Sync, Durability::Os] {
                let mut sample = Sample::new(method);
                sample.commit(9, first);
                sample.commit(1, Durability::Sync);
                sample.commit(1, torn);
                let path = sample.log.current.path();
                let block = frames(path).last().unwrap() / BLOCK_BYTES * BLOCK_BYTES;
                edit(path, |bytes| bytes[block..].fill(0xa5));
                assert_eq!(sample.read(0, false).unwrap(), 10, "{method:?}, {first:?}, {torn:?}");
            }
        }
    }
}

#[test]
fn commits_of_any_length_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = CommitLog::begin(dir.path(), 0, SyncMethod::Direct).unwrap();
    let lengths = [1, 7, 4_090, 4_096, 100_000, (1 << 20) + 1, 3];
    for (before, length) in lengths.into_iter().enumerate() {
        let mut frame = Frame::default();
        frame.clear();
        frame.set(b"removed", b"").unwrap();
        frame.set(&[b'k'; 65_535], &vec![b'v'; length]).unwrap();
        let before = before as u64;
        log.append(&mut frame, (before + 1, before), Durability::Sync).unwrap();
    }
    let mut found = Vec::new();
    let mut visit = |key: &[u8], value: Option<&[u8]>| {
        if key.len() == 65_535 {
            found.push(value.unwrap().len());
        }
    };
    assert_eq!(read(dir.path(), 0, false, &mut visit).unwrap(), 7);
    assert_eq!(found, lengths);
}

#[test]
fn frames_have_the_bytes_they_always_had() {
    let mut frame = Frame::default();
    frame.clear();
    frame.set(b"k", b"value").unwrap();
    let bytes = frame.seal(7, 3, 2).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = "030000000000000002000000000000000c0000007bf8a7cba5c4f5826053661d\
                    0100050000006b76616c756500000000";
    assert_eq!(hex, expected);
}
