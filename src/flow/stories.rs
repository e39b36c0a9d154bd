//! Stories: the causal trees of messages to entities, built from the spans of all nodes.

use simpledynamo_actors::flow::{Span, SpanOutcome};
use simpledynamo_data::entity::{SpanId, names};
use std::collections::{BTreeMap, BTreeSet};

/// The most spans in an index. This many take about 100 MiB.
pub const SPANS_MAX: usize = 300_000;

/// Identifies a try: its start, message and node.
pub type TryId = (u64, SpanId, u32);

#[must_use]
pub fn try_id(span: &Span) -> TryId {
    (span.began, span.id, span.node.0)
}

/// The deduplicated spans of many nodes. At [`SPANS_MAX`], the oldest are dropped.
#[derive(Clone, Debug, Default)]
pub struct SpanIndex {
    spans: BTreeMap<TryId, Span>,
    is_truncated: bool,
}

/// A message and everything that it caused, as far as their spans are known.
#[derive(Clone, Debug)]
pub struct Story {
    /// The first message, or the common parent whose span is missing.
    pub root: SpanId,
    /// Oldest first, and never empty.
    pub spans: Vec<Span>,
}

impl SpanIndex {
    pub fn add(&mut self, span: Span) {
        self.spans.insert(try_id(&span), span);
        if self.spans.len() > SPANS_MAX {
            self.spans.pop_first();
            self.is_truncated = true;
        }
    }

    #[must_use]
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Span> {
        self.spans.values()
    }

    pub fn keep_newest(&mut self, count: usize) {
        while self.spans.len() > count {
            self.spans.pop_first();
        }
    }

    /// The types of all senders and receivers.
    #[must_use]
    pub fn entity_types(&self) -> BTreeSet<&str> {
        let keys = self.iter().flat_map(|span| [&span.from, &span.to]);
        keys.filter_map(|key| Some(names(key.as_bytes())?.0)).collect()
    }

    /// All stories, ordered by their start.
    #[must_use]
    pub fn stories(&self) -> Vec<Story> {
        let linked = self.iter().filter(|span| span.parent != SpanId::NONE);
        let mut parents: BTreeMap<_, _> = linked.map(|span| (span.id, span.parent)).collect();
        parents.remove(&SpanId::NONE);
        let (mut stories, mut roots, mut by_root) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for span in self.iter() {
            // Each link is followed once, which also ends a cycle.
            let (mut path, mut id) = (Vec::new(), span.id);
            while let Some(parent) = parents.remove(&id) {
                path.push(std::mem::replace(&mut id, parent));
            }
            let root = roots.get(&id).copied().unwrap_or(id);
            roots.extend(path.into_iter().map(|id| (id, root)));
            let next = stories.len();
            let at = if root == SpanId::NONE { next } else { *by_root.entry(root).or_insert(next) };
            match stories.get_mut(at) {
                None => stories.push(Story { root, spans: vec![span.clone()] }),
                Some(story) => story.spans.push(span.clone()),
            }
        }
        stories
    }
}

impl Story {
    /// The first try of the first message.
    #[must_use]
    pub fn first(&self) -> Option<&Span> {
        self.spans.iter().find(|span| span.id == self.root).or(self.spans.first())
    }

    /// Microseconds since the Unix epoch.
    #[must_use]
    pub fn began(&self) -> u64 {
        self.spans.first().map_or(0, |span| span.began)
    }

    #[must_use]
    pub fn ended(&self) -> u64 {
        self.spans.iter().map(Span::ended).max().unwrap_or(0)
    }

    #[must_use]
    pub fn failed_tries(&self) -> usize {
        self.spans.iter().filter(|span| span.outcome != SpanOutcome::Handled).count()
    }

    #[must_use]
    pub fn message_count(&self) -> usize {
        self.spans.iter().map(|span| span.id).collect::<BTreeSet<_>>().len()
    }

    /// The spans that `is_new` selects, with the spans of their direct causes.
    #[must_use]
    pub fn continuation(&self, is_new: impl Fn(&Span) -> bool) -> Story {
        let new = self.spans.iter().filter(|span| is_new(span));
        let causes: BTreeSet<_> = new.map(|span| span.parent).collect();
        let is_cause =
            |span: &Span| causes.contains(&span.id) && span.outcome == SpanOutcome::Handled;
        let spans = self.spans.iter().filter(|span| is_new(span) || is_cause(span));
        Story { root: self.root, spans: spans.cloned().collect() }
    }
}
