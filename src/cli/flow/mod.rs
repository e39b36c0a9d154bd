//! `flow`: draws requests, and the stories of messages to entities, as sequence diagrams.
//!
//! Flow records and spans come from the files of all nodes and, over HTTP, from the memory of
//! running nodes. `--request` draws one request or story; otherwise the newest that match the
//! filters are shown.

mod follow;
mod output;
mod steps;

use super::{ClusterPaths, Failure, keys::InDatabase, launch::PROBE_KEY, out};
use crate::{
    common::plural::plural,
    config::{Cluster, parse_time},
    flow::{
        RequestSummary, RequestTrace, TraceIndex, gather,
        stories::{SPANS_MAX, Story},
    },
};
use clap::{Args, ValueEnum};
use output::{FlowEntry, list, write};
use simpledynamo_actors::flow::{ActorKey, ShortKey, Span, request_id, span_id, stored_key};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_data::{
    entity::{DeliveryKind, SpanId},
    value::database::is_reserved,
};
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use steps::StepFilter;

/// Allowance for clock skew between hosts when fetching trace events by time, in microseconds.
const CLOCK_SKEW_MICROS: u64 = 20_000;
/// How long after a message's end its steps may still cause trace events, in microseconds.
const STEPS_AFTER_MICROS: u64 = 300_000;
/// The most steps that get their own diagrams below that of their command.
const STEP_DIAGRAMS_MAX: usize = 8;
/// The number of requests that are listed when no filter is given.
const LIST_LENGTH: usize = 20;

pub(super) const EXAMPLES: &str = "\
Examples:
  dynamo flow                           the newest requests
  dynamo flow --request 5554-17-203     one request as a diagram
  dynamo flow --slow 20ms --follow      slow requests as they happen
  dynamo flow --key cart --format mermaid
  dynamo flow --key order/7             an entity's messages, with their causes and effects
  dynamo flow --key order/7 --steps     also the requests that carried them

On a Redis connection, DYNAMO FLOW ON records every request, and DYNAMO LAST returns the last id.
`flow` under [logging] selects which requests are recorded; see docs/inspection.md.";

#[derive(Args, Debug)]
pub(super) struct FlowArguments {
    /// Show this request or message. IDs come from DYNAMO LAST, error replies, dead letters and the
    /// list.
    #[arg(long, value_name = "ID", value_parser = FlowId::parse)]
    request: Option<FlowId>,
    /// Only requests on this key or key group (PREFIX*), or messages from or to this entity or
    /// remote actor.
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    #[arg(skip)]
    pub(super) groups: KeyGroups,
    #[command(flatten)]
    database: InDatabase,
    /// Only requests that took, or have been waiting, at least this long, such as 20ms.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    slow: Option<Duration>,
    /// Only requests that ended with an error, and messages that failed or caused a failure.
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
    /// Also show the protocol steps that carried messages to entities.
    #[arg(long)]
    steps: bool,
    /// Also show requests on the cluster's own keys: the catalog and the readiness probe.
    #[arg(long)]
    internal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowId {
    Request(OpId),
    Message(SpanId),
}

impl FlowId {
    fn parse(text: &str) -> Result<FlowId, String> {
        match span_id(text) {
            Some(id) => Ok(FlowId::Message(id)),
            None => request_id(text).map(FlowId::Request),
        }
    }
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
    /// OpenTelemetry spans as OTLP JSON.
    Otlp,
    /// The raw flow records and spans.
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
        return follow::run(cluster, arguments).await;
    }
    // Read the clock first, so that collection time does not make unanswered requests look slow.
    let collected_at = now();
    let mut index = collect(cluster, paths, arguments).await?;
    let stories = index.spans.stories().into_iter().filter(|story| arguments.selects(story));
    if let Some(id) = arguments.request {
        let stories: Vec<_> = stories.collect();
        let requests = match id {
            FlowId::Request(request) if index.summary(request).is_some() => vec![request],
            _ if stories.is_empty() => return Err(unknown(id)),
            _ => Vec::new(),
        };
        let is_alone = stories.is_empty() || arguments.format == Format::Shiviz;
        return if is_alone && !requests.is_empty() {
            draw(cluster, paths, arguments, &mut index, Vec::new(), requests).await
        } else {
            draw(cluster, paths, arguments, &mut index, stories, Vec::new()).await
        };
    }
    let steps = StepFilter::new(&index.spans);
    let lists_steps = arguments.steps && (arguments.list || !arguments.filters());
    let requests = index.summaries().into_iter().filter(|summary| {
        arguments.matches(summary, collected_at) && (lists_steps || !steps.is_step(summary))
    });
    let (hidden, requests): (Vec<_>, Vec<_>) = requests.partition(|it| arguments.hides(it));
    let stories = stories.filter(|story| arguments.matches_story(story)).map(FlowEntry::Story);
    let mut chosen: Vec<_> = requests.into_iter().map(FlowEntry::Request).chain(stories).collect();
    chosen.sort_by_key(FlowEntry::time);
    if chosen.is_empty() && !hidden.is_empty() {
        out::note("all matching requests are on internal keys: --internal shows them");
        return Ok(());
    }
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
        let newest = chosen.split_off(chosen.len().saturating_sub(limit));
        return list(&newest, &index, arguments.slow_threshold(cluster));
    }
    let older = chosen.len().saturating_sub(arguments.limit);
    let (mut stories, mut requests) = (Vec::new(), Vec::new());
    for entry in chosen.split_off(older) {
        match entry {
            FlowEntry::Request(summary) => requests.push(summary.request),
            FlowEntry::Story(story) => stories.push(story),
        }
    }
    draw(cluster, paths, arguments, &mut index, stories, requests).await?;
    if older > 0 {
        out::note(format!(
            "{} not shown: --list lists all matches, --limit draws more",
            plural(older, "older request")
        ));
    }
    Ok(())
}

