//! `flow`: draws the trace of a request as a sequence diagram.
//!
//! Flow records come from the files of all nodes and, over HTTP, from the memory of running nodes.
//! `--request` draws one request; otherwise the newest requests that match the filters are shown.

use super::{
    ClusterPaths, Failure,
    keys::InDatabase,
    out::{self, BOLD, PLAIN, RED},
};
use crate::{
    common::plural::plural,
    config::{Cluster, parse_time},
    flow::{
        RequestSummary, RequestTrace, TraceIndex, diagram, display_key, export, gather, html, text,
    },
};
use clap::{Args, ValueEnum};
use simpledynamo_actors::flow::{ShortKey, request_id};
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);
/// How long after a reply, in microseconds, more trace events of its request may appear. The reply
/// does not wait for the third replica's vote.
const SETTLE_MICROS: u64 = 300_000;
/// `(count, seconds)`: with more than `count` trace events in memory, `--follow` keeps only those
/// of the last `seconds`.
const FOLLOW_LIMIT: (usize, u64) = (200_000, 30);
/// Allowance for clock skew between hosts when fetching trace events by time, in microseconds.
const CLOCK_SKEW_MICROS: u64 = 20_000;
/// The number of requests that are listed when no filter is given.
const LIST_LENGTH: usize = 20;

pub(super) const EXAMPLES: &str = "\
Examples:
  redis-cli -p 11108 dynamo flow on     record every request of this connection
  redis-cli -p 11108 dynamo last        the id of the connection's last request
  dynamo flow                           the newest requests
  dynamo flow --request 5554-17-203     one request as a diagram
  dynamo flow --slow 20ms --follow      slow requests as they happen
  dynamo flow --key cart --format mermaid

`flow` under [logging] selects which requests are recorded; see docs/inspection.md.";

#[derive(Args, Debug)]
pub(super) struct FlowArguments {
    /// Show this request. IDs come from DYNAMO LAST, error replies and the list.
    #[arg(long, value_name = "ID", value_parser = request_id)]
    request: Option<OpId>,
    /// Only requests on this key.
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    #[command(flatten)]
    database: InDatabase,
    /// Only requests that took, or have been waiting, at least this long, such as 20ms.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    slow: Option<Duration>,
    /// Only requests that ended with an error.
    #[arg(long)]
    failed: bool,
    /// Only requests that began within this time.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_time)]
    since: Duration,
    /// Only requests that this node received from the client or coordinated.
    #[arg(long, value_name = "ID")]
    node: Option<NodeId>,
    /// Show requests as they complete, until Ctrl-C. Reads from running nodes only.
    #[arg(long)]
    follow: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    /// Draw at most this many requests, the newest ones.
    #[arg(long, value_name = "N", default_value_t = 3)]
    limit: usize,
    /// Print one line per request instead of diagrams.
    #[arg(long)]
    list: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// A sequence diagram for the terminal.
    Text,
    /// A Mermaid sequence diagram.
    Mermaid,
    /// A standalone HTML page.
    Html,
    /// A trace for ui.perfetto.dev.
    Perfetto,
    /// A log for ShiViz.
    Shiviz,
    /// The raw flow records.
    Json,
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &FlowArguments,
) -> Result<(), Failure> {
    if let Some(node) = arguments.node {
        cluster.node(node)?;
    }
    if arguments.follow {
        return follow(cluster, arguments).await;
    }
    // Read the clock first, so that collection time does not make unanswered requests look slow.
    let collected_at = now();
    let mut index = collect(cluster, paths, arguments).await?;
    if let Some(request) = arguments.request {
        fill_gaps(cluster, paths, &mut index, request).await?;
        let trace = index.trace(request).ok_or_else(|| unknown(request))?;
        return write(&[trace], arguments.format);
    }
    let mut chosen: Vec<_> = index
        .summaries()
        .into_iter()
        .filter(|summary| arguments.matches(summary, collected_at))
        .collect();
    if chosen.is_empty() && arguments.failed {
        let among = plural(index.len(), "record");
        out::note(format!("no matching request among {among} has failed"));
        return Ok(());
    }
    if chosen.is_empty() {
        return Err(Failure::new(format!(
            "no matching request among {}: record a connection's requests with DYNAMO \
             FLOW ON, or all requests with flow = \"all\" under [logging]",
            plural(index.len(), "record")
        )));
    }
    if arguments.list || !arguments.filters() {
        let limit = if arguments.list { usize::MAX } else { LIST_LENGTH };
        return list(chosen.split_off(chosen.len().saturating_sub(limit)).as_slice());
    }
    let older = chosen.len().saturating_sub(arguments.limit);
    let newest = chosen.split_off(older);
    for summary in &newest {
        fill_gaps(cluster, paths, &mut index, summary.request).await?;
    }
    let traces: Vec<_> = newest.iter().filter_map(|summary| index.trace(summary.request)).collect();
    write(&traces, arguments.format)?;
    if older > 0 {
        out::note(format!(
            "{} not shown: --list lists all matches, --limit draws more",
            plural(older, "older request")
        ));
    }
    Ok(())
}

