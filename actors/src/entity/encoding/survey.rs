//! Field survey: lists the entries of all maps in MessagePack or JSON while a type reads them, and
//! notes how the type has asked for each value.

use simpledynamo_data::common::splitmix::nth as mix;
use std::borrow::Cow;
use xxhash_rust::xxh3::xxh3_64;

/// How a type has asked for a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Typed,
    /// As any value. serde does so to buffer it, and may discard it later.
    Buffered,
    Ignored,
}

/// The hashes of the way from the root to a value.
#[derive(Clone, Copy, Default)]
pub(super) struct Path {
    /// The keys alone, which do not depend on the order of a set.
    pub(super) keys: u64,
    /// The keys, and the positions in lists.
    pub(super) exact: u64,
}

/// A field of a struct, or an entry of a map. The formats do not tell them apart.
pub(super) struct Entry<'de> {
    /// Empty unless the key is a string.
    pub(super) name: Cow<'de, str>,
    pub(super) path: Path,
    /// The index of the entry whose value encloses this one.
    pub(super) parent: Option<usize>,
    pub(super) request: Request,
    /// The hash of the value. It is 0 if that is null, zero, false or empty. All other maps have
    /// the same one, because their own entries are listed.
    pub(super) contents: u64,
}

/// The place of the reader in a value.
#[derive(Clone, Copy, Default)]
pub(super) struct Cursor {
    /// The index of the innermost entry.
    entry: Option<usize>,
    path: Path,
}

#[derive(Default)]
pub(super) struct Survey<'de> {
    /// In the order of the input.
    pub(super) entries: Vec<Entry<'de>>,
    /// The index of the entry whose value is replaced by a probe.
    probed: Option<usize>,
    cursor: Cursor,
    /// The [hash](Entry::contents) of the current key or value.
    contents: u64,
    last_string: Cow<'de, str>,
}

impl<'de> Survey<'de> {
    pub(super) fn new(probed: Option<usize>) -> Survey<'de> {
        Survey { probed, ..Survey::default() }
    }

    pub(super) fn note_number(&mut self, bits: u64) {
        if bits != 0 {
            self.contents = mix(self.contents, bits) | 1;
        }
    }

    pub(super) fn note_bytes(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.note_number(xxh3_64(bytes));
        }
    }

    pub(super) fn note_string(&mut self, text: Cow<'de, str>) {
        self.note_bytes(text.as_bytes());
        self.last_string = text;
    }

    pub(super) fn note_request(&mut self, request: Request) {
        if let Some(entry) = self.cursor.entry.and_then(|index| self.entries.get_mut(index)) {
            entry.request = request;
        }
    }

    pub(super) fn is_at_probe(&self) -> bool {
        self.probed.is_some() && self.probed == self.cursor.entry
    }

    /// Begins the value of the key that was just read. Returns the cursor of its map.
    pub(super) fn begin_entry(&mut self) -> Cursor {
        let map = self.cursor;
        let key = std::mem::take(&mut self.contents);
        let path = Path { keys: mix(map.path.keys, key), exact: mix(map.path.exact, key) };
        self.cursor = Cursor { entry: Some(self.entries.len()), path };
        let name = std::mem::take(&mut self.last_string);
        self.entries.push(Entry {
            name,
            path,
            parent: map.entry,
            request: Request::Typed,
            contents: 1,
        });
        map
    }

    pub(super) fn end_entry(&mut self, map: Cursor) {
        if let Some(entry) = self.cursor.entry.and_then(|index| self.entries.get_mut(index)) {
            entry.contents = self.contents;
        }
        self.cursor = map;
        // The map is not empty.
        self.contents = 1;
    }

    /// Returns the hash of the map's contents so far, for [`Survey::end_map`].
    pub(super) fn begin_key(&mut self) -> u64 {
        self.last_string = Cow::default();
        std::mem::take(&mut self.contents)
    }

    /// Follows [`Survey::begin_key`] if the map has no further key.
    pub(super) fn end_map(&mut self, contents: u64) {
        self.contents = contents;
    }

    /// Returns the cursor of the list.
    pub(super) fn begin_element(&mut self) -> Cursor {
        let list = self.cursor;
        self.cursor.path.exact = mix(list.path.exact, 1);
        list
    }

    pub(super) fn end_element(&mut self, list: Cursor, exists: bool) {
        self.cursor = list;
        self.cursor.path.exact = mix(list.path.exact, 2);
        self.note_number(exists.into());
    }
}
