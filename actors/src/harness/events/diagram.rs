//! Sequence diagram of the events that concern a failure, with one lane for each node.

use super::{ActorEvent, Crashed, Pattern};
use simpledynamo_protocol::ring::NodeId;
use std::collections::BTreeSet;

const ROWS_MAX: usize = 40;
const LANE_WIDTH: usize = 6;
/// The most events that are drawn for each pattern before others are considered.
const MATCHES_MAX: usize = 3;

/// Returns the indexes of the events to draw. In order of priority, these are crashes, each
/// pattern's last matches or else messages of its type, and the other messages of their requests.
/// If there are no such requests, the last messages about keys follow.
fn select(events: &[ActorEvent], patterns: &[Pattern]) -> BTreeSet<usize> {
    let last = |count: usize, test: &dyn Fn(&ActorEvent) -> bool| -> Vec<usize> {
        let found = events.iter().enumerate().rev().filter(|(_, event)| test(event));
        found.map(|(index, _)| index).take(count).collect()
    };
    let mut rows = BTreeSet::from_iter(last(MATCHES_MAX, &ActorEvent::is::<Crashed>));
    for pattern in patterns {
        let matches = last(MATCHES_MAX, &|event| pattern.matches(event));
        rows.extend(if matches.is_empty() {
            last(MATCHES_MAX, &pattern.has_type)
        } else {
            matches
        });
    }
    let requests: Vec<_> =
        rows.iter().filter_map(|row| events.get(*row)).flat_map(|it| &it.requests).collect();
    rows.extend(last(ROWS_MAX.saturating_sub(rows.len()), &|event| {
        (requests.is_empty() && event.key.is_some())
            || event.requests.iter().any(|id| requests.contains(&id))
    }));
    rows
}

fn lanes(nodes: &[NodeId], event: &ActorEvent) -> String {
    let column = |node| nodes.iter().position(|it| *it == node).unwrap_or(0) * LANE_WIDTH;
    let from = column(event.from.node);
    let to = column(event.to.node);
    let symbol = |at: usize| match at {
        _ if at == to && event.is::<Crashed>() => '✕',
        _ if at == from => '●',
        _ if at == to && from < to => '▶',
        _ if at == to => '◀',
        _ if from.min(to) < at && at < from.max(to) => '─',
        _ if at.is_multiple_of(LANE_WIDTH) => '│',
        _ => ' ',
    };
    (0..nodes.len() * LANE_WIDTH).map(symbol).collect()
}

pub(super) fn draw(nodes: &[NodeId], events: &[ActorEvent], patterns: &[Pattern]) -> String {
    let rows = select(events, patterns);
    let labels = Vec::from_iter(nodes.iter().map(|node| format!("{:<LANE_WIDTH$}", node.0)));
    let count = format!("{} of {} events", rows.len(), events.len());
    let mut text = format!("{:>10}  {}{count}\n", "ms", labels.concat());
    for event in rows.into_iter().filter_map(|row| events.get(row)) {
        let millis = event.at.as_secs_f64() * 1e3;
        text += &format!("{millis:>10.3}  {}{event}\n", lanes(nodes, event));
    }
    text
}
