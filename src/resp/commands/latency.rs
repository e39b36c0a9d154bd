//! `LATENCY`: reports the latency monitor's events, and per-command latency histograms.

use super::{Action, Call, Failure, Frame, Spec, args, help_reply, spec};
use crate::state::latency::{LatencyMonitor, LatencySamples};
use simpledynamo_actors::common::metrics::HistogramSnapshot;
use std::fmt::Write;

const GROUP: &str = "server";
/// The width and height of `LATENCY GRAPH`, in characters.
const GRAPH: (usize, u64) = (80, 4);

pub(super) const COMMANDS: &[Spec] =
    &[spec::container("latency", SUBCOMMANDS).about(GROUP, "2.8.13", "Reports latency.")];

const SUBCOMMANDS: &[Spec] = &[
    spec::admin("latency|latest", 2, latest).about(GROUP, "2.8.13", "Returns the latest samples."),
    spec::admin("latency|history", 3, history).about(GROUP, "2.8.13", "Returns samples."),
    spec::admin("latency|reset", -2, reset).about(GROUP, "2.8.13", "Clears events."),
    spec::admin("latency|graph", 3, graph).about(GROUP, "2.8.13", "Draws an event's samples."),
    spec::admin("latency|doctor", 2, doctor).about(GROUP, "2.8.13", "Summarizes the events."),
    spec::admin("latency|histogram", -2, histogram).about(GROUP, "7.0.0", "Returns histograms."),
    spec::query("latency|help", 2, help).about(GROUP, "2.8.13", "Lists the subcommands."),
];

fn latest(call: &mut Call<'_>) -> Result<Action, Failure> {
    let events = call.shared.latency.events.borrow();
    let shown = events.iter().filter_map(|(name, event)| {
        let (at, millis) = event.seconds.back()?;
        let numbers = [*at, *millis, event.longest].map(Frame::count);
        Some(Frame::Array(std::iter::once(Frame::text(*name)).chain(numbers).collect()))
    });
    Ok(Action::Reply(Frame::Array(shown.collect())))
}

/// Returns the samples of the event that the command names, oldest first.
fn samples_of(call: &Call<'_>) -> Vec<(u64, u64)> {
    let events = call.shared.latency.events.borrow();
    let name = call.args.get(2).map(|name| args::text(name)).unwrap_or_default();
    events.get(&*name).map(|event| event.seconds.iter().copied().collect()).unwrap_or_default()
}

fn history(call: &mut Call<'_>) -> Result<Action, Failure> {
    let pair = |(at, millis)| Frame::Array(vec![Frame::count(at), Frame::count(millis)]);
    Ok(Action::Reply(Frame::Array(samples_of(call).into_iter().map(pair).collect())))
}

fn reset(call: &mut Call<'_>) -> Result<Action, Failure> {
    let mut events = call.shared.latency.events.borrow_mut();
    let before = events.len();
    let names = call.args.get(2..).unwrap_or_default();
    events.retain(|event, _| !names.is_empty() && !names.iter().any(|name| args::is(name, event)));
    Ok(Action::Reply(Frame::length(before - events.len())))
}

fn graph(call: &mut Call<'_>) -> Result<Action, Failure> {
    let seconds = samples_of(call);
    let name = call.args.get(2).map(|name| args::text(name)).unwrap_or_default();
    if seconds.is_empty() {
        return Err(format!("ERR No samples available for event '{name}'").into());
    }
    Ok(Action::Reply(Frame::Verbatim(draw(&name, &seconds, call.shared.clock.wall() / 1_000))))
}

