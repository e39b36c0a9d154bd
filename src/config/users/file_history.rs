//! File history: the three-way merge of the nodes' users files into the cluster's users.
//!
//! Nodes may share a file or have one each, and `ACL` commands change users beside the files. A
//! line is therefore applied only if it differs from the node's previous file, and only by the
//! first node that sees the edit. Any other line could revive a revoked user.

use super::stored::{RuleTexts, StoredUsers};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use simpledynamo_protocol::ring::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The digest of each user's rules, by name.
type LineDigests = BTreeMap<Vec<u8>, u64>;

/// How many removed lines are remembered for the nodes that have not read a file since.
const REMOVED_MAX: usize = 1_024;

/// When a node merges an edit of its file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MergeTime {
    /// Right after the edit.
    Prompt,
    /// After a restart or an outage, so the edit may be older than those of other files.
    Late,
}

/// This is a stored format.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHistory {
    /// The number of merges.
    merges: u64,
    /// The line that the cluster last took from any file, by user: its digest, or `None` for a
    /// removal, and the number of that merge.
    applied: BTreeMap<Vec<u8>, (Option<u64>, u64)>,
    /// The digest of the file that each node last read, and the number of that merge.
    nodes: BTreeMap<NodeId, (u64, u64)>,
    /// The lines of these files, by digest.
    files: BTreeMap<u64, LineDigests>,
    /// The digest of a file that `ACL SAVE` may have written, and that no node has read.
    saving: Option<u64>,
}

impl FileHistory {
    pub fn has_seen(&self, node: NodeId, file: &RuleTexts) -> bool {
        self.nodes.get(&node).is_some_and(|(digest, _)| *digest == file_digest(file))
    }

    /// Whether the node's file has lost all its users, other than by `ACL SAVE`. A program that
    /// rewrites a file in place empties it first.
    pub fn is_emptied(&self, node: NodeId, file: &RuleTexts) -> bool {
        file.is_empty()
            && self.nodes.contains_key(&node)
            && !self.has_seen(node, file)
            && self.saving != Some(file_digest(file))
    }

    pub(crate) fn forget_nodes(&mut self) {
        self.nodes.clear();
        self.files.clear();
    }

    /// Notes that `file` is about to be saved, so that it does not count as an edit.
    pub fn announce_save(&mut self, file: &RuleTexts) {
        self.saving = Some(file_digest(file));
    }

    /// Notes that the cluster's users were taken from `file`, or written to it.
    pub fn record(&mut self, node: NodeId, file: &RuleTexts) {
        self.merges += 1;
        let new = line_digests(file);
        for name in self.applied.keys().chain(new.keys()).cloned().collect::<BTreeSet<_>>() {
            let line = new.get(&name).copied();
            if self.applied.get(&name).is_none_or(|(applied, _)| *applied != line) {
                self.applied.insert(name, (line, self.merges));
            }
        }
        self.saving.take_if(|saving| *saving == file_digest(file));
        self.note_read(node, file);
    }

    /// Applies the lines that were added, changed or removed in a node's file. Returns the number
    /// of lines that differ from the cluster's and were ignored: those of a node's first file,
    /// and late ones for a user that another file has changed meanwhile.
    pub fn merge(
        &mut self,
        (node, time): (NodeId, MergeTime),
        file: &RuleTexts,
        users: &mut StoredUsers,
    ) -> usize {
        if self.saving == Some(file_digest(file)) {
            self.record(node, file);
            return 0;
        }
        let last = self.nodes.get(&node).copied();
        let old = last.and_then(|(digest, _)| self.files.get(&digest)).cloned().unwrap_or_default();
        let is_first_of_node = last.is_none() && self.merges > 0;
        self.merges += 1;
        let (new, mut ignored) = (line_digests(file), 0);
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let line = new.get(name).copied();
            let (applied, applied_at) = self.applied.get(name).copied().unwrap_or_default();
            if line == old.get(name).copied() || line == applied {
                continue;
            }
            let is_outdated = time == MergeTime::Late
                && line.is_some()
                && last.is_some_and(|(_, read_at)| applied_at > read_at);
            if is_first_of_node || is_outdated {
                ignored += 1;
            } else {
                // The line of a revoked user stays applied, because the file may only be
                // incomplete. Its return then changes nothing.
                if line.is_some() || !users.is_revoked(name) {
                    self.applied.insert(name.clone(), (line, self.merges));
                }
                users.set_rules(name, file.get(name));
            }
        }
        self.note_read(node, file);
        ignored
    }

    fn note_read(&mut self, node: NodeId, file: &RuleTexts) {
        let digest = file_digest(file);
        self.nodes.insert(node, (digest, self.merges));
        self.files.insert(digest, line_digests(file));
        self.files.retain(|digest, _| self.nodes.values().any(|(used, _)| used == digest));
        let oldest_read = self.nodes.values().map(|(_, at)| *at).min().unwrap_or_default();
        let removed = self.applied.iter().filter(|(_, (line, _))| line.is_none());
        let mut removed = Vec::from_iter(removed.map(|(name, (_, at))| (*at, name.clone())));
        removed.sort_unstable_by(|one, other| other.cmp(one));
        for (rank, (at, name)) in removed.into_iter().enumerate() {
            if rank >= REMOVED_MAX || at <= oldest_read {
                self.applied.remove(&name);
            }
        }
    }
}

