//! `status`: shows the cluster's verdict and the `/status` of every node.
//!
//! All nodes are queried concurrently. For a node that does not answer in time ([`StatusTimeout`]),
//! the local pid file tells whether it is running, paused or down.
//!
//! The exit code is 0 if at least one node answers. With `--wait`, it is 0 only if every node is
//! serving and in sync. With `--check`, it follows the verdict.

use super::backup::file_size;
use super::{
    ClusterPaths, Failure, backlogs, entity_faults, file_edits, foreign, in_runtime, links,
    out::{self, BOLD, GREEN, PLAIN, RED, YELLOW},
    pending_settings, safe_to_stop,
    status_timeout::StatusTimeout,
};
use crate::common::plural::plural;
use crate::common::printable::quoted;
use crate::{
    client::{ring, supervision::EntityFaults},
    common::{
        pidfile::{holder, paused},
        printable::printable,
    },
    config::{Cluster, Node, parse_time, time},
    http::{Backlogs, ClusterVerdict, EntityOverview, Health, StatusAnswer, StatusPage, client},
    server::process_record::ProcessRecord,
};
use clap::Args;
use futures::future::join_all;
use nix::unistd::Pid;
use serde::Serialize;
use simpledynamo_actors::common::metrics::LARGEST_GROUPS;
use simpledynamo_actors::messages::Phase;
use simpledynamo_protocol::ring::{NodeId, Ring, map::RingNode};
use std::{cmp::Reverse, collections::BTreeSet};
use std::{
    io::{self, IsTerminal},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The exit code of `--check` if there is no verdict.
const CHECK_UNKNOWN: u8 = 3;

#[derive(Args, Debug)]
pub(super) struct StatusArguments {
    /// Print a JSON array with one object per node, in ring order; with --watch, one array per
    /// line; with --check, the verdict as an object.
    #[arg(long)]
    json: bool,
    /// Refresh every SECONDS (default 1) until Ctrl-C.
    #[arg(
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "1",
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    watch: Option<u64>,
    /// Wait up to TIME, such as 60s, until every node is serving and in sync. On timeout, list the
    /// nodes that are not and exit with 1.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "watch")]
    wait: Option<Duration>,
    /// Print only the verdict, and exit as a monitoring plugin does: 0 healthy, 1 degraded or
    /// overloaded, 2 unavailable, 3 unknown (a wrong password or configuration).
    #[arg(long, conflicts_with_all = ["watch", "wait"])]
    pub(super) check: bool,
    /// With --check: exit with 0 only if these nodes may stop now, or without ids any one node. All
    /// others must be in sync, and serve every key.
    #[arg(long, requires = "check", value_name = "ID", num_args = 0..)]
    safe_to_stop: Option<Vec<NodeId>>,
}

/// One node in the output. The JSON is a stable interface: fields may only be added.
#[derive(Debug, Serialize)]
pub(super) struct PolledNode {
    pub(super) id: u32,
    /// `starting`, `learning`, `serving`, `no quorum`, `no answer`, `paused` or `down`.
    pub(super) state: &'static str,
    /// Set if the node runs on this host with this data directory.
    pid: Option<i32>,
    client: String,
    peer: String,
    http: String,
    /// The node's named zone, or else its host.
    pub(super) zone: String,
    /// The fraction of the ring that the node coordinates, 0 to 1.
    share: f64,
    /// Why the node did not answer.
    pub(super) error: Option<String>,
    #[serde(skip)]
    failure: StatusAnswer<'static>,
    pub(super) status: Option<StatusPage>,
    /// The entity types that other nodes have and this one lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) missing_entity_types: Vec<String>,
    /// The cluster's dead letters and quarantine, if there are any. Only one node has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) entity_faults: Option<EntityFaults>,
}

impl PolledNode {
    pub(super) fn rejects_password(&self) -> bool {
        matches!(self.answer(), StatusAnswer::WrongPassword)
    }

    pub(super) fn answer(&self) -> StatusAnswer<'_> {
        self.status.as_ref().map_or(self.failure, StatusAnswer::Page)
    }

    /// Why the node is not yet serving and in sync; `None` if it is.
    fn pending(&self) -> Option<String> {
        let page = self.status.as_ref();
        let why = page.and_then(|page| page.not_ready.as_ref()).or(self.error.as_ref());
        match (self.state, why) {
            ("serving", _) if page.is_some_and(|page| page.level) => None,
            ("serving", _) => Some("serving, but not in sync yet".to_owned()),
            (state, Some(why)) if why.starts_with(state) => Some(why.clone()),
            (state, Some(why)) => Some(format!("{state}: {why}")),
            (state, None) => Some(state.to_owned()),
        }
    }
}

