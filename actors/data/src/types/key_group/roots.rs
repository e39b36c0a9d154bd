//! The trees of large members, in a radix tree by their numbers.
//!
//! The separator of a link is one digit. The lowest links are overflow links to the members' trees,
//! so sealing, drafts, walks and backups follow them like any other link. An empty tree has no link.

use crate::{
    types::tree::{Pager, TreeResult},
    value::page::{ChildLink, ChildNode, Overflow, TreeNode},
};
use std::sync::Arc;

const DIGIT_BITS: u32 = 5;

fn shifted(number: u64, digits: u8) -> u64 {
    number.checked_shr(DIGIT_BITS * u32::from(digits)).unwrap_or(0)
}

fn digit(number: u64, height: u8) -> [u8; 1] {
    [(shifted(number, height - 1) % (1 << DIGIT_BITS)) as u8]
}

fn find(node: &TreeNode, height: u8, number: u64) -> Option<&ChildLink> {
    node.links().iter().find(|link| *link.separator == digit(number, height))
}

fn link(height: u8, number: u64, child: Arc<TreeNode>) -> Option<ChildLink> {
    let overflow = Overflow { height: child.height(), key_bytes: 0, value_bytes: 0 };
    (child.count() > 0).then(|| ChildLink {
        count: if height == 1 { 1 } else { child.count() },
        bytes: child.bytes(),
        separator: digit(number, height)[..].into(),
        overflow: (height == 1).then_some(overflow),
        child: ChildNode::Unsealed(child),
    })
}

pub(super) fn get(pager: &Pager, root: &Arc<TreeNode>, number: u64) -> TreeResult<Arc<TreeNode>> {
    if shifted(number, root.height()) > 0 {
        return Ok(Arc::default());
    }
    (1..=root.height()).rev().try_fold(Arc::clone(root), |node, height| {
        find(&node, height, number)
            .map_or_else(|| Ok(Arc::default()), |link| pager.child(height, link))
    })
}

pub(super) fn set(
    pager: &Pager,
    root: &mut Arc<TreeNode>,
    number: u64,
    tree: Arc<TreeNode>,
) -> TreeResult<()> {
    while root.is_leaf() || shifted(number, root.height()) > 0 {
        let height = root.height() + 1;
        *root =
            Arc::new(TreeNode::inner(height, Vec::from_iter(link(height, 0, Arc::clone(root)))));
    }
    *root = replaced(pager, root, root.height(), number, tree)?;
    Ok(())
}

fn replaced(
    pager: &Pager,
    node: &TreeNode,
    height: u8,
    number: u64,
    mut tree: Arc<TreeNode>,
) -> TreeResult<Arc<TreeNode>> {
    if height > 1 {
        let child = find(node, height, number).map(|link| pager.child(height, link)).transpose()?;
        tree = replaced(pager, &child.unwrap_or_default(), height - 1, number, tree)?;
    }
    let others = node.links().iter().filter(|link| *link.separator != digit(number, height));
    let links = Vec::from_iter(others.cloned().chain(link(height, number, tree)));
    Ok(if links.is_empty() { Arc::default() } else { Arc::new(TreeNode::inner(height, links)) })
}
