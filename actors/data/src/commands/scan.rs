//! Collection scans: `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A small collection is returned in one page. Otherwise the elements are ordered by the hash of
//! their names, and the cursor is the next hash, even if the collection shrinks meanwhile. An
//! element that exists throughout the scan is therefore always returned, and nodes keep no scan
//! state.

use crate::{
    common::{
        args::{self, Failure},
        glob,
    },
    frame::Frame,
};
use bytes::Bytes;

/// The size up to which a collection is returned in one page.
const SINGLE_PAGE_MAX: usize = 512;
const DEFAULT_COUNT: usize = 10;

pub(super) struct ElementScan {
    cursor: u64,
    count: usize,
    pattern: Option<Bytes>,
}

impl ElementScan {
    /// Parses `CURSOR [MATCH pattern] [COUNT count]`.
    pub(super) fn parse(input: &[Bytes]) -> Result<ElementScan, Failure> {
        let [cursor, options @ ..] = input else { return Err(args::SYNTAX) };
        let cursor = std::str::from_utf8(cursor).ok().and_then(|cursor| cursor.parse().ok());
        let mut scan = ElementScan {
            cursor: cursor.ok_or("ERR invalid cursor")?,
            count: DEFAULT_COUNT,
            pattern: None,
        };
        let (pairs, odd) = options.as_chunks::<2>();
        for [option, given] in pairs {
            if args::is(option, "COUNT") {
                let count = args::need_integer(given)?;
                scan.count =
                    usize::try_from(count).ok().filter(|count| *count > 0).ok_or(args::SYNTAX)?;
            } else if args::is(option, "MATCH") {
                glob::check_length(given.len())?;
                scan.pattern = Some(given.clone());
            } else {
                return Err(args::SYNTAX);
            }
        }
        if odd.is_empty() { Ok(scan) } else { Err(args::SYNTAX) }
    }

    /// Returns the next page. `render` appends one element to the reply.
    pub(super) fn step<T>(
        &self,
        all: impl ExactSizeIterator<Item = T>,
        name: impl Fn(&T) -> &Bytes,
        render: impl Fn(&T, &mut Vec<Frame>),
    ) -> Frame {
        let mut chosen: Vec<(u64, T)>;
        let mut next = 0;
        if self.cursor == 0 && all.len() <= SINGLE_PAGE_MAX {
            chosen = all.map(|element| (0, element)).collect();
        } else {
            let hashed = all.map(|element| (scan_hash(name(&element)), element));
            chosen = hashed.filter(|(at, _)| *at >= self.cursor).collect();
            chosen.sort_by_key(|(at, _)| *at);
            // Elements with equal hashes stay in one page.
            let mut end = self.count.min(chosen.len());
            while end > 0
                && chosen.get(end).map(|last| last.0) == chosen.get(end - 1).map(|last| last.0)
            {
                end += 1;
            }
            next = chosen.get(end).map_or(0, |(at, _)| *at);
            chosen.truncate(end);
        }
        let mut elements = Vec::new();
        let mut matcher = self.pattern.as_ref().map(|pattern| glob::Matcher::new(pattern, false));
        for (_, element) in &chosen {
            if matcher.as_mut().is_none_or(|matcher| matcher.matches(name(element))) {
                render(element, &mut elements);
            }
        }
        Frame::Array(vec![Frame::text(next.to_string()), Frame::Array(elements)])
    }
}

/// Returns a name's position in the scan order: its folded FNV-1a hash. The result is never 0, the
/// start cursor, and is below 2^53, because many clients keep cursors in doubles.
fn scan_hash(name: &[u8]) -> u64 {
    let hash = name.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    ((hash ^ (hash >> 32)) >> 11).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Scans to the end, calling `change` after each page. Returns the elements and the page count.
    fn scan(all: &mut Vec<Bytes>, change: impl Fn(&mut Vec<Bytes>)) -> (BTreeSet<Bytes>, usize) {
        let (mut seen, mut cursor, mut steps) = (BTreeSet::new(), String::from("0"), 0);
        loop {
            let scan = ElementScan::parse(&[cursor.into(), "COUNT".into(), "100".into()]).unwrap();
            let reply =
                scan.step(all.iter(), |name| *name, |name, out| out.push(Frame::bulk(name)));
            let Frame::Array(parts) = reply else { panic!() };
            let [Frame::Text(next), Frame::Array(names)] = &parts[..] else { panic!() };
            assert!(names.len() <= 110);
            for name in names {
                let Frame::Bulk(name) = name else { panic!() };
                assert!(seen.insert(Bytes::copy_from_slice(name)), "twice");
            }
            steps += 1;
            if next == "0" {
                return (seen, steps);
            }
            cursor = next.to_string();
            change(all);
        }
    }

    #[test]
    fn a_scan_returns_every_element() {
        let mut all: Vec<Bytes> = (0..5_000).map(|n| Bytes::from(n.to_string())).collect();
        let (seen, steps) = scan(&mut all, |_| ());
        assert_eq!((seen.len(), steps), (5_000, 50));
    }

    #[test]
    fn remaining_elements_are_returned_when_the_collection_shrinks() {
        let mut all: Vec<Bytes> = (0..1_000).map(|n| Bytes::from(n.to_string())).collect();
        let (seen, _) = scan(&mut all, |all| all.truncate(100));
        assert!(all.len() == 100 && all.iter().all(|stays| seen.contains(stays)));
    }
}