pub(super) use crate::client::WRONG_PASSWORD;

/// Runs `status`. A closed output pipe is not an error.
pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &StatusArguments,
) -> Result<(), Failure> {
    let end = match (arguments.watch, arguments.wait) {
        (Some(seconds), _) => watch(cluster, paths, arguments.json, seconds).await,
        (None, Some(limit)) => wait(cluster, paths, arguments.json, limit).await,
        (None, None) => once(cluster, paths, arguments.json).await,
    };
    end.or_else(|failure| if failure.output_closed { Ok(()) } else { Err(failure) })
}

/// Runs `status --check`.
pub(super) fn check(paths: &ClusterPaths, arguments: &StatusArguments) -> Result<(), Failure> {
    let mut health = Health::Unknown;
    let checked = in_runtime(async {
        let file = paths.cluster()?;
        let (is_own, cluster) =
            tokio::join!(foreign::check(&file, paths, true), ring::checked(&file));
        let cluster = is_own.and(cluster.map_err(Failure::new))?;
        let polled = all(&cluster, paths).await?;
        let verdict = verdict(&cluster, paths, &polled);
        health = verdict.health;
        if let Some(ids) = arguments.safe_to_stop.as_ref().filter(|_| health != Health::Unknown) {
            ids.iter().try_for_each(|id| cluster.node(*id).map(drop))?;
            let objection = safe_to_stop::objection(&cluster, &polled, ids);
            health = if objection.is_none() { Health::Healthy } else { Health::Degraded };
            // A closed output pipe must not change the exit code.
            let _ = print_objection(objection, arguments.json);
            return Ok(());
        }
        // A closed output pipe must not change the exit code.
        let _ = match arguments.json {
            true => out::line(serde_json::json!(verdict)),
            false => print_verdict(&verdict),
        };
        Ok(())
    });
    checked.map_err(|failure| failure.with_code(CHECK_UNKNOWN))?;
    match health {
        Health::Healthy => Ok(()),
        Health::Degraded => Err(Failure::silent(1)),
        Health::Unavailable => Err(Failure::silent(2)),
        Health::Unknown => Err(Failure::silent(CHECK_UNKNOWN)),
    }
}

fn print_objection(objection: Option<String>, json: bool) -> io::Result<()> {
    match objection {
        _ if json => {
            out::line(serde_json::json!({ "safe": objection.is_none(), "reason": objection }))
        }
        Some(why) => out::line(format!("not safe to stop: {why}")),
        None => out::line("safe to stop"),
    }
}

pub(super) fn verdict(
    cluster: &Cluster,
    paths: &ClusterPaths,
    polled: &[PolledNode],
) -> ClusterVerdict {
    let answers =
        polled.iter().filter_map(|it| Some((*cluster.node(NodeId(it.id)).ok()?, it.answer())));
    let answers: Vec<_> = answers.collect();
    ClusterVerdict::new(&cluster.into(), &answers, &|command| paths.command(command))
}

fn print_verdict(ClusterVerdict { health, line, .. }: &ClusterVerdict) -> io::Result<()> {
    let color = match health {
        Health::Healthy => GREEN,
        Health::Degraded | Health::Unknown => YELLOW,
        Health::Unavailable => RED,
    };
    let name = health.name();
    out::line(format!("{BOLD}{color}{name}{PLAIN}{}", line.strip_prefix(name).unwrap_or(line)))
}

async fn once(cluster: &Cluster, paths: &ClusterPaths, json: bool) -> Result<(), Failure> {
    let mut polled = all(cluster, paths).await?;
    add_entity_faults(cluster, &mut polled).await;
    show(cluster, &verdict(cluster, paths, &polled), &polled, json)?;
    file_edits::ineffective(cluster, paths).into_iter().for_each(out::note);
    pending_settings::describe(cluster, paths, &polled).into_iter().for_each(out::note);
    if !cluster.secrets.is_empty() {
        pending_settings::unknown_secret(cluster, paths).into_iter().for_each(out::note);
    }
    if polled.iter().all(|node| node.status.is_none()) {
        if polled.iter().any(PolledNode::rejects_password) {
            return Err(Failure::new(WRONG_PASSWORD));
        }
        if paths.is_built_in() && !paths.data_dir.exists() {
            out::hint("this directory has no cluster.toml and no data; is the cluster in another?");
        }
        let start = paths.command("up");
        return Err(Failure::new(format!("no node answers; start them with: {start}")));
    }
    Ok(())
}