/// Writes stories and requests, and the stories' steps if they are wanted.
async fn draw(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &FlowArguments,
    index: &mut TraceIndex,
    stories: Vec<Story>,
    mut requests: Vec<OpId>,
) -> Result<(), Failure> {
    if arguments.shows_steps() {
        read_all(cluster, paths, stories.iter().flat_map(step_filters).collect(), index).await?;
        let summaries = index.summaries();
        for story in &stories {
            let found = steps::requests_of(story, &summaries);
            if found.is_empty() && !step_filters(story).is_empty() {
                out::note(format!("the steps of {} are no longer in memory", story.root));
            } else if story.spans.len() > steps::TRIES_MAX {
                out::note(format!("steps are shown for the first {} messages", steps::TRIES_MAX));
            }
            requests.extend(found);
        }
    }
    let gaps = requests.iter().filter_map(|request| gap_filter(index, *request)).collect();
    read_all(cluster, paths, gaps, index).await?;
    let mut seen = BTreeSet::new();
    let mut traces: Vec<RequestTrace> = Vec::new();
    let most = if arguments.format == Format::Shiviz { 0 } else { STEP_DIAGRAMS_MAX };
    for request in requests {
        if !seen.insert(request) {
            continue;
        }
        let Some(trace) = index.trace(request) else { continue };
        let steps = trace.steps.iter().take(most).filter(|step| seen.insert(step.request));
        let steps = Vec::from_iter(steps.filter_map(|step| index.trace(step.request)));
        traces.push(trace);
        traces.extend(steps);
    }
    write(&stories, &traces, arguments.format, arguments.slow_threshold(cluster))
}

