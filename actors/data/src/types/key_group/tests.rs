//! Tests of a group against a model, with tiny pages that are sealed and collected after each step.

use super::*;
use crate::{
    types::{KeyData, List, ListEnd, page_if_large},
    value::{
        Value,
        database::reserved_key,
        intent::fingerprint,
        page::{PageName, PageStamp},
    },
};
use proptest::{collection::vec, prelude::*};
use std::{cell::RefCell, collections::BTreeSet};

#[derive(Debug, Default)]
struct Pages(RefCell<BTreeMap<PageName, Arc<TreeNode>>>);

impl PageSource for Pages {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.0.borrow().get(&name).cloned()
    }
}

#[derive(Default)]
struct Register {
    pages: Rc<Pages>,
    datum: Option<Datum>,
    version: u64,
    wall: u64,
}

impl Register {
    fn open(&self) -> KeyGroup {
        let context = GroupContext {
            paging: Some(&Paging::TINY),
            wall: self.wall,
            ..GroupContext::reading(self.pages.clone())
        };
        let state = (self.datum.as_ref(), fingerprint(self.datum.as_ref(), self.version));
        KeyGroup::open(&reserved_key("group:0:g"), state, context).unwrap()
    }

    /// Returns the changed keys.
    fn store(&mut self, next: &Datum) -> BTreeSet<Key> {
        let mut next: Datum = postcard::from_bytes(&postcard::to_vec(next).unwrap()).unwrap();
        self.version += 1;
        for (name, page) in next.seal(PageStamp { version: self.version, ..PageStamp::default() }) {
            self.pages.0.borrow_mut().insert(name, Arc::new(TreeNode::decode_page(&page).unwrap()));
        }
        let context = GroupContext::reading(self.pages.clone());
        let changes = changed_members(self.open().register(), self.datum.as_ref(), &next, context);
        let all = self.pages.0.take();
        let mut links =
            Vec::from_iter(next.roots().iter().flat_map(|it| &it.trees).flat_map(|it| it.pages()));
        while let Some((name, height)) = links.pop() {
            assert_eq!(all[&name].height(), height);
            links.extend(all[&name].pages());
            self.pages.0.borrow_mut().insert(name, all[&name].clone());
        }
        self.datum = Some(next);
        changes.unwrap().into_iter().map(|change| change.key).collect()
    }

    fn put(&mut self, key: &str, datum: Datum) {
        let mut group = self.open();
        group.put(key.as_bytes(), datum).unwrap();
        self.store(&group.close().unwrap().unwrap());
    }

    fn sweep(&mut self, wall: u64) {
        self.wall = wall;
        while let Some(next) = self.open().sweep().unwrap() {
            self.store(&next);
        }
    }

    fn scan(&self) -> Vec<Key> {
        let (mut keys, mut next) = (Vec::new(), Some(0));
        while let Some(from) = next {
            let page = self.open().list(from, 3).unwrap();
            keys.extend(page.keys.into_iter().map(|(_, key)| key));
            next = page.next;
        }
        keys.sort();
        keys
    }
}

/// A tombstone, a packed list or a paged one.
fn list(length: usize, expires_at: Option<u64>) -> Datum {
    let mut list = List::default();
    (0..length).for_each(|_| list.push(ListEnd::Right, &["element".into()]).unwrap());
    let packed = KeyData::List(Rc::new(list)).store(expires_at);
    match length {
        0 => Datum::Tombstone { at: 0 },
        1..8 => packed,
        _ => page_if_large(packed, &Paging::TINY, usize::MAX),
    }
}

#[test]
fn no_version_of_a_member_returns_even_after_its_group_is_deleted() {
    let (mut register, mut seen) = (Register::default(), BTreeSet::new());
    let version = |register: &Register| register.open().get(b"g1").unwrap().1;
    for round in 1..4 {
        let absent = version(&register);
        assert!(seen.insert(absent));
        register.put("g2", list(1, Some(5)));
        assert_eq!(version(&register), absent, "another member is no change");
        for length in [1, 1, 0, 1, 0] {
            register.put("g1", list(length, None));
            assert!(seen.insert(version(&register)));
        }
        register.sweep(2 * round * EMPTY_MILLIS);
        assert_eq!(register.datum.as_ref().unwrap().member_counts(), Some((0, 0)));
        register.sweep((2 * round + 1) * EMPTY_MILLIS);
        assert!(matches!(register.datum, Some(Datum::Tombstone { .. })));
    }
}