fn show(
    cluster: &Cluster,
    verdict: &ClusterVerdict,
    polled: &[PolledNode],
    json: bool,
) -> Result<(), Failure> {
    if !json {
        return Ok(print_table(cluster, verdict, polled)?);
    }
    let json = serde_json::to_string_pretty(polled)
        .map_err(|error| Failure::new(format!("cannot write JSON: {error}")))?;
    Ok(out::line(json)?)
}

/// Waits until all nodes are in sync or the time is up, then prints the status.
async fn wait(
    cluster: &Cluster,
    paths: &ClusterPaths,
    json: bool,
    limit: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    let mut current = cluster.clone();
    loop {
        let cluster = &current;
        let mut polled = all(cluster, paths).await?;
        let pending: Vec<_> = polled
            .iter()
            .filter_map(|node| Some(format!("\n  node {}: {}", node.id, node.pending()?)))
            .collect();
        // Waiting does not fix a wrong password.
        let refused = polled.iter().any(PolledNode::rejects_password);
        let left = limit.saturating_sub(began.elapsed());
        if !pending.is_empty() && !refused && !left.is_zero() {
            sleep(POLL_INTERVAL.min(left)).await;
            current = ring::current(&current).await;
            continue;
        }
        add_entity_faults(cluster, &mut polled).await;
        let shown = show(cluster, &verdict(cluster, paths, &polled), &polled, json);
        // A closed output pipe must not change the exit code.
        if shown.as_ref().is_err_and(|failure| !failure.output_closed) {
            return shown;
        }
        return match (pending.is_empty(), refused) {
            (true, _) => Ok(()),
            (false, true) => Err(Failure::new(WRONG_PASSWORD)),
            (false, false) => Err(Failure::new(format!(
                "not every node is serving and in sync after {}:{}",
                time(limit),
                pending.concat()
            ))),
        };
    }
}

/// Prints the status every `seconds`. On a terminal, each table replaces the previous one.
async fn watch(
    cluster: &Cluster,
    paths: &ClusterPaths,
    json: bool,
    seconds: u64,
) -> Result<(), Failure> {
    let mut ticks = interval(Duration::from_secs(seconds));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut current = cluster.clone();
    loop {
        ticks.tick().await;
        current = ring::current(&current).await;
        let cluster = &current;
        let mut polled = all(cluster, paths).await?;
        add_entity_faults(cluster, &mut polled).await;
        if json {
            let json = serde_json::to_string(&polled)
                .map_err(|error| Failure::new(format!("cannot write JSON: {error}")))?;
            out::line(json)?;
            continue;
        }
        if io::stdout().is_terminal() {
            out::line(out::CLEAR)?;
        }
        print_table(cluster, &verdict(cluster, paths, &polled), &polled)?;
        print_loads(&polled)?;
    }
}

/// Queries all nodes. The result is in ring order.
pub(super) async fn all(
    cluster: &Cluster,
    paths: &ClusterPaths,
) -> Result<Vec<PolledNode>, Failure> {
    let ring = cluster.ring();
    let nodes = ring.nodes().map(|id| cluster.node(id)).collect::<Result<Vec<_>, _>>()?;
    let limit = StatusTimeout::start();
    let polls = nodes.into_iter().map(|node| poll_node(cluster, paths, node, &ring, &limit));
    Ok(join_all(polls).await)
}

async fn add_entity_faults(cluster: &Cluster, polled: &mut [PolledNode]) {
    let overview = EntityOverview::of(polled.iter().filter_map(|node| node.status.as_ref()), 1);
    let mut faults = overview.faults(&cluster.nodes, &cluster.passwords()).await;
    for node in polled.iter_mut().filter(|node| node.status.is_some()) {
        node.missing_entity_types = overview.missing.get(&node.id).cloned().unwrap_or_default();
        node.entity_faults = faults.take();
    }
}

