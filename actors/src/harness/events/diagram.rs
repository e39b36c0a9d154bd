//! Sequence diagram of the events that concern a failure. It has a lane for each of the program's
//! actors, or for each node if the failure concerns the store's messages.

use super::{ActorEvent, ActorName, Crashed, Pattern, types::is_store_type};
use simpledynamo_protocol::ring::NodeId;
use std::collections::BTreeSet;

const ROWS_MAX: usize = 40;
const NODE_LANE_WIDTH: usize = 6;
/// Further actors share one lane.
const ACTOR_LANES_MAX: usize = 6;
const LABEL_CHARS_MAX: usize = 20;
/// The most events that are drawn for each pattern before others are considered.
const MATCHES_MAX: usize = 3;

/// Returns the indexes of the events to draw. In order of priority, these are crashes, each
/// pattern's last matches or else messages of its type, and the other messages of their requests.
/// If there are no such requests, the last messages about keys follow. With `is_folded`, the
/// program's last messages follow instead.
fn select(events: &[ActorEvent], patterns: &[Pattern], is_folded: bool) -> BTreeSet<usize> {
    let last = |count: usize, test: &dyn Fn(&ActorEvent) -> bool| -> Vec<usize> {
        let found = events
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, event)| !(is_folded && is_of_store(event)) && test(event));
        found.map(|(index, _)| index).take(count).collect()
    };
    let mut rows = BTreeSet::from_iter(last(MATCHES_MAX, &ActorEvent::is::<Crashed>));
    for pattern in patterns {
        let matches = last(MATCHES_MAX, &|event| pattern.matches(event));
        rows.extend(if matches.is_empty() {
            last(MATCHES_MAX, &|event| pattern.has_type(event))
        } else {
            matches
        });
    }
    let requests: Vec<_> =
        rows.iter().filter_map(|row| events.get(*row)).flat_map(|it| &it.requests).collect();
    rows.extend(last(ROWS_MAX.saturating_sub(rows.len()), &|event| {
        is_folded
            || (requests.is_empty() && event.key.is_some())
            || event.requests.iter().any(|id| requests.contains(&id))
    }));
    rows
}

fn is_of_store(event: &ActorEvent) -> bool {
    !event.is_of_program() && !event.is::<Crashed>()
}

fn concerns_store(events: &[ActorEvent], pattern: &Pattern) -> bool {
    let mut matches = events.iter().filter(|event| pattern.matches(event)).peekable();
    pattern.paths.iter().copied().any(is_store_type)
        || (matches.peek().is_some() && matches.all(is_of_store))
}

fn node_label(name: &ActorName) -> String {
    name.node.to_string()
}

/// An entity or a topic has one lane, whichever nodes handle its messages.
fn actor_label(name: &ActorName) -> String {
    match name.actor.as_str() {
        "client" | "remote" => "client".to_owned(),
        actor if actor.contains('/') => actor.escape_debug().to_string(),
        _ => name.to_string(),
    }
}

struct EventLanes {
    labels: Vec<String>,
    width: usize,
    label_of: fn(&ActorName) -> String,
}

impl EventLanes {
    fn of_nodes(nodes: &[NodeId]) -> EventLanes {
        let labels = nodes.iter().map(NodeId::to_string).collect();
        EventLanes { labels, width: NODE_LANE_WIDTH, label_of: node_label }
    }

    fn of_actors<'a>(events: impl Iterator<Item = &'a ActorEvent>) -> EventLanes {
        let names = events.filter(|it| it.is_of_program()).flat_map(|it| [&it.from, &it.to]);
        let mut seen = BTreeSet::new();
        let mut labels =
            Vec::from_iter(names.map(actor_label).filter(|it| seen.insert(it.clone())));
        if labels.len() > ACTOR_LANES_MAX {
            labels.truncate(ACTOR_LANES_MAX);
            labels.push("others".to_owned());
        }
        let longest = labels.iter().map(|label| label.chars().count()).max().unwrap_or(0);
        EventLanes { labels, width: longest.min(LABEL_CHARS_MAX) + 2, label_of: actor_label }
    }

    fn heading(&self) -> String {
        let width = self.width;
        let labels = self.labels.iter().map(|label| format!("{label:<width$.LABEL_CHARS_MAX$}"));
        Vec::from_iter(labels).concat()
    }

    fn idle(&self) -> String {
        format!("{:<1$}", '│', self.width).repeat(self.labels.len())
    }

    fn arrow(&self, event: &ActorEvent) -> String {
        let column = |name: &ActorName| {
            let label = (self.label_of)(name);
            let lane = self.labels.iter().position(|it| *it == label);
            lane.unwrap_or(self.labels.len().saturating_sub(1)) * self.width
        };
        let from = column(&event.from);
        let to = column(&event.to);
        let symbol = |at: usize| match at {
            _ if at == to && event.is::<Crashed>() => '✕',
            _ if at == from => '●',
            _ if at == to && from < to => '▶',
            _ if at == to => '◀',
            _ if from.min(to) < at && at < from.max(to) => '─',
            _ if at.is_multiple_of(self.width) => '│',
            _ => ' ',
        };
        (0..self.labels.len() * self.width).map(symbol).collect()
    }
}

pub(super) fn draw(nodes: &[NodeId], events: &[ActorEvent], patterns: &[Pattern]) -> String {
    let is_folded = events.iter().any(ActorEvent::is_of_program)
        && !patterns.iter().any(|pattern| concerns_store(events, pattern));
    let rows = select(events, patterns, is_folded);
    let lanes = if is_folded {
        EventLanes::of_actors(rows.iter().filter_map(|row| events.get(*row)))
    } else {
        EventLanes::of_nodes(nodes)
    };
    let count = format!("{} of {} events", rows.len(), events.len());
    let mut text = format!("{:>10}  {}{count}\n", "ms", lanes.heading());
    let mut folded = 0_usize;
    for (index, event) in events.iter().enumerate() {
        if !rows.contains(&index) {
            folded += usize::from(is_folded && is_of_store(event));
            continue;
        }
        if folded > 0 {
            text += &format!("{:12}{}(store messages: {folded})\n", "", lanes.idle());
            folded = 0;
        }
        let millis = event.at.as_secs_f64() * 1e3;
        let has_lane = !is_folded || event.is_of_program();
        let row = if has_lane { lanes.arrow(event) } else { lanes.idle() };
        text += &format!("{millis:>10.3}  {row}{event}\n");
    }
    text
}