fn unknown(request: OpId) -> Failure {
    Failure::new(format!(
        "no records of request {request} in the files or in a running node's memory; record a \
         connection's requests with DYNAMO FLOW ON"
    ))
}

impl FlowArguments {
    fn filters(&self) -> bool {
        let FlowArguments { key, slow, failed, node, format, .. } = self;
        key.is_some() || slow.is_some() || *failed || node.is_some() || *format != Format::Text
    }

    /// Whether a request passes the filters. An unanswered request counts as lasting until
    /// `collected_at`, unless the trace event of its command is missing. The event of its reply may
    /// then be missing too, so its duration is unknown.
    fn matches(&self, summary: &RequestSummary, collected_at: u64) -> bool {
        let age = collected_at.saturating_sub(summary.began);
        let took = summary.took.or((!summary.command.is_empty()).then_some(age));
        let long = |span: Duration| took.is_some_and(|took| u128::from(took) >= span.as_micros());
        self.request.is_none_or(|request| summary.request == request)
            && self.shown_key().is_none_or(|key| summary.key == key)
            && self.slow.is_none_or(long)
            && (!self.failed || summary.failed())
            && self.node.is_none_or(|node| summary.nodes.contains(&node.0))
            && u128::from(age) <= self.since.as_micros()
    }

    fn shown_key(&self) -> Option<String> {
        let stored =
            |key: &String| ShortKey::of(&self.database.db.stored(key.as_bytes())).to_string();
        self.key.as_ref().map(stored)
    }
}

/// Microseconds since the Unix epoch.
fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// Collects the trace events that the command line's filters may need.
async fn collect(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &FlowArguments,
) -> Result<TraceIndex, Failure> {
    let span = u64::try_from(arguments.since.as_micros()).unwrap_or(u64::MAX);
    let since = if arguments.request.is_some() { 0 } else { now().saturating_sub(span) };
    let key = arguments.shown_key();
    let mut wanted = gather::RecordFilter { request: arguments.request, key, since, until: 0 };
    let mut index = TraceIndex::default();
    let mut silent = read(cluster, paths, &wanted, &mut index).await?;
    if let Some(request) = arguments.request {
        // Read again by key, because the replicas' trace events lack the request id.
        let summary = index.summary(request).ok_or_else(|| unknown(request))?;
        if !summary.key.is_empty() {
            wanted.key = Some(summary.key);
            silent = read(cluster, paths, &wanted, &mut index).await?;
        }
    }
    if index.skipped() > 0 {
        out::note(format!(
            "skipped {} that this version cannot parse",
            plural(index.skipped(), "line")
        ));
    }
    if index.permission_denied() {
        out::note("only the nodes' user can read their record files; showing in-memory records");
    }
    if !silent.is_empty() {
        let nodes: Vec<_> = silent.iter().map(|(id, error)| format!("{id} ({error})")).collect();
        let nodes = nodes.join(", ");
        out::note(format!("no answer over HTTP, so only their files were read: {nodes}"));
    }
    Ok(index)
}

/// Completes a trace by fetching all trace events of its time span. This finds the queries that a
/// chain's tail sends on behalf of many requests, which carry no request id and no key.
async fn fill_gaps(
    cluster: &Cluster,
    paths: &ClusterPaths,
    index: &mut TraceIndex,
    request: OpId,
) -> Result<(), Failure> {
    let Some(trace) = index.trace(request).filter(|trace| !trace.missing.is_empty()) else {
        return Ok(());
    };
    let walls = || trace.lines.iter().map(|line| line.wall);
    let (Some(first), Some(last)) = (walls().min(), walls().max()) else { return Ok(()) };
    let wanted = gather::RecordFilter {
        since: first.saturating_sub(CLOCK_SKEW_MICROS),
        until: last.saturating_add(CLOCK_SKEW_MICROS),
        ..gather::RecordFilter::default()
    };
    read(cluster, paths, &wanted, index).await.map(|_| ())
}

async fn read(
    cluster: &Cluster,
    paths: &ClusterPaths,
    wanted: &gather::RecordFilter,
    index: &mut TraceIndex,
) -> Result<Vec<(u32, std::io::Error)>, Failure> {
    gather::read_files(cluster, &paths.data_dir, wanted, index)
        .map_err(|error| Failure::new(format!("flow records cannot be read: {error}")))?;
    Ok(gather::fetch_from_nodes(cluster, wanted, index).await)
}