async fn poll_node(
    cluster: &Cluster,
    paths: &ClusterPaths,
    node: &Node,
    ring: &Ring,
    limit: &StatusTimeout,
) -> PolledNode {
    // The process keeps its addresses after an edit of the file.
    let record = ProcessRecord::read(&paths.node_dir(node.id));
    let running =
        |field, given| record.as_ref().and_then(|it| it.address(field, given)).unwrap_or(given);
    let node =
        &Node { client: running("client", node.client), http: running("http", node.http), ..*node };
    let is_paused = || holder(&paths.pid_file(node.id)).is_some_and(paused);
    let answer = limit.wait(node.id.0, is_paused, client::status(node, &cluster.passwords())).await;
    if let Ok(page) = &answer {
        limit.note_answer(&page.heard);
    }
    let pid = holder(&paths.pid_file(node.id));
    let failure = match (answer.as_ref().err().map(StatusAnswer::of_error), pid) {
        (_, Some(pid)) if answer.is_err() && paused(pid) => StatusAnswer::Paused,
        // A process that does not listen yet is not down.
        (Some(StatusAnswer::Down), Some(_)) | (None, _) => StatusAnswer::Silent,
        (Some(failure), _) => failure,
    };
    let state = answer.as_ref().map_or(failure.failed_state(), |page| known_state(page.state()));
    let error = answer.as_ref().err().map(ToString::to_string);
    PolledNode {
        id: node.id.0,
        state,
        pid: pid.map(Pid::as_raw),
        client: node.client.to_string(),
        peer: node.peer.to_string(),
        http: node.http.to_string(),
        zone: ring.node(node.id).map_or("", RingNode::zone_or_host).to_owned(),
        share: ring.share(node.id),
        error,
        failure,
        status: answer.ok(),
        missing_entity_types: Vec::new(),
        entity_faults: None,
    }
}

/// Maps states that this version does not know to `unknown`, so that no remote text is printed.
fn known_state(name: &str) -> &'static str {
    match name {
        "no quorum" => "no quorum",
        phase => phase.parse().map_or("unknown", Phase::name),
    }
}

fn print_table(
    cluster: &Cluster,
    verdict: &ClusterVerdict,
    polled: &[PolledNode],
) -> io::Result<()> {
    print_verdict(verdict)?;
    out::line(format!(
        "{BOLD}{:<10} {:<9} {:>7} {:<21} {:>6} {:>9} {:>9} {:<5} {:>10} {:>7} {:>7}  {}{PLAIN}",
        "NODE",
        "STATE",
        "PID",
        "CLIENT",
        "SHARE",
        "KEYS",
        "ROWS",
        "LEVEL",
        "OPERATIONS",
        "REFUSED",
        "UNKNOWN",
        "SUSPECTS"
    ))?;
    polled.iter().try_for_each(|node| out::line(row(node)))?;
    links::print(&cluster.ring(), polled)?;
    print_remote_actors(polled)?;
    let pages = polled.iter().flat_map(|node| &node.status);
    backlogs::print_singletons(pages.clone())?;
    let waiting = Backlogs::of(pages, cluster.ring().replicas());
    backlogs::print_tables(&waiting)?;
    print_groups(polled)?;
    note_unoptimized_nodes(polled);
    verdict
        .zone_warning
        .iter()
        .try_for_each(|it| out::line(format!("{YELLOW}warning{PLAIN}: {it}")))?;
    for node in polled {
        let Some(page) = &node.status else { continue };
        for what in page.warnings().chain(&page.page_progress()) {
            out::line(format!("{}: {}", node.id, printable(what)))?;
        }
        entity_faults::print_missing_types(node.id, &node.missing_entity_types)?;
        for (message, lacking) in &page.entities.unreadable {
            let cause = format!("could not handle {message}: its program lacks {lacking}");
            out::line(format!("{}: {}", node.id, entity_faults::shown(&cause)))?;
        }
    }
    backlogs::print_warnings(&waiting)?;
    polled.iter().filter_map(|node| node.entity_faults.as_ref()).try_for_each(entity_faults::print)
}

fn note_unoptimized_nodes(polled: &[PolledNode]) {
    let pages = polled.iter().filter_map(|node| node.status.as_ref());
    let ids: Vec<_> =
        pages.filter(|page| page.unoptimized).map(|page| page.id.to_string()).collect();
    if !ids.is_empty() {
        out::note(format!("unoptimized build, for trying only: {}", ids.join(", ")));
    }
}

