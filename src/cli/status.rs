//! `status`: every node, as each says itself on `/status`.
//!
//! All are asked at once, and one that does not answer within [`ANSWER_TIME`] is shown as that; why
//! is told where this machine knows: its pid file is held by a process that runs, or is stopped, or
//! by none.
//!
//! The exit code is 0 if at least one node answers; with `--wait` only if every node serves and is level.

use super::{
    Failure, Place,
    out::{self, BOLD, GREEN, PLAIN, RED, YELLOW},
};
use crate::{
    common::{
        pidfile::{holder, paused},
        printable::printable,
    },
    config::{Cluster, Node, parse_time, time},
    http::{StatusPage, ask},
};
use clap::Args;
use futures::future::join_all;
use nix::unistd::Pid;
use serde::Serialize;
use simpledynamo_actors::messages::Phase;
use std::{
    io::{self, IsTerminal},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

/// How long a node may take to answer.
const ANSWER_TIME: Duration = Duration::from_millis(500);

/// How often nodes are asked that are waited for.
const LOOK: Duration = Duration::from_millis(200);

/// `status`
#[derive(Args, Debug)]
pub(super) struct StatusArguments {
    /// As JSON: one array, one object a node, in ring order; with --watch one line a look.
    #[arg(long)]
    json: bool,
    /// Look again and again, every so many seconds (1 without a number), until Ctrl-C.
    #[arg(
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "1",
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    watch: Option<u64>,
    /// Wait until every node serves and is level, at most so long, such as 60s. When the time is over, say which node is
    /// missing what, and exit with 1.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "watch")]
    wait: Option<Duration>,
}

/// One node. Fields are added, never renamed or given another meaning.
#[derive(Debug, Serialize)]
pub(super) struct Seen {
    /// Its id.
    pub(super) id: u32,
    /// `starting`, `learning`, `serving`, `no quorum`, or `no answer`, `paused`, `down`.
    pub(super) state: &'static str,
    /// Its process, where it runs on this machine with this data directory.
    pid: Option<i32>,
    client: String,
    peer: String,
    http: String,
    /// The part of the ring it coordinates, 0 to 1.
    share: f64,
    /// Why there is no answer.
    pub(super) error: Option<String>,
    /// What it says.
    pub(super) status: Option<StatusPage>,
}

/// What a node says of its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Replica {
    /// It does not vote yet.
    Learns,
    /// It votes, and has not copied yet all that others hold.
    Copies,
    /// It votes, and has copied what it had missed.
    CaughtUp,
}

impl Seen {
    /// None where it does not say, or does not know yet.
    pub(super) fn replica(&self) -> Option<Replica> {
        let page = self.status.as_ref()?;
        match page.phase.as_str() {
            "serving" if page.caught_up.unwrap_or(page.level) => Some(Replica::CaughtUp),
            "serving" => Some(Replica::Copies),
            "learning" => Some(Replica::Learns),
            _ => None,
        }
    }

    /// Whether it answers, and does not take the password given.
    pub(super) fn refuses_the_password(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.contains(" 401 "))
    }

    /// What it is missing, as long as it does not serve or is not level.
    fn missing(&self) -> Option<String> {
        let page = self.status.as_ref();
        let why = page.and_then(|page| page.not_ready.as_ref()).or(self.error.as_ref());
        match (self.state, why) {
            ("serving", _) if page.is_some_and(|page| page.level) => None,
            ("serving", _) => Some("serving, but not level yet".to_owned()),
            (state, Some(why)) => Some(format!("{state}: {why}")),
            (state, None) => Some(state.to_owned()),
        }
    }
}

/// What is said where a node does not take the password.
pub(super) const WRONG_PASSWORD: &str =
    "the nodes do not take this password; give the ring's in DYNAMO_PASSWORD or `password`";

/// Asks every node and prints what they say. Whoever reads may leave when it has seen enough.
pub(super) async fn run(
    cluster: &Cluster,
    place: &Place,
    arguments: &StatusArguments,
) -> Result<(), Failure> {
    let end = match (arguments.watch, arguments.wait) {
        (Some(seconds), _) => watch(cluster, place, arguments.json, seconds).await,
        (None, Some(most)) => wait(cluster, place, arguments.json, most).await,
        (None, None) => once(cluster, place, arguments.json).await,
    };
    end.or_else(|failure| if failure.unread { Ok(()) } else { Err(failure) })
}

async fn once(cluster: &Cluster, place: &Place, json: bool) -> Result<(), Failure> {
    let seen = all(cluster, place).await?;
    show(&seen, json)?;
    if seen.iter().all(|node| node.status.is_none()) {
        if seen.iter().any(Seen::refuses_the_password) {
            return Err(Failure::new(WRONG_PASSWORD));
        }
        let start = place.command("up");
        return Err(Failure::new(format!("no node answers; start them with: {start}")));
    }
    Ok(())
}

fn show(seen: &[Seen], json: bool) -> Result<(), Failure> {
    if !json {
        return Ok(table(seen)?);
    }
    let json = serde_json::to_string_pretty(seen)
        .map_err(|error| Failure::new(format!("cannot write JSON: {error}")))?;
    Ok(out::line(json)?)
}