fn list(chosen: &[RequestSummary]) -> Result<(), Failure> {
    out::line(format!(
        "{BOLD}{:<28} {:<26} {:<12} {:<20} {:>9}  {}{PLAIN}",
        "began", "request", "command", "key", "took", "end"
    ))?;
    for summary in chosen {
        out::line(summary_line(summary))?;
    }
    Ok(())
}

fn summary_line(summary: &RequestSummary) -> String {
    let RequestSummary { request, began, command, key, took, outcome, attempts, .. } = summary;
    let took = took.map_or_else(|| "-".to_owned(), diagram::micros);
    let (begin, end) = if summary.failed() { (RED, PLAIN) } else { ("", "") };
    let outcome = match (outcome.is_empty(), command.is_empty()) {
        (false, _) => outcome,
        (true, false) => "not answered",
        (true, true) => "records lost",
    };
    let tries = if *attempts > 1 { format!(", {attempts} attempts") } else { String::new() };
    let (began, request, key) =
        (crate::common::date::utc(*began), request.to_string(), display_key(key));
    let began = began.trim_end_matches(" UTC");
    format!(
        "{began:<28} {request:<26} {command:<12} {key:<20} {took:>9}  {begin}{outcome}{end}{tries}"
    )
}

fn write(traces: &[RequestTrace], format: Format) -> Result<(), Failure> {
    let diagrams = || traces.iter().map(diagram::diagram);
    let joined = |each: Vec<String>| each.join("\n");
    let written = match format {
        Format::Text => joined(diagrams().map(|diagram| text::draw(&diagram)).collect()),
        Format::Mermaid => joined(diagrams().map(|diagram| export::mermaid(&diagram)).collect()),
        Format::Html => html::page(&diagrams().collect::<Vec<_>>()),
        Format::Perfetto => export::perfetto(traces).to_string(),
        Format::Shiviz => match traces {
            [trace] => export::shiviz(trace),
            _ => {
                return Err(Failure::usage(format!(
                    "--format shiviz writes one request but {} match: select it with --request ID",
                    traces.len()
                )));
            }
        },
        Format::Json => traces.iter().map(export::lines).collect(),
    };
    Ok(out::line(written.trim_end_matches('\n'))?)
}

/// Prints requests as they complete.
async fn follow(cluster: &Cluster, arguments: &FlowArguments) -> Result<(), Failure> {
    let key = arguments.shown_key();
    let begin = now();
    let wanted = gather::RecordFilter { request: None, key, since: begin, until: 0 };
    let (mut index, mut shown) = (TraceIndex::default(), BTreeSet::new());
    loop {
        let silent = gather::fetch_new(cluster, &wanted, &mut index).await;
        if silent == cluster.nodes.len() {
            return Err(Failure::new("no node answers over HTTP: start the cluster"));
        }
        for summary in index.summaries() {
            let ended = summary.took.map(|took| summary.began + took);
            let over = ended.is_some_and(|ended| ended + SETTLE_MICROS < now());
            if !over || !arguments.matches(&summary, now()) || !shown.insert(summary.request) {
                continue;
            }
            match index.trace(summary.request) {
                Some(trace) if !arguments.list => write(&[trace], arguments.format)?,
                _ => out::line(summary_line(&summary))?,
            }
            if arguments.request.is_some() {
                return Ok(());
            }
        }
        let (limit, seconds) = FOLLOW_LIMIT;
        if index.len() > limit {
            index.forget_before(now().saturating_sub(seconds * 1_000_000));
        }
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flow: FlowArguments,
    }

    #[test]
    fn unanswered_request_is_slow_after_the_threshold() {
        let slow = Line::parse_from(["flow", "--slow", "20ms"]).flow;
        let at = |began: u64, took: Option<u64>| RequestSummary {
            request: OpId::default(),
            began,
            command: "SET".to_owned(),
            key: "k".to_owned(),
            took,
            outcome: String::new(),
            attempts: 1,
            nodes: Vec::new(),
        };
        let collected_at = 1_000_000;
        assert!(slow.matches(&at(900_000, Some(20_000)), collected_at));
        assert!(!slow.matches(&at(900_000, Some(19_999)), collected_at));
        assert!(
            slow.matches(&at(collected_at - 20_000, None), collected_at),
            "it has waited 20 ms"
        );
        assert!(
            !slow.matches(&at(collected_at - 300, None), collected_at),
            "it has waited only 0.3 ms"
        );
        assert!(
            !slow.matches(&at(collected_at + 50_000, None), collected_at),
            "it began after the collection"
        );
        let headless = RequestSummary { command: String::new(), ..at(900_000, None) };
        assert!(!slow.matches(&headless, collected_at), "its command record is lost");
    }
}