fn print_remote_actors(polled: &[PolledNode]) -> io::Result<()> {
    let mut rows = Vec::new();
    for page in polled.iter().flat_map(|node| &node.status) {
        rows.extend(page.remote_actors.iter().map(|actor| (page.id, actor)));
    }
    if rows.is_empty() {
        return Ok(());
    }
    rows.sort_by_key(|&(node, actor)| (&actor.name, node));
    out::line(format!(
        "{BOLD}{:<28} {:<10} {:>8} {:>6} {:>10} {:>8}{PLAIN}",
        "REMOTE ACTOR", "STATE", "RESTARTS", "INBOX", "RECEIVED", "REJECTED"
    ))?;
    rows.iter().try_for_each(|(node, actor)| {
        let address = format!("{node}/{}", printable(&actor.name));
        let state = printable(&actor.state);
        let color = if actor.warning.is_some() { RED } else { GREEN };
        out::line(format!(
            "{address:<28} {color}{state:<10}{PLAIN} {:>8} {:>6} {:>10} {:>8}",
            actor.restarts, actor.inbox, actor.received, actor.rejected
        ))
    })
}

fn print_groups(polled: &[PolledNode]) -> io::Result<()> {
    let mut groups =
        Vec::from_iter(polled.iter().flat_map(|node| &node.status).flat_map(|page| &page.groups));
    groups.sort_by_key(|group| Reverse(group.bytes));
    let mut seen = BTreeSet::new();
    groups.retain(|group| seen.insert((group.database, &group.prefix)));
    groups.iter().take(LARGEST_GROUPS).try_for_each(|group| {
        let (prefix, keys) = (quoted(group.prefix.as_bytes()), plural(group.keys, "key"));
        out::line(format!(
            "key group {prefix} in database {}: {keys}, {}",
            group.database,
            file_size(group.bytes)
        ))
    })
}

fn row(node: &PolledNode) -> String {
    let color = match node.state {
        "serving" => GREEN,
        "starting" | "learning" | "paused" => YELLOW,
        _ => RED,
    };
    let pid = node.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
    let share = format!("{:.1} %", 100.0 * node.share);
    let start = format!(
        "{:<10} {color}{:<9}{PLAIN} {pid:>7} {:<21} {share:>6}",
        node.id, node.state, node.client
    );
    let Some(page) = &node.status else {
        return format!("{start} {}", node.error.as_deref().unwrap_or_default());
    };
    let suspects: Vec<_> = page
        .nodes
        .iter()
        .filter(|row| row.standing == "suspected")
        .map(|row| row.id.to_string())
        .collect();
    format!(
        "{start} {:>9} {:>9} {:<5} {:>10} {:>7} {:>7}  {}",
        page.live,
        page.rows,
        if page.level { "yes" } else { "no" },
        page.operations,
        page.refused,
        page.unknown,
        if suspects.is_empty() { "-".to_owned() } else { suspects.join(" ") }
    )
}

/// Prints each node's load over the last five seconds.
fn print_loads(polled: &[PolledNode]) -> io::Result<()> {
    let titles = LOAD_COLUMNS.map(|(title, _)| format!("{title:>9}")).join(" ");
    out::line(format!("\n{BOLD}{:<10}{titles}{PLAIN}", "NODE"))?;
    for node in polled {
        let cells = LOAD_COLUMNS.map(|(_, cell)| {
            let cell = node.status.as_ref().map_or_else(|| "-".to_owned(), cell);
            format!("{cell:>9}")
        });
        out::line(format!("{:<10}{}", node.id, cells.join(" ")))?;
    }
    out::line("")
}

/// Formats one table cell for a node that answers.
pub(super) type CellFormat = fn(&StatusPage) -> String;

/// Load, latency, queues and syncs of a node, for `status --watch` and `top`.
pub(super) const LOAD_COLUMNS: [(&str, CellFormat); 12] = [
    ("OP/S", |page| format!("{:.0}", page.load.operations_per_second)),
    ("P50", |page| format_micros(page.load.p50_micros)),
    ("P99", |page| format_micros(page.load.p99_micros)),
    ("FAILED/S", |page| format!("{:.0}", page.load.failures_per_second)),
    ("WAITING", |page| page.admission.waiting.to_string()),
    ("IN FLIGHT", |page| page.in_flight.to_string()),
    ("QUEUE", |page| page.queued.to_string()),
    ("SYNC P50", |page| format_micros(page.load.sync_p50_micros)),
    ("SYNC P99", |page| format_micros(page.load.sync_p99_micros)),
    ("OPS/SYNC", |page| {
        page.load.operations_per_commit.map_or_else(|| "-".to_owned(), |ops| format!("{ops:.1}"))
    }),
    ("KEYS", |page| page.live.to_string()),
    ("DISK FREE", |page| match page.disk_free {
        0 => "-".to_owned(),
        free => format!("{:.1} GiB", free as f64 / f64::from(1 << 30)),
    }),
];

fn format_micros(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".to_owned(), crate::flow::diagram::micros)
}
