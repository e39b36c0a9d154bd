//! `flow --follow`: prints requests and stories as they complete.
//!
//! A story has no definite end, because a timer can continue it at any time. It is printed when it
//! pauses, and its later messages are printed as a continuation.

use super::{
    super::{Failure, out},
    FlowArguments, now,
    output::{FlowEntry, write},
    steps::{StepFilter, requests_of},
};
use crate::{
    config::Cluster,
    flow::{
        TraceIndex, gather,
        stories::{Story, TryId, try_id},
    },
};
use simpledynamo_actors::flow::Span;
use std::{collections::BTreeSet, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long after a reply, in microseconds, more trace events of its request may appear. The reply
/// does not wait for the third replica's vote.
const SETTLE_MICROS: u64 = 300_000;
/// A story that does not pause is printed in parts of this many microseconds.
const STORY_PART_MICROS: u64 = 2_000_000;
/// `(count, seconds)`: with more than `count` trace events in memory, only those of the last
/// `seconds` are kept.
const RECORDS_LIMIT: (usize, u64) = (200_000, 30);
const SPANS_MAX: usize = 50_000;

pub(super) async fn run(cluster: &Cluster, arguments: &FlowArguments) -> Result<(), Failure> {
    // The records of a request name its key or its register, and the nodes filter by one name.
    let stored = arguments.key.as_ref().map(|key| arguments.database.db.key(key.as_bytes()));
    let has_one_name = stored.is_some_and(|key| arguments.groups.register_of(&key) == key);
    let key = arguments.shown_key().filter(|_| has_one_name);
    let wanted = gather::RecordFilter { request: None, key, since: now(), until: 0 };
    let (mut index, mut shown) = (TraceIndex::default(), BTreeSet::new());
    let mut shown_tries = BTreeSet::new();
    let slow = arguments.slow_threshold(cluster);
    loop {
        let polled_at = now();
        let silent = gather::fetch_new(cluster, &wanted, &mut index).await;
        if silent == cluster.nodes.len() {
            return Err(Failure::new("no node answers over HTTP: start the cluster"));
        }
        gather::fetch_spans(cluster, wanted.since, &mut index).await;
        let (summaries, steps) = (index.summaries(), StepFilter::new(&index.spans));
        for story in index.spans.stories() {
            let Some(part) = new_part(&story, &mut shown_tries, polled_at) else { continue };
            if !arguments.selects(&story) || !arguments.matches_story(&part) {
                continue;
            }
            if arguments.list {
                out::line(FlowEntry::Story(part).line(&index, slow))?;
            } else {
                let requests = arguments.shows_steps().then(|| requests_of(&part, &summaries));
                let requests = requests.into_iter().flatten().filter(|it| shown.insert(*it));
                let traces: Vec<_> = requests.filter_map(|it| index.trace(it)).collect();
                write(&[part], &traces, arguments.format, slow)?;
            }
            if arguments.request.is_some() {
                return Ok(());
            }
        }
        for summary in summaries {
            let ended = summary.took.map(|took| summary.began + took);
            let over = ended.is_some_and(|ended| ended + SETTLE_MICROS < polled_at);
            let is_hidden =
                arguments.hides(&summary) || !arguments.steps && steps.is_step(&summary);
            if !over || is_hidden || !arguments.matches(&summary, now()) {
                continue;
            }
            if !shown.insert(summary.request) {
                continue;
            }
            match index.trace(summary.request) {
                Some(trace) if !arguments.list => write(&[], &[trace], arguments.format, slow)?,
                _ => out::line(FlowEntry::Request(summary).line(&index, slow))?,
            }
            if arguments.request.is_some() {
                return Ok(());
            }
        }
        let (limit, seconds) = RECORDS_LIMIT;
        if index.len() > limit {
            index.forget_before(now().saturating_sub(seconds * 1_000_000));
        }
        index.spans.keep_newest(SPANS_MAX);
        while shown_tries.len() > 2 * SPANS_MAX {
            shown_tries.pop_first();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the part of a story that is due for printing, and adds its tries to `shown`.
fn new_part(story: &Story, shown: &mut BTreeSet<TryId>, now: u64) -> Option<Story> {
    let is_new = |span: &Span| !shown.contains(&try_id(span));
    let oldest = story.spans.iter().filter(|span| is_new(span)).map(Span::ended).min()?;
    if story.ended() + SETTLE_MICROS > now && oldest + STORY_PART_MICROS > now {
        return None;
    }
    let part = story.continuation(is_new);
    shown.extend(part.spans.iter().map(try_id));
    Some(part)
}
