//! Critical path analysis: the longest wait of a request.
//!
//! The critical path is the chain of causes from the reply back to the command, so a slow replica
//! outside the quorum is not on it. A step within a node is timed by that node's monotonic clock.
//! A step between nodes is timed by their wall clocks, but limited to the time that the other steps
//! leave unexplained, so that clock skew does not look like a wait.

use super::{FlowLine, RequestSummary, RequestTrace, diagram::micros};
use simpledynamo_actors::flow::{Actor, Event};
use std::collections::{BTreeMap, BTreeSet};

/// Describes the longest wait, as in `waited 11.4 ms for an answer from 5558`. Returns `None` if
/// the trace has no command or no reply.
#[must_use]
pub fn longest_wait(trace: &RequestTrace) -> Option<String> {
    let position = |event| trace.lines.iter().position(|line| line.event == event);
    let mut lines = trace.lines.get(..=position(Event::Reply)?)?;
    let command = position(Event::Command)?;
    if lines.iter().any(|line| line.event == Event::Batch) {
        let replied = lines.last()?.wall;
        let ended = |step: &&RequestSummary| step.took.is_some_and(|it| step.began + it <= replied);
        let step = trace.steps.iter().filter(ended).max_by_key(|step| step.took)?;
        return Some(format!("waited {} for step {}", micros(step.took?), step.label()));
    }
    let mut unexplained = lines.last()?.handling;
    let mut waits = BTreeMap::<String, u64>::new();
    let mut transits = BTreeMap::<String, u64>::new();
    if let Some(delayed) = lines.get(command).filter(|line| line.admission_wait() > 0) {
        waits.insert(format!("admission at {}", delayed.node), delayed.admission_wait());
    }
    while lines.len() > command + 1 {
        let (line, earlier) = lines.split_last()?;
        lines = earlier.get(..=predecessor(line, earlier)?.max(command))?;
        let before = lines.last()?;
        if (before.node, before.incarnation) == (line.node, line.incarnation) {
            let span = line.mono.saturating_sub(before.mono).min(unexplained);
            unexplained -= span;
            *waits.entry(awaited(line, before, earlier)).or_default() += span;
        } else {
            let what = match line.event {
                Event::Receive if before.message == line.message => {
                    format!("{} to receive {} from {}", line.node, line.kind, before.node)
                }
                _ => format!("a message to {}", line.node),
            };
            let total = transits.entry(what).or_default();
            *total = total.saturating_add(line.wall.saturating_sub(before.wall));
        }
    }
    waits.extend(transits.into_iter().map(|(what, span)| (what, span.min(unexplained))));
    let (what, span) = waits.into_iter().max_by_key(|(_, span)| *span)?;
    let caveat = if trace.missing.is_empty() { "" } else { " (some records are missing)" };
    Some(format!("waited {} for {what}{caveat}", micros(span)))
}

/// The position of the record that led to `line`. A timer or another request leaves no cause in
/// the trace, so the previous record of the node takes its place.
fn predecessor(line: &FlowLine, earlier: &[FlowLine]) -> Option<usize> {
    let cause = if line.event == Event::Receive { line.message } else { line.cause };
    // A message is named by its send record, but takes effect at its later receive record.
    let is_cause = |other: &FlowLine| match other.event {
        Event::Receive => other.message == cause,
        _ => !other.inferred && Some(other.id()) == cause,
    };
    let is_previous = |other: &FlowLine| other.node == line.node && !other.inferred;
    let last = |test: &dyn Fn(&FlowLine) -> bool| earlier.iter().rposition(test);
    last(&is_cause).or_else(|| last(&is_previous)).or(earlier.len().checked_sub(1))
}

/// Names the reason for the time between two records of one node.
fn awaited(line: &FlowLine, before: &FlowLine, earlier: &[FlowLine]) -> String {
    let node = line.node;
    let span = line.mono.saturating_sub(before.mono);
    let is_replica = line.from.is_some_and(|from| from.actor == Actor::Replica);
    let silent = || Vec::from_iter(silent_peers(node, earlier).iter().map(u32::to_string));
    match line.event {
        Event::Send if is_replica && line.handling > span / 2 => format!("a commit at {node}"),
        Event::Send if is_replica && line.queue > span / 2 => {
            format!("the replica's queue at {node}")
        }
        Event::Send if is_replica => format!("the replica at {node}"),
        _ if before.event == Event::BackOff => format!("a back-off at {node}"),
        Event::Round
            if before.kind == "Request"
                && line.cause != Some(before.message.unwrap_or(before.id())) =>
        {
            format!("earlier requests on the key at {node}")
        }
        Event::Round | Event::Quorum => format!("the coordinator at {node}"),
        _ => match silent().as_slice() {
            [] => format!("node {node}"),
            peers => format!("an answer from {}", peers.join(" or ")),
        },
    }
}

