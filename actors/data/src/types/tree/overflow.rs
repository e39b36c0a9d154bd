//! Overflow pages: an element that is too large for one message is stored in [chunks](Chunks).
//!
//! The tree of chunks takes the place of the element's leaf, so drafts, walks and backups follow it
//! like any other subtree. A command on a neighboring element does not read it.

use super::{Chunks, Element, Pager, Paging, Tree, TreeError, TreeResult, try_map};
use crate::value::page::{ChildLink, ChildNode, Overflow, TreeNode};
use bytes::Bytes;
use std::{cmp::Ordering, sync::Arc};

/// Moves the large elements of unsealed leaves to overflow pages.
pub fn spill(node: &Arc<TreeNode>, paging: &Paging) -> TreeResult<Arc<TreeNode>> {
    if node.is_leaf() || node.largest_element() <= paging.unchunked_bytes {
        return Ok(Arc::clone(node));
    }
    let links = try_map(node.links(), |link| {
        let mut link = link.clone();
        let (ChildNode::Unsealed(child), None) = (&mut link.child, link.overflow) else {
            return Ok(link);
        };
        *child = match child.elements() {
            [Element { key, value }] if link.bytes > paging.unchunked_bytes => {
                let mut chunks = Chunks::new(key, &Pager::detached(*paging))?;
                chunks.write(key.len(), value)?;
                let length = |it: &Bytes| u32::try_from(it.len()).map_err(|_| TreeError::Corrupt);
                link.overflow = Some(Overflow {
                    height: chunks.tree().root.height(),
                    key_bytes: length(key)?,
                    value_bytes: length(value)?,
                });
                Arc::clone(&chunks.tree().root)
            }
            _ => spill(child, paging)?,
        };
        Ok(link)
    })?;
    Ok(Arc::new(TreeNode::inner(node.height(), links)))
}

impl Tree {
    fn chunks(&self, link: &ChildLink, overflow: Overflow) -> TreeResult<Chunks> {
        if self.has_chunks {
            return Err(TreeError::Corrupt);
        }
        let length = overflow.key_bytes as usize + overflow.value_bytes as usize;
        Chunks::under(&self.pager.child(1, link)?, length, &self.pager)
    }

    pub(super) fn read_overflow(
        &self,
        link: &ChildLink,
        overflow: Overflow,
    ) -> TreeResult<Element> {
        let mut key = Bytes::from(self.chunks(link, overflow)?.read(0..usize::MAX)?);
        let value = key.split_off(overflow.key_bytes as usize);
        Ok(Element { key, value })
    }

    /// Compares the element's key with `key`, and reads no more of it than that needs.
    pub(super) fn compare_overflow(
        &self,
        link: &ChildLink,
        overflow: Overflow,
        key: &[u8],
    ) -> TreeResult<Ordering> {
        if !key.starts_with(&link.separator) {
            return Ok(link.separator[..].cmp(key));
        }
        let length = (overflow.key_bytes as usize).min(key.len() + 1);
        let own = self.chunks(link, overflow)?.read(0..length)?;
        Ok(own[..].cmp(key))
    }
}