fn unknown(id: FlowId) -> Failure {
    let what = match id {
        FlowId::Request(request) => format!("request {request}"),
        FlowId::Message(span) => format!("message {span}"),
    };
    Failure::new(format!(
        "no records of {what} in the files or in a running node's memory; record a connection's \
         requests with DYNAMO FLOW ON"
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
        self.request.is_none_or(|id| id == FlowId::Request(summary.request))
            && self.shown_key().is_none_or(|key| summary.keys.contains(&key))
            && self.slow.is_none_or(long)
            && (!self.failed || summary.failed())
            && self.node.is_none_or(|node| summary.nodes.contains(&node.0))
            && u128::from(age) <= self.since.as_micros()
    }

    /// Whether a request is on an internal key for which no option asks.
    fn hides(&self, summary: &RequestSummary) -> bool {
        let is_internal = |key: ShortKey| is_reserved(key.start()) || key.start() == PROBE_KEY;
        let is_wanted = self.internal || self.key.is_some() || self.request.is_some();
        !is_wanted && summary.key.parse().is_ok_and(is_internal)
    }

    /// The duration from which a request's longest wait is shown.
    fn slow_threshold(&self, cluster: &Cluster) -> Duration {
        self.slow.unwrap_or(cluster.flow.slow)
    }

    /// Whether a story has the message of `--request` and the entity of `--key`.
    fn selects(&self, story: &Story) -> bool {
        let spans = || story.spans.iter();
        let has_id = |id| match id {
            FlowId::Request(request) => spans().any(|span| span.request == Some(request)),
            FlowId::Message(id) => story.root == id || spans().any(|span| span.id == id),
        };
        let has_key = |key: String| {
            let mut ends = spans().flat_map(|span| [&span.from, &span.to]);
            ends.any(|end| *end == key || ActorKey::parse(end).is_some_and(|it| it.matches(&key)))
        };
        self.request.is_none_or(has_id) && self.key.as_deref().map(stored_key).is_none_or(has_key)
    }

    /// Whether a story passes the other filters. A job is never slow.
    fn matches_story(&self, story: &Story) -> bool {
        let spans = || story.spans.iter();
        let is_slow = |slow: Duration| {
            spans()
                .any(|it| it.kind != DeliveryKind::Job && u128::from(it.took) >= slow.as_micros())
        };
        self.slow.is_none_or(is_slow)
            && (!self.failed || story.failed_tries() > 0)
            && self.node.is_none_or(|node| spans().any(|span| span.node == node))
    }

    /// The formats for protocol analysis always have the steps.
    fn shows_steps(&self) -> bool {
        self.steps || matches!(self.format, Format::Perfetto | Format::Shiviz | Format::Json)
    }

    fn shown_key(&self) -> Option<String> {
        let key = self.database.db.key(self.key.as_ref()?.as_bytes());
        let key = if key.ends_with(b"*") { self.groups.register_of(&key) } else { key };
        Some(ShortKey::of(&key).to_string())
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
    let request = arguments.request.map(|id| match id {
        FlowId::Request(request) => request,
        // No record has this id, so only spans are read.
        FlowId::Message(_) => OpId { seq: u64::MAX, ..OpId::default() },
    });
    let mut wanted = gather::RecordFilter { request, key, since, until: 0 };
    let mut index = TraceIndex::default();
    gather::read_files(cluster, &paths.data_dir, &wanted, true, &mut index).map_err(unreadable)?;
    let mut silent = gather::fetch_from_nodes(cluster, &wanted, &mut index).await;
    let without_spans = gather::fetch_spans(cluster, since, &mut index).await;
    // Read again by key, because the replicas' trace events lack the request id.
    let summary = request.and_then(|request| index.summary(request));
    if let Some(summary) = summary.filter(|summary| !summary.key.is_empty()) {
        wanted.key = Some(summary.key);
        silent = read(cluster, paths, &wanted, &mut index).await?;
    }
    silent.extend(without_spans);
    silent.sort_by_key(|(node, _)| *node);
    silent.dedup_by_key(|(node, _)| *node);
    if index.spans.is_truncated() {
        out::note(format!("only the newest {SPANS_MAX} messages to entities were searched"));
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

/// Selects the records of the requests that carried a story.
fn step_filters(story: &Story) -> Vec<gather::RecordFilter> {
    let tries = story.spans.iter().take(steps::TRIES_MAX);
    let since = story.began().saturating_sub(CLOCK_SKEW_MICROS);
    let until = tries.clone().map(Span::ended).max().unwrap_or(0) + STEPS_AFTER_MICROS;
    let keys: BTreeSet<_> = tries.flat_map(steps::keys_of).collect();
    let filter = |key| gather::RecordFilter { request: None, key: Some(key), since, until };
    keys.into_iter().map(filter).collect()
}

/// Selects all records in the time span of a trace, if the trace may be incomplete.
fn gap_filter(index: &TraceIndex, request: OpId) -> Option<gather::RecordFilter> {
    let trace = index.trace(request).filter(RequestTrace::needs_search_by_time)?;
    let walls = || trace.lines.iter().map(|line| line.wall);
    let since = walls().min()?.saturating_sub(CLOCK_SKEW_MICROS);
    let after = if trace.has_batch() { STEPS_AFTER_MICROS } else { CLOCK_SKEW_MICROS };
    let until = walls().max()?.saturating_add(after);
    Some(gather::RecordFilter { request: None, key: None, since, until })
}

/// Reads the files once, however many filters there are.
async fn read_all(
    cluster: &Cluster,
    paths: &ClusterPaths,
    filters: Vec<gather::RecordFilter>,
    index: &mut TraceIndex,
) -> Result<(), Failure> {
    if filters.is_empty() {
        return Ok(());
    }
    let filters = gather::RecordFilter::merge(filters);
    gather::scan_files(cluster, &paths.data_dir, &filters, None, index).map_err(unreadable)?;
    for wanted in &filters {
        gather::fetch_from_nodes(cluster, wanted, index).await;
    }
    Ok(())
}

async fn read(
    cluster: &Cluster,
    paths: &ClusterPaths,
    wanted: &gather::RecordFilter,
    index: &mut TraceIndex,
) -> Result<Vec<(u32, std::io::Error)>, Failure> {
    gather::read_files(cluster, &paths.data_dir, wanted, false, index).map_err(unreadable)?;
    Ok(gather::fetch_from_nodes(cluster, wanted, index).await)
}

fn unreadable(error: std::io::Error) -> Failure {
    Failure::new(format!("flow records cannot be read: {error}"))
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
            keys: BTreeSet::new(),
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