/// The peers that have not answered the last request of `node` among `lines`.
fn silent_peers(node: u32, lines: &[FlowLine]) -> BTreeSet<u32> {
    let mut peers = BTreeSet::new();
    for line in lines.iter().filter(|line| line.node == node && !line.is_local()) {
        let Some((from, to)) = line.from.zip(line.to) else { continue };
        let is_request = from.actor != Actor::Replica && line.kind != "Answer";
        match line.event {
            Event::Send | Event::Drop if is_request && from.node == node => {
                _ = peers.insert(to.node)
            }
            Event::Receive if !is_request => _ = peers.remove(&from.node),
            _ => {}
        }
    }
    peers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a trace from rows of `MILLISECONDS EVENT FROM TO TYPE CAUSE HANDLING`, where `CAUSE`
    /// is the index of a row. The wall clock of node 2 is `skew` milliseconds ahead.
    fn wait(rows: &str, skew: u64) -> Option<String> {
        let blank = r#"{"v":1,"wall":0,"mono":0,"node":0,"incarnation":1,"seq":0,"event":"send"}"#;
        let mut lines: Vec<FlowLine> = Vec::new();
        for (row, seq) in rows.lines().zip(1..) {
            let words = Vec::from_iter(row.split_whitespace());
            let mut line = FlowLine {
                seq,
                mono: words[0].parse::<u64>().unwrap() * 1_000,
                event: words[1].parse().unwrap(),
                from: words[2].parse().ok(),
                to: words[3].parse().ok(),
                kind: words[4].to_owned(),
                cause: words[5].parse().ok().map(|at: usize| lines[at].id()),
                handling: words[6].parse::<u64>().unwrap() * 1_000,
                ..FlowLine::parse(blank).unwrap()
            };
            line.node = line.from.unwrap().node;
            if line.event == Event::Receive {
                line.node = line.to.unwrap().node;
                line.message = line.cause.take();
            } else if line.event == Event::Send {
                line.message = Some(line.id());
            }
            line.wall = line.mono + if line.node == 2 { skew * 1_000 } else { 0 };
            lines.push(line);
        }
        longest_wait(&RequestTrace { lines, ..RequestTrace::default() })
    }

    /// A write of 50 ms, whose round starts at `round` and reaches node 2 at `arrival`. Node 3
    /// never answers.
    fn write(round: u64, arrival: u64) -> String {
        let commit = 49 - arrival;
        format!(
            "0 command 1/client 1/router SET - 0
             0 send 1/router 1/coordinator Request 0 0
             {round} round 1/coordinator - Accept - 0
             {round} send 1/coordinator 2/replica Accept 2 0
             {round} send 1/coordinator 3/replica Accept 2 0
             {arrival} receive 1/coordinator 2/replica Accept 3 0
             49 send 2/replica 1/coordinator Accepted 3 {commit}
             50 receive 2/replica 1/coordinator Accepted 6 0
             50 reply 1/router 1/client - 6 50"
        )
    }

    #[test]
    fn the_longest_step_of_the_critical_path_is_named() {
        for (rows, expected) in [
            (write(0, 9), "a commit at 2"),
            (write(0, 40), "2 to receive Accept from 1"),
            (write(40, 41), "earlier requests on the key at 1"),
        ] {
            assert_eq!(wait(&rows, 0), Some(format!("waited 40.0 ms for {expected}")));
        }
    }

    #[test]
    fn clock_skew_is_not_a_wait() {
        assert_eq!(wait(&write(0, 9), 5_000).unwrap(), "waited 40.0 ms for a commit at 2");
    }

    #[test]
    fn a_retry_has_waited_for_the_silent_node() {
        let rows = "0 command 1/client 1/router SET - 0
                    0 send 1/router 2/coordinator Request 0 0
                    11 retry 1/router 3/coordinator - 0 0";
        assert_eq!(wait(rows, 0), None);
        let rows = format!("{rows}\n12 reply 1/router 1/client - 2 12");
        assert!(wait(&rows, 0).unwrap().ends_with(" ms for an answer from 2"));
    }
}
