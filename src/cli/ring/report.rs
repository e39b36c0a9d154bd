//! The text of `ring status`, and of the plan of a change.

use super::{
    ClusterPaths,
    out::{BOLD, PLAIN, YELLOW},
};
use crate::{
    common::{plural::plural, printable::printable},
    config::size,
};
use simpledynamo_protocol::ring::{
    NodeId,
    driver::Wait,
    progress::{NodeProgress, RingProgress},
};

pub(super) fn is_at_rest(progress: &RingProgress) -> bool {
    progress.change.is_none() && progress.nodes.iter().all(|node| node.state != "leaving")
}

/// `is_limited`: whether the copies obey `ring rate`, which those of chains do not.
pub(super) fn plan(title: &str, progress: &RingProgress, is_limited: bool) -> String {
    let speed = match is_limited {
        true => format!("With at most {}/s for each node, this", size(progress.rate as usize)),
        false => "This".to_owned(),
    };
    let RingProgress { copies_left, bytes_left, .. } = *progress;
    let mut lines = table(progress);
    lines.extend(warnings(progress));
    if progress.replicas == 1 {
        lines.push("with one replica, a disk failure loses the keys on that disk".to_owned());
    }
    lines.push(match progress.seconds_left {
        _ if copies_left == 0 => format!("{title}: no data has to move"),
        seconds => format!(
            "{title}: {} of ranges, about {}. {speed} takes {}",
            copies(copies_left),
            bytes(bytes_left),
            seconds.map_or_else(|| "an unknown time".to_owned(), about)
        ),
    });
    lines.join("\n")
}

pub(super) fn pause(progress: &RingProgress) -> String {
    let mut lines = table(progress);
    lines.push(format!("pause: the change stops with {} left", copies(progress.copies_left)));
    lines.join("\n")
}

pub(super) fn status(progress: &RingProgress, paths: &ClusterPaths) -> String {
    let mut lines = vec![headline(progress)];
    lines.extend(progress.waits.iter().map(wait));
    lines.push(format!(
        "{}, {} of each key, keepers of the map: {}",
        plural(progress.ranges, "range"),
        plural(progress.replicas, "replica"),
        listed(progress.keepers.iter().copied())
    ));
    lines.extend(table(progress));
    for node in progress.nodes.iter().filter(|node| node.state == "joined" && node.epoch.is_some())
    {
        let add = paths.command(&format!("ring add {}", node.id));
        lines.push(format!("node {} has no keys yet; give it its share with: {add}", node.id));
    }
    lines.extend(warnings(progress));
    lines.join("\n")
}

/// The progress in one line, with the first wait that may need an operator.
pub(super) fn progress_line(progress: &RingProgress) -> String {
    let blocked = progress.waits.iter().find(|wait| wait.is_blocked);
    blocked.map_or_else(|| headline(progress), |it| format!("{}; {}", headline(progress), wait(it)))
}

fn headline(progress: &RingProgress) -> String {
    let RingProgress { epoch, copies, copies_left, .. } = *progress;
    let leaving = progress.nodes.iter().filter(|node| node.state == "leaving");
    let title = match &progress.change {
        Some(title) => printable(title).into_owned(),
        None if is_at_rest(progress) => return format!("epoch {epoch}: no change is running"),
        None => format!("removing {}", listed(leaving.map(|node| node.id))),
    };
    let time_left = match progress.seconds_left {
        _ if progress.is_paused => "paused".to_owned(),
        Some(seconds) => format!("{} left", about(seconds)),
        None => "blocked".to_owned(),
    };
    format!(
        "epoch {epoch}: {title}. {} of {} made, {} to copy, {time_left}",
        copies.saturating_sub(copies_left),
        self::copies(copies),
        bytes(progress.bytes_left)
    )
}

fn wait(Wait { ranges, reason, is_blocked }: &Wait) -> String {
    let subject = match ranges.as_slice() {
        [] => "the change waits".to_owned(),
        [range] => format!("range {} waits", range.0),
        ranges => format!("{} ranges wait", ranges.len()),
    };
    let (color, plain) = if *is_blocked { (YELLOW, PLAIN) } else { ("", "") };
    format!("{color}{subject}{plain}: {}", printable(reason))
}

fn warnings(progress: &RingProgress) -> impl Iterator<Item = String> {
    progress.warnings.iter().map(|it| format!("{YELLOW}warning{PLAIN}: {}", printable(it)))
}

fn table(progress: &RingProgress) -> Vec<String> {
    let zones = progress.nodes.iter().map(|node| node.zone.len()).fold("ZONE".len(), usize::max);
    let line = |[id, state, zone, weight, stores, coordinates, note]: [&str; 7]| {
        let shares = format!("{stores:>17} {coordinates:>17}");
        format!("{id:<10} {state:<8} {zone:<zones$} {weight:>6} {shares}  {note}")
            .trim_end()
            .to_owned()
    };
    let titles = line(["NODE", "STATE", "ZONE", "WEIGHT", "STORES", "COORDINATES", ""]);
    let mut nodes: Vec<_> = progress.nodes.iter().collect();
    nodes.sort_by_key(|node| node.id);
    let rows = nodes.into_iter().map(|node| {
        line([
            &node.id.to_string(),
            &printable(&node.state),
            &printable(&node.zone),
            &node.weight.to_string(),
            &share(node.stores),
            &share(node.coordinates),
            &note(node),
        ])
    });
    [format!("{BOLD}{titles}{PLAIN}")].into_iter().chain(rows).collect()
}

fn note(node: &NodeProgress) -> String {
    let notes = [
        node.epoch.is_none().then(|| "does not answer".to_owned()),
        (node.copies_left > 0)
            .then(|| format!("receives {}, {}", copies(node.copies_left), bytes(node.bytes_left))),
        (node.rows_to_delete > 0)
            .then(|| format!("deletes {}", plural(node.rows_to_delete, "row"))),
    ];
    notes.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

fn share((now, after): (f64, f64)) -> String {
    let [now, after] = [now, after].map(|share| format!("{:.1}", 100.0 * share));
    if now == after { format!("{now} %") } else { format!("{now} -> {after} %") }
}

fn copies(count: u64) -> String {
    format!("{count} {}", if count == 1 { "copy" } else { "copies" })
}

fn listed(ids: impl Iterator<Item = NodeId>) -> String {
    ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}

fn bytes(count: u64) -> String {
    match count {
        ..0x10_0000 => format!("{} KiB", count.div_ceil(1 << 10)),
        0x10_0000..0x4000_0000 => format!("{:.1} MiB", count as f64 / f64::from(1 << 20)),
        _ => format!("{:.1} GiB", count as f64 / f64::from(1 << 30)),
    }
}

fn about(seconds: u64) -> String {
    match seconds {
        ..120 => format!("about {}", plural(seconds.max(1), "second")),
        120..7_200 => format!("about {} minutes", seconds.div_ceil(60)),
        _ => format!("about {} hours", seconds.div_ceil(3_600)),
    }
}