fn digest(bytes: &[u8]) -> u64 {
    Sha256::digest(bytes).first_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn line_digests(file: &RuleTexts) -> LineDigests {
    file.iter().map(|(name, rules)| (name.clone(), digest(rules))).collect()
}

fn file_digest(file: &RuleTexts) -> u64 {
    let lines = file.iter().flat_map(|(name, rules)| [&name[..], b" ", rules, b"\n"]);
    digest(&lines.collect::<Vec<_>>().concat())
}

#[cfg(test)]
mod tests {
    use super::{MergeTime::*, *};

    fn file(users: &[(&str, &str)]) -> RuleTexts {
        users.iter().map(|(name, rules)| ((*name).into(), (*rules).into())).collect()
    }

    /// A cluster whose nodes 1 and 2 have read `first`.
    fn cluster(first: &RuleTexts) -> (FileHistory, StoredUsers) {
        let (mut history, mut users) = (FileHistory::default(), StoredUsers::default());
        for node in [1, 2] {
            history.merge((NodeId(node), Prompt), first, &mut users);
        }
        assert_eq!(users, StoredUsers::of_file(first.clone()));
        (history, users)
    }

    #[test]
    fn the_unchanged_lines_of_another_host_undo_nothing() {
        let old = [("deleted", "on"), ("disabled", "on"), ("removed", "on")];
        let (mut history, mut users) = cluster(&file(&old));
        users.set_rules(b"deleted", None);
        history.merge(
            (NodeId(1), Prompt),
            &file(&[("deleted", "on"), ("disabled", "off")]),
            &mut users,
        );
        history.merge(
            (NodeId(2), Prompt),
            &file(&[&old[..], &[("added", "on")]].concat()),
            &mut users,
        );
        history.merge((NodeId(3), Prompt), &file(&old), &mut users);
        assert_eq!(users, StoredUsers::of_file(file(&[("added", "on"), ("disabled", "off")])));
        assert_eq!(history.files.len(), 3);
    }

    #[test]
    fn an_edit_of_a_shared_file_is_applied_once() {
        let (mut history, mut users) = cluster(&file(&[("removed", "on")]));
        let edited = file(&[("added", "on")]);
        history.merge((NodeId(1), Prompt), &edited, &mut users);
        // Commands undo both edits while node 2 is down.
        users = StoredUsers::of_file(file(&[("removed", "on")]));
        history.merge((NodeId(2), Prompt), &edited, &mut users);
        assert_eq!(users, StoredUsers::of_file(file(&[("removed", "on")])));
        assert_eq!(history.files.len(), 1);
    }

    #[test]
    fn a_node_that_was_down_applies_only_the_edits_that_are_still_current() {
        let (mut history, mut users) = cluster(&file(&[]));
        history.merge((NodeId(1), Prompt), &file(&[("bob", "on")]), &mut users);
        history.merge((NodeId(1), Prompt), &file(&[]), &mut users);
        let late = file(&[("bob", "on"), ("own", "on")]);
        assert_eq!(history.merge((NodeId(2), Late), &late, &mut users), 1);
        assert_eq!(users, StoredUsers::of_file(file(&[("own", "on")])));
    }

    #[test]
    fn the_file_of_an_interrupted_save_is_no_edit() {
        let (mut history, mut users) = cluster(&file(&[]));
        let saved = file(&[("revoked-since", "on")]);
        history.announce_save(&saved);
        for node in [1, 2] {
            history.merge((NodeId(node), Late), &saved, &mut users);
        }
        assert_eq!(users, StoredUsers::default());
    }
}
