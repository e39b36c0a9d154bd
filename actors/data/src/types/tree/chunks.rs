//! Chunked byte strings: the paged form of a large string, and of a large element.
//!
//! A tree maps the offset of each chunk, as four big-endian bytes, to its contents. Trailing zeros
//! of a chunk are not stored, and neither is a later chunk than the first that has only zeros. A
//! sparse bitmap is therefore small.

use super::{Element, Pager, Tree, TreeError, TreeResult};
use crate::value::{
    Value,
    packed::{Packer, Unpacker},
    page::TreeNode,
    root::PagedRoot,
};
use bytes::Bytes;
use std::{ops::Range, rc::Rc, sync::Arc};

/// The greatest length: twice the highest limit of a value.
const LENGTH_MAX: usize = 1 << 30;

#[derive(Clone, Debug)]
pub struct Chunks {
    tree: Tree,
    length: usize,
    chunk_bytes: usize,
}

fn key(offset: usize) -> [u8; 4] {
    u32::try_from(offset).unwrap_or(u32::MAX).to_be_bytes()
}

impl Chunks {
    /// Builds a tree that shares the memory of `bytes`.
    pub fn new(bytes: &Bytes, pager: &Rc<Pager>) -> TreeResult<Chunks> {
        let mut chunks = Chunks::under(&Arc::default(), 0, pager)?;
        chunks.write(0, bytes)?;
        Ok(chunks)
    }

    pub(super) fn under(
        root: &Arc<TreeNode>,
        length: usize,
        pager: &Rc<Pager>,
    ) -> TreeResult<Chunks> {
        let tree = Tree { has_chunks: true, ..Tree::open(root, pager) };
        let chunks = Chunks { tree, length, chunk_bytes: pager.paging.chunk_bytes };
        if length <= LENGTH_MAX { Ok(chunks) } else { Err(TreeError::Corrupt) }
    }

    /// Opens a paged string. Its header has its length and the size of its chunks.
    pub fn open(root: &PagedRoot, pager: &Rc<Pager>) -> TreeResult<Chunks> {
        let mut header = Unpacker::new(&root.header);
        let mut number = || usize::try_from(header.number()?).ok();
        match (number(), number(), &root.trees[..]) {
            (Some(length), Some(chunk_bytes @ 1..=LENGTH_MAX), [tree]) => {
                Ok(Chunks { chunk_bytes, ..Chunks::under(tree, length, pager)? })
            }
            _ => Err(TreeError::Corrupt),
        }
    }

    /// The inverse of [`Chunks::open`].
    #[must_use]
    pub fn to_root(&self) -> PagedRoot {
        let mut header = Packer::default();
        header.number(self.length as u64);
        header.number(self.chunk_bytes as u64);
        let pager = &self.tree.pager;
        PagedRoot {
            header: header.into_value(),
            trees: vec![Arc::clone(&self.tree.root)],
            copied_from: pager.is_foreign.then(|| pager.key.clone()),
        }
    }

    #[must_use]
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    #[must_use]
    pub fn length(&self) -> usize {
        self.length
    }

    /// Returns those bytes of `range` that exist.
    pub fn read(&self, range: Range<usize>) -> TreeResult<Vec<u8>> {
        let range = range.start..range.end.min(self.length);
        self.check_memory(range.len())?;
        self.read_padded(range)
    }

    pub fn read_all(&self) -> TreeResult<Value> {
        self.check_memory(self.length)?;
        Value::filled(self.length, |bytes| self.read_into(0, bytes))
    }

    /// A reply takes a copy. A caller that keeps the bytes has a limit of its own.
    fn check_memory(&self, bytes: usize) -> TreeResult<()> {
        self.tree.pager.refunding(|| self.tree.pager.charge(2 * bytes))
    }

    fn read_padded(&self, range: Range<usize>) -> TreeResult<Vec<u8>> {
        let mut bytes = vec![0; range.len()];
        self.read_into(range.start, &mut bytes).map(|()| bytes)
    }

    /// `bytes` must be zeros.
    fn read_into(&self, start: usize, bytes: &mut [u8]) -> TreeResult<()> {
        let range = start..start + bytes.len();
        if range.is_empty() || range.start >= self.length {
            return Ok(());
        }
        let first = self.count_up_to(range.start)?.saturating_sub(1);
        let ranks = first..self.count_up_to(range.end - 1)?;
        self.tree.visit(&self.tree.root, ranks, &mut |Element { key, value }| {
            let offset = key[..].try_into().map_err(|_| TreeError::Corrupt)?;
            let offset = u32::from_be_bytes(offset) as usize;
            let (start, end) = (offset.max(range.start), (offset + value.len()).min(range.end));
            if start < end
                && let Some(from) = value.get(start - offset..end - offset)
                && let Some(to) = bytes.get_mut(start - range.start..end - range.start)
            {
                to.copy_from_slice(from);
            }
            Ok(())
        })?;
        Ok(())
    }

    /// The number of chunks that start at or before `offset`.
    fn count_up_to(&self, offset: usize) -> TreeResult<usize> {
        let (rank, found) = self.tree.search(&key(offset))?;
        Ok(rank + usize::from(found.is_some()))
    }

    /// Overwrites the bytes from `start` on. A gap before them reads as zeros.
    pub fn write(&mut self, start: usize, patch: &Bytes) -> TreeResult<()> {
        if patch.is_empty() {
            return Ok(());
        }
        let end = start + patch.len();
        let length = self.length.max(end);
        let first = start - start % self.chunk_bytes;
        let mut elements = Vec::new();
        for offset in (first..end).step_by(self.chunk_bytes) {
            let span = offset..length.min(offset + self.chunk_bytes);
            let from = span.start.max(start);
            let mut value = patch.slice(from - start..span.end.min(end) - start);
            if value.len() < span.len() {
                let mut chunk = self.read_padded(span)?;
                chunk.iter_mut().skip(from - offset).zip(&value).for_each(|(to, new)| *to = *new);
                value = chunk.into();
            }
            value.truncate(value.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            // An overflow link needs a child, and a page cannot be empty.
            if !value.is_empty() || offset == 0 {
                elements.push(Element { key: Bytes::copy_from_slice(&key(offset)), value });
            }
        }
        let ranks = self.tree.rank(&key(first))?..self.count_up_to(end - 1)?;
        self.tree.splice(ranks, elements)?;
        self.length = length;
        Ok(())
    }
}
