//! Splicing: replaces a range of ranks by new elements. Every change of a tree is a splice, and so
//! is a bulk load.
//!
//! - A node that is larger than a page splits. An element that is larger has a leaf of its own.
//! - A node that shrinks below a quarter of a page merges with a sibling, if both fit into one
//!   page. Entries are never redistributed, so a queue drains its first leaf without rewriting the
//!   second one.
//! - A node that comes out unchanged keeps its page.

use super::{Element, Tree, TreeResult, spans, within};
use crate::value::page::{ChildLink, ChildNode, TreeNode};
use std::{mem, ops::Range, sync::Arc};

/// The number of links that fit into a page, however small it is. Both halves of a split inner node
/// therefore have room, which keeps the height logarithmic.
const FANOUT_MIN: usize = 5;

/// Which parts of a split node are filled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fill {
    /// All but the last. The tree grows at its end, so the others will get no more entries.
    Left,
    /// All but the first.
    Right,
    /// All equally.
    Even,
}

impl Tree {
    /// Replaces the elements at those of `ranks` that exist by `new`, whose keys must fit there.
    pub fn splice(&mut self, ranks: Range<usize>, new: Vec<Element>) -> TreeResult<()> {
        let ranks = within(&ranks, 0..self.len());
        if ranks.is_empty() && new.is_empty() {
            return Ok(());
        }
        let fill = match ranks {
            Range { start, .. } if start == self.len() => Fill::Left,
            Range { end: 0, .. } => Fill::Right,
            _ => Fill::Even,
        };
        let mut root = self.splice_node(&self.root, ranks, new, fill)?;
        while self.weight(&root) > self.page_bytes() {
            let height = root.height() + 1;
            let parts = self.split(root, fill).into_iter();
            root = TreeNode::inner(height, parts.map(|part| self.link(part)).collect());
        }
        let mut root = if root.count() == 0 { Arc::default() } else { Arc::new(root) };
        // An only child becomes the root, unless it is an oversized leaf: the record stays small.
        while let [only @ ChildLink { overflow: None, .. }] = root.links()
            && (root.height() > 1 || only.bytes <= self.page_bytes())
        {
            root = self.pager.child(root.height(), only)?;
        }
        // A decoded node takes about twice the memory of its encoding.
        self.pager.charge(2 * root.unsealed_bytes().saturating_sub(self.root.unsealed_bytes()))?;
        self.root = root;
        Ok(())
    }

    /// Returns the changed copy of a node. It may have any size; its descendants are balanced.
    fn splice_node(
        &self,
        node: &TreeNode,
        ranks: Range<usize>,
        mut new: Vec<Element>,
        fill: Fill,
    ) -> TreeResult<TreeNode> {
        if node.is_leaf() {
            let mut elements = Vec::with_capacity(node.count() + new.len() - ranks.len());
            elements.extend_from_slice(node.elements().get(..ranks.start).unwrap_or_default());
            elements.append(&mut new);
            elements.extend_from_slice(node.elements().get(ranks.end..).unwrap_or_default());
            return Ok(TreeNode::leaf(elements));
        }
        let (mut links, mut shrunk) = (Vec::with_capacity(node.links().len() + 1), Vec::new());
        // Most links are far from the range, and are copied together.
        let first = spans(node).take_while(|(_, span)| span.end < ranks.start).count();
        let (before, mut after) = node.links().split_at(first);
        links.extend_from_slice(before);
        for (link, span) in spans(node).skip(first).take_while(|(_, span)| span.start <= ranks.end)
        {
            after.split_off_first();
            // The child in which the range ends gets the new elements.
            let new = if ranks.end <= span.end { mem::take(&mut new) } else { Vec::new() };
            let ranks = within(&ranks, span);
            if new.is_empty() && ranks.is_empty() {
                links.push(link.clone());
            } else if link.overflow.is_some() && !new.is_empty() {
                let leaves = self.split(TreeNode::leaf(new), fill);
                links.extend((ranks.start == 1).then(|| link.clone()));
                links.extend(leaves.into_iter().map(|leaf| self.link(leaf)));
                links.extend((ranks.end == 0).then(|| link.clone()));
            } else if !new.is_empty() || ranks.len() < link.count {
                let old = self.pager.child(node.height(), link)?;
                let child = self.splice_node(&old, ranks, new, fill)?;
                // Two parts of a list can be equal, but a page has only one parent link.
                let mut reusable = Some(link);
                for part in self.split(child, fill) {
                    if self.is_underfull(&part) && self.weight(&part) < self.weight(&old) {
                        shrunk.push(links.len());
                    }
                    let reused = reusable.take_if(|_| part == *old).cloned();
                    links.push(reused.unwrap_or_else(|| self.link(part)));
                }
            }
        }
        links.extend_from_slice(after);
        for index in shrunk.into_iter().rev() {
            if !self.merge(node.height(), &mut links, index)? && index > 0 {
                self.merge(node.height(), &mut links, index - 1)?;
            }
        }
        Ok(TreeNode::inner(node.height(), links))
    }