/// Draws the latest samples as a bar chart, with each sample's age below its bar.
fn draw(name: &str, seconds: &[(u64, u64)], now: u64) -> String {
    let (columns, lines) = GRAPH;
    let seconds = seconds.get(seconds.len().saturating_sub(columns)..).unwrap_or_default();
    let times = || seconds.iter().map(|(_, millis)| *millis);
    let (low, high) = (times().min().unwrap_or(0), times().max().unwrap_or(0));
    let mut text = format!("{name}: low {low} ms, high {high} ms\n");
    for line in (0..lines).rev() {
        // The lowest sample is one line high, and the highest fills all lines.
        let height = |millis: u64| (millis - low) * (lines - 1) / (high - low).max(1);
        text.extend(times().map(|millis| if height(millis) >= line { '#' } else { ' ' }));
        text.push('\n');
    }
    let age = |at: u64| match now.saturating_sub(at) {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3_600 => format!("{}m", seconds / 60),
        seconds @ 3_600..86_400 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    };
    let ages: Vec<Vec<char>> = seconds.iter().map(|(at, _)| age(*at).chars().collect()).collect();
    for line in 0..ages.iter().map(Vec::len).max().unwrap_or(0) {
        text.extend(ages.iter().map(|age| age.get(line).copied().unwrap_or(' ')));
        text.push('\n');
    }
    text
}

fn doctor(call: &mut Call<'_>) -> Result<Action, Failure> {
    let LatencyMonitor { events, threshold } = &call.shared.latency;
    let (events, threshold) = (events.borrow(), threshold.get());
    let mut text = String::new();
    if threshold == 0 {
        text.push_str(
            "The latency monitor is disabled. Enable it with CONFIG SET latency-monitor-threshold <milliseconds>.\n",
        );
    } else if events.is_empty() {
        let _ = writeln!(text, "No command has taken {threshold} ms or more.");
    }
    for (name, LatencySamples { seconds, longest }) in &*events {
        let mean =
            seconds.iter().map(|(_, millis)| millis).sum::<u64>() / seconds.len().max(1) as u64;
        let _ = writeln!(
            text,
            "{name}: {} latency spikes, {mean} ms on average, {longest} ms at most.",
            seconds.len()
        );
    }
    if !events.is_empty() {
        text.push_str(
            "SLOWLOG GET lists the commands. Latency includes replication and disk writes; dynamo flow shows where the time went.\n",
        );
    }
    Ok(Action::Reply(Frame::Verbatim(text)))
}

fn histogram(call: &mut Call<'_>) -> Result<Action, Failure> {
    let commands = call.shared.stats.commands();
    let wanted: Vec<_> = call.args.iter().skip(2).collect();
    let is_wanted = |name: &str| {
        let of = |wanted: &&bytes::Bytes| {
            args::is(wanted, name)
                || name.split_once('|').is_some_and(|(command, _)| args::is(wanted, command))
        };
        wanted.is_empty() || wanted.iter().any(of)
    };
    let shown =
        commands.into_iter().filter(|(name, _)| is_wanted(name)).filter_map(|(name, counters)| {
            let times = counters.times();
            (times.count() > 0).then(|| (Frame::text(name), distribution(&times)))
        });
    Ok(Action::Reply(Frame::Map(shown.collect())))
}

/// Returns the number of calls, and cumulative counts for power-of-two buckets of microseconds.
fn distribution(times: &HistogramSnapshot) -> Frame {
    let calls = times.count();
    let mut below = Vec::new();
    let mut last = 0;
    for limit in (0..32).map(|power| 1_u64 << power) {
        let count = times.below(limit);
        if count > last {
            below.push((Frame::count(limit), Frame::count(count)));
            last = count;
        }
    }
    if last < calls {
        below.push((Frame::count(1 << 32), Frame::count(calls)));
    }
    Frame::map([("calls", Frame::count(calls)), ("histogram_usec", Frame::Map(below))])
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "LATENCY",
        &[
            "LATEST | HISTORY <event> | GRAPH <event> | RESET [<event> ...] | DOCTOR",
            "HISTOGRAM [<command> ...]",
            "the events command and fast-command record calls that reach latency-monitor-threshold",
        ],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_heights_follow_the_samples() {
        let drawn = draw("command", &[(100, 10), (160, 40), (4_000, 20)], 4_005);
        assert_eq!(drawn, "command: low 10 ms, high 40 ms\n # \n # \n ##\n###\n115\nhhs\n");
    }
}