#[test]
fn the_stored_format_is_pinned() {
    let datum = Datum::Live { value: "v".into(), expires_at: Some(8) };
    let entry = MemberEntry { datum, version: 2, position: 3, trees: 0..0 };
    assert_eq!(entry.encode(7).unwrap(), [0, 2, 3, 9, 0, b'v'][..]);
    let entry = MemberEntry { datum: list(9, None), trees: 4..5, ..entry };
    assert_eq!(entry.encode(7).unwrap(), [1, 2, 3, 0, 1, 4, 7][..]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_group_behaves_like_a_map(steps in vec(vec((0..60, 0..40_usize, 0..90_u64), 1..8), 1..40)) {
        let (mut register, mut model) = (Register::default(), BTreeMap::new());
        for (wall, writes) in (2..).zip(steps) {
            let (mut group, before) = (register.open(), model.clone());
            let mut written = BTreeSet::new();
            for (number, length, expiry) in writes {
                let key = Key::from(format!("g{number}").trim_end_matches('0'));
                let (length, expiry) = (length.saturating_sub(8), Some(expiry).filter(|at| *at < 45));
                group.put(&key, list(length, expiry)).unwrap();
                model.insert(key.clone(), (length, expiry));
                written.insert(key);
            }
            model.retain(|_, (length, _)| *length > 0);
            written.retain(|key| before.contains_key(key) || model.contains_key(key));
            prop_assert_eq!(register.store(&group.close().unwrap().unwrap()), written);
            register.wall = wall;
            model.retain(|_, (_, expiry)| expiry.is_none_or(|at| at > wall));
            prop_assert_eq!(register.scan(), Vec::from_iter(model.keys().cloned()));
            register.sweep(wall);
            let (mut found, datum) = (BTreeMap::new(), register.datum.as_ref().unwrap());
            let pager = register.open().pager;
            datum.each_client_key(&pager.key, || pager.source.clone(), |_, name, live| {
                let length = live.content.collection::<List>().unwrap().map_all(|_| ())?.len();
                found.insert(Key::from(name), (length, live.expires_at));
                Ok(())
            }).unwrap();
            prop_assert_eq!(&found, &model);
            let expiring = model.values().filter(|it| it.1.is_some()).count();
            prop_assert_eq!(datum.member_counts(), Some((model.len() as u64, expiring as u64)));
            prop_assert_eq!(register.open().roots.count(), model.values().filter(|it| it.0 >= 8).count());
        }
    }
}

proptest! {
    #[test]
    fn any_bytes_that_decode_survive_a_round_trip(bytes in vec(prop_oneof![30 => 0..3_u8, 1 => any::<u8>()], 71..74), cut in 0..71_usize) {
        if let Some(header) = GroupHeader::decode(&Value::from(&bytes[..])) {
            prop_assert_eq!(GroupHeader::decode(&header.encode()).unwrap().removals, header.removals);
        }
        if let Ok(entry) = MemberEntry::decode(bytes[..cut].to_vec().into()) {
            prop_assert_eq!(MemberEntry::decode(entry.encode(0).unwrap()).unwrap().datum, entry.datum);
        }
    }
}

#[test]
fn a_header_with_a_counter_that_could_overflow_is_rejected() {
    for (count, is_valid) in [((1_u64 << 60) - 1, true), (1 << 60, false)] {
        for header in [
            GroupHeader::new(count, 0),
            GroupHeader { created: count, ..GroupHeader::new(1, 0) },
            GroupHeader { next_tree: count, ..GroupHeader::new(1, 0) },
            GroupHeader { expirations: count, ..GroupHeader::new(1, 0) },
        ] {
            assert_eq!(GroupHeader::decode(&header.encode()).is_some(), is_valid, "{header:?}");
        }
    }
}