    /// Merges the children at `index` and `index + 1` of a node at `height`, if one is underfull
    /// and both fit into a page. Returns whether it did.
    fn merge(&self, height: u8, links: &mut Vec<ChildLink>, index: usize) -> TreeResult<bool> {
        let Some([left, right]) = links.get(index..index + 2) else { return Ok(false) };
        // The link to a leaf has the leaf's size, which saves the read.
        let has_overflow = left.overflow.or(right.overflow).is_some();
        if has_overflow || (height == 1 && left.bytes + right.bytes > self.page_bytes()) {
            return Ok(false);
        }
        let (left, right) = (self.pager.child(height, left)?, self.pager.child(height, right)?);
        let fits = self.weight(&left) + self.weight(&right) <= self.page_bytes();
        if !fits || !(self.is_underfull(&left) || self.is_underfull(&right)) {
            return Ok(false);
        }
        let merged = if left.is_leaf() {
            TreeNode::leaf([left.elements(), right.elements()].concat())
        } else {
            // The two children at the seam have become siblings, so they may merge too.
            let mut children = [left.links(), right.links()].concat();
            self.merge(left.height(), &mut children, left.links().len() - 1)?;
            TreeNode::inner(left.height(), children)
        };
        links.splice(index..index + 2, [self.link(merged)]);
        Ok(true)
    }

    /// Divides a node into parts that fit into a page or have a single element.
    fn split(&self, node: TreeNode, fill: Fill) -> Vec<TreeNode> {
        let (total, page_bytes) = (self.weight(&node), self.page_bytes());
        if total <= page_bytes {
            return vec![node];
        }
        let mut weights: Vec<usize> = self.weights(&node).collect();
        let lengths = match fill {
            Fill::Left => part_lengths(&weights, page_bytes, page_bytes),
            Fill::Even => part_lengths(&weights, total / total.div_ceil(page_bytes), page_bytes),
            Fill::Right => {
                weights.reverse();
                part_lengths(&weights, page_bytes, page_bytes).into_iter().rev().collect()
            }
        };
        let (mut elements, mut links) = (node.elements().iter(), node.links().iter());
        let part = |length| match node.height() {
            0 => TreeNode::leaf(elements.by_ref().take(length).cloned().collect()),
            height => TreeNode::inner(height, links.by_ref().take(length).cloned().collect()),
        };
        lengths.into_iter().map(part).collect()
    }

    fn link(&self, child: TreeNode) -> ChildLink {
        let separator = match child.links().first() {
            Some(first) => first.separator.clone(),
            None => {
                let key = child.elements().first().map_or(&[][..], |first| &first.key);
                key.get(..self.separator_bytes).unwrap_or(key).into()
            }
        };
        let (count, bytes) = (child.count(), child.bytes());
        let child = ChildNode::Unsealed(Arc::new(child));
        ChildLink { count, bytes, separator, child, overflow: None }
    }

    fn page_bytes(&self) -> usize {
        self.pager.paging.page_bytes
    }

    /// The share of a page that each entry of a node takes, in bytes.
    fn weights(&self, node: &TreeNode) -> impl Iterator<Item = usize> {
        let link_max = self.page_bytes() / FANOUT_MIN;
        let links = node.links().iter().map(move |link| link.size().min(link_max));
        node.elements().iter().map(Element::size).chain(links)
    }

    fn weight(&self, node: &TreeNode) -> usize {
        if node.is_leaf() { node.bytes() } else { self.weights(node).sum() }
    }

    fn is_underfull(&self, node: &TreeNode) -> bool {
        self.weight(node) < self.page_bytes() / 4
    }
}

/// Groups consecutive entries, and returns the number in each group. A group ends once it weighs
/// `target`, or before it would exceed `max`.
fn part_lengths(weights: &[usize], target: usize, max: usize) -> Vec<usize> {
    let (mut lengths, mut length, mut filled) = (Vec::new(), 0, 0);
    for weight in weights {
        if length > 0 && (filled >= target || filled + weight > max) {
            lengths.push(length);
            (length, filled) = (0, 0);
        }
        length += 1;
        filled += weight;
    }
    lengths.push(length);
    lengths
}
