//! The Redis string type. A small string is part of its key's record, and a large one is a tree of
//! [chunks](Chunks).

use super::{
    KeyData,
    tree::{Chunks, Pager, Paging, TreeResult, spill, try_map},
};
use crate::value::{Datum, Value};
use bytes::Bytes;
use std::{ops::Range, rc::Rc, sync::Arc};

#[derive(Clone, Debug)]
pub enum StoredString {
    Inline(Value),
    Paged(Chunks),
}

impl Default for StoredString {
    fn default() -> StoredString {
        StoredString::Inline("".into())
    }
}

impl StoredString {
    /// Opens a string without reading a page. `None` for another type.
    pub fn of(content: &KeyData) -> TreeResult<Option<StoredString>> {
        Ok(match content {
            KeyData::Text(value) => Some(StoredString::Inline(value.clone())),
            KeyData::Paged(None, root, pager) => {
                Some(StoredString::Paged(Chunks::open(root, pager)?))
            }
            _ => None,
        })
    }

    #[must_use]
    pub fn into_content(self) -> KeyData {
        match self {
            StoredString::Inline(value) => KeyData::Text(value),
            StoredString::Paged(chunks) => {
                KeyData::Paged(None, Arc::new(chunks.to_root()), Rc::clone(chunks.tree().pager()))
            }
        }
    }

    #[must_use]
    pub fn length(&self) -> usize {
        match self {
            StoredString::Inline(value) => value.len(),
            StoredString::Paged(chunks) => chunks.length(),
        }
    }

    pub fn read_all(self) -> TreeResult<Value> {
        match self {
            StoredString::Inline(value) => Ok(value),
            StoredString::Paged(chunks) => chunks.read_all(),
        }
    }

    /// Returns those bytes of `range` that exist.
    pub fn read(&self, range: Range<usize>) -> TreeResult<Vec<u8>> {
        match self {
            StoredString::Inline(value) => {
                Ok(value.get(range.start..range.end.min(value.len())).unwrap_or_default().to_vec())
            }
            StoredString::Paged(chunks) => chunks.read(range),
        }
    }

    /// Overwrites the bytes from `start` on, and fills a gap before them with zeros. With `paging`,
    /// a string that is too long to rewrite becomes paged.
    pub fn write(
        &mut self,
        start: usize,
        patch: &Bytes,
        paging: Option<&Paging>,
    ) -> TreeResult<()> {
        let value = match self {
            StoredString::Inline(value) => value,
            StoredString::Paged(chunks) => return chunks.write(start, patch),
        };
        let length = value.len().max(start + patch.len());
        if let Some(paging) = paging.filter(|paging| length > paging.patched_bytes) {
            *self = StoredString::paged(value, paging)?;
            return self.write(start, patch, None);
        }
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(value);
        bytes.resize(length, 0);
        bytes.iter_mut().skip(start).zip(patch).for_each(|(to, new)| *to = *new);
        *value = bytes.into();
        Ok(())
    }

    fn paged(value: &Value, paging: &Paging) -> TreeResult<StoredString> {
        Chunks::new(&Bytes::from_owner(value.clone()), &Pager::detached(*paging))
            .map(StoredString::Paged)
    }
}

/// Cuts a large string, or the large new elements of a paged collection, into chunks.
pub fn chunk_if_large(mut datum: Datum, paging: &Paging) -> TreeResult<Datum> {
    match &mut datum {
        Datum::Live { value, expires_at } if value.len() > paging.unchunked_bytes => {
            return Ok(StoredString::paged(value, paging)?.into_content().store(*expires_at));
        }
        Datum::Paged { kind: Some(_), root, .. }
            if root.largest_element() > paging.unchunked_bytes =>
        {
            let trees = try_map(&root.trees, |tree| spill(tree, paging))?;
            Arc::make_mut(root).trees = trees;
        }
        _ => {}
    }
    Ok(datum)
}