/// Returns once no node is missing anything, with the status printed; so it is when the time is over.
async fn wait(cluster: &Cluster, place: &Place, json: bool, most: Duration) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let seen = all(cluster, place).await?;
        let missing: Vec<_> = seen
            .iter()
            .filter_map(|node| Some(format!("\n  node {}: {}", node.id, node.missing()?)))
            .collect();
        // Time does not bring the right password.
        let refused = seen.iter().any(Seen::refuses_the_password);
        let left = most.saturating_sub(began.elapsed());
        if !missing.is_empty() && !refused && !left.is_zero() {
            sleep(LOOK.min(left)).await;
            continue;
        }
        let shown = show(&seen, json);
        // Whoever reads may leave; the exit code stays true.
        if shown.as_ref().is_err_and(|failure| !failure.unread) {
            return shown;
        }
        return match (missing.is_empty(), refused) {
            (true, _) => Ok(()),
            (false, true) => Err(Failure::new(WRONG_PASSWORD)),
            (false, false) => Err(Failure::new(format!(
                "not every node serves and is level after {}:{}",
                time(most),
                missing.concat()
            ))),
        };
    }
}

/// On a terminal each table takes the place of the one before; elsewhere they follow one another.
async fn watch(cluster: &Cluster, place: &Place, json: bool, seconds: u64) -> Result<(), Failure> {
    let mut ticks = interval(Duration::from_secs(seconds));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let seen = all(cluster, place).await?;
        if json {
            let json = serde_json::to_string(&seen)
                .map_err(|error| Failure::new(format!("cannot write JSON: {error}")))?;
            out::line(json)?;
            continue;
        }
        if io::stdout().is_terminal() {
            out::line(out::CLEAR)?;
        }
        table(&seen)?;
        loads(&seen)?;
    }
}

/// Every node, in ring order.
pub(super) async fn all(cluster: &Cluster, place: &Place) -> Result<Vec<Seen>, Failure> {
    let ring = cluster.ring();
    let nodes = ring.nodes().map(|id| cluster.node(id)).collect::<Result<Vec<_>, _>>()?;
    Ok(join_all(nodes.into_iter().map(|node| look(cluster, place, node))).await)
}

async fn look(cluster: &Cluster, place: &Place, node: &Node) -> Seen {
    let answer = timeout(ANSWER_TIME, ask::status(node, &cluster.passwords())).await;
    let answer = answer.unwrap_or_else(|_| {
        let what = format!("nothing within {} ms", ANSWER_TIME.as_millis());
        Err(io::Error::new(io::ErrorKind::TimedOut, what))
    });
    let pid = holder(&place.pid_file(node.id));
    let state = match (&answer, pid) {
        (Ok(page), _) => known(page.state()),
        (Err(_), Some(pid)) if paused(pid) => "paused",
        (Err(error), None) if error.kind() == io::ErrorKind::ConnectionRefused => "down",
        (Err(_), _) => "no answer",
    };
    let error = answer.as_ref().err().map(ToString::to_string);
    Seen {
        id: node.id.0,
        state,
        pid: pid.map(Pid::as_raw),
        client: node.client.to_string(),
        peer: node.peer.to_string(),
        http: node.http.to_string(),
        share: cluster.ring().share(node.id),
        error,
        status: answer.ok(),
    }
}

/// The states this version knows; a newer node's word is not printed unseen.
fn known(name: &str) -> &'static str {
    match name {
        "no quorum" => "no quorum",
        phase => phase.parse().map_or("unknown", Phase::name),
    }
}

fn table(seen: &[Seen]) -> io::Result<()> {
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
    seen.iter().try_for_each(|node| out::line(row(node)))?;
    for node in seen {
        let Some(page) = &node.status else { continue };
        for what in page.warnings() {
            out::line(format!("{}: {}", node.id, printable(what)))?;
        }
    }
    Ok(())
}

fn row(node: &Seen) -> String {
    let colour = match node.state {
        "serving" => GREEN,
        "starting" | "learning" | "paused" => YELLOW,
        _ => RED,
    };
    let pid = node.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
    let share = format!("{:.1} %", 100.0 * node.share);
    let start = format!(
        "{:<10} {colour}{:<9}{PLAIN} {pid:>7} {:<21} {share:>6}",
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

/// What each did in the last five seconds.
fn loads(seen: &[Seen]) -> io::Result<()> {
    let titles = LOAD_COLUMNS.map(|(title, _)| format!("{title:>9}")).join(" ");
    out::line(format!("\n{BOLD}{:<10}{titles}{PLAIN}", "NODE"))?;
    for node in seen {
        let cells = LOAD_COLUMNS.map(|(_, words)| {
            let words = node.status.as_ref().map_or_else(|| "-".to_owned(), words);
            format!("{words:>9}")
        });
        out::line(format!("{:<10}{}", node.id, cells.join(" ")))?;
    }
    out::line("")
}

/// What a column shows of a node that answers.
pub(super) type Words = fn(&StatusPage) -> String;

/// Load, latency, queues and syncs of a node, for `status --watch` and `top`.
pub(super) const LOAD_COLUMNS: [(&str, Words); 11] = [
    ("OP/S", |page| format!("{:.0}", page.load.operations_per_second)),
    ("P50", |page| span(page.load.p50_micros)),
    ("P99", |page| span(page.load.p99_micros)),
    ("FAILED/S", |page| format!("{:.0}", page.load.failures_per_second)),
    ("IN FLIGHT", |page| page.in_flight.to_string()),
    ("QUEUE", |page| page.queued.to_string()),
    ("SYNC P50", |page| span(page.load.sync_p50_micros)),
    ("SYNC P99", |page| span(page.load.sync_p99_micros)),
    ("OPS/SYNC", |page| {
        page.load.operations_per_commit.map_or_else(|| "-".to_owned(), |ops| format!("{ops:.1}"))
    }),
    ("KEYS", |page| page.live.to_string()),
    ("DISK FREE", |page| match page.disk_free {
        0 => "-".to_owned(),
        free => format!("{:.1} GiB", free as f64 / f64::from(1 << 30)),
    }),
];

/// Microseconds as people read them.
fn span(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".to_owned(), crate::flow::diagram::micros)
}
