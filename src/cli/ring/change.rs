//! A ring change on the command line: shows the plan, asks, requests the change, and waits for it.

use super::{Failure, RemoteRing, out, print_json, report};
use crate::{
    client::ring,
    config::{size, time},
};
use clap::Args;
use simpledynamo_actors::{
    messages::{ChangeRing, RingError, RingPlan},
    settings::Replication,
};
use simpledynamo_protocol::ring::{
    change::RingChange,
    progress::{NodeProgress, RingProgress},
};
use std::{
    io::{self, IsTerminal},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often `--wait` prints a line if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// `--wait` gives up if no node answers for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(super) struct ChangeOptions {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// Only show the plan.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Show the progress until the change has ended. Ctrl-C ends only the waiting.
    #[arg(long)]
    wait: bool,
    /// Print the plan as a JSON object; with --wait, the ring after the change.
    #[arg(long)]
    json: bool,
}

impl ChangeOptions {
    pub(super) const DRY_RUN: ChangeOptions =
        ChangeOptions { yes: false, dry_run: true, wait: false, json: false };

    pub(super) fn confirmed(wait: bool) -> ChangeOptions {
        ChangeOptions { yes: true, dry_run: false, wait, json: false }
    }
}

pub(super) async fn run(
    remote: &mut RemoteRing<'_>,
    change: RingChange,
    options: &ChangeOptions,
) -> Result<(), Failure> {
    let mut plan = request(remote, &change, true).await?;
    loop {
        let must_ask = plan.has_effect && !options.dry_run && !options.yes;
        let is_limited = remote.cluster.replication == Replication::Quorum;
        let text = match plan.has_effect {
            true if change == RingChange::Pause => report::pause(&plan.progress),
            true => report::plan(&title(&change), &plan.progress, is_limited),
            false => format!("{}: the ring is already as requested", title(&change)),
        };
        if !options.json {
            out::line(text)?;
        } else if must_ask {
            out::note(text);
        }
        if !must_ask {
            break;
        }
        confirm()?;
        let confirmed = std::mem::replace(&mut plan, request(remote, &change, true).await?);
        if has_same_goal(&confirmed.progress, &plan.progress) {
            break;
        }
        out::note("another request has changed the ring meanwhile; the new plan follows");
    }
    let is_started = plan.has_effect && !options.dry_run;
    if is_started {
        plan = request(remote, &change, false).await?;
        warn_of_single_seed(remote, &plan.progress);
    }
    let is_complete =
        plan.progress.is_paused && matches!(change, RingChange::Pause | RingChange::Rate(_));
    if options.wait && !is_complete {
        plan.progress = wait(remote, &plan.progress).await?;
    }
    if options.json {
        return print_json(&plan);
    }
    if !is_started && !options.wait {
        return Ok(());
    }
    let epoch = plan.progress.epoch;
    Ok(out::line(if report::is_at_rest(&plan.progress) {
        format!("epoch {epoch}: done")
    } else if plan.progress.is_paused {
        format!("epoch {epoch}: paused; continue with: {}", remote.paths.command("ring resume"))
    } else {
        format!("epoch {epoch}: running; follow it with: {}", remote.paths.command("ring status"))
    })?)
}

/// Whether each node's final share differs between two plans by at most 1 % of the ring.
fn has_same_goal(one: &RingProgress, other: &RingProgress) -> bool {
    let share = |plan: &RingProgress, id| {
        plan.nodes.iter().find(|node| node.id == id).map_or(0.0, |node| node.stores.1)
    };
    let mut ids = one.nodes.iter().chain(&other.nodes).map(|node| node.id);
    ids.all(|id| (share(one, id) - share(other, id)).abs() <= 0.01)
}

/// An emptied node whose file lists no other node cannot know that the ring has grown.
fn warn_of_single_seed(remote: &RemoteRing<'_>, progress: &RingProgress) {
    if let [only] = remote.cluster.clone().without_map().nodes[..]
        && progress.nodes.len() > 1
    {
        out::note(format!(
            "{}warning:{} {} lists only node {}. With that file and an empty data directory, the \
             node would start a second, empty cluster; replace the file on all hosts by the result \
             of: {}",
            out::YELLOW,
            out::PLAIN,
            remote.cluster.file.display(),
            only.id,
            remote.paths.command("ring export FILE"),
        ));
    }
}

fn title(change: &RingChange) -> String {
    match change {
        RingChange::Rate(rate) => format!("rate {}/s", size(*rate as usize)),
        RingChange::Zone(id, zone) => format!("zone {id} {zone}"),
        _ => {
            let request = ChangeRing { change: change.clone(), is_dry_run: false };
            ring::arguments(&request).join(" ").to_lowercase()
        }
    }
}

async fn request(
    remote: &mut RemoteRing<'_>,
    change: &RingChange,
    is_dry_run: bool,
) -> Result<RingPlan, Failure> {
    let (_, node) = remote.contact().await?;
    let request = ChangeRing { change: change.clone(), is_dry_run };
    ring::change(&remote.cluster, &node, &request).await.map_err(|error| {
        Failure::new(match error {
            RingError::Refused(why) => format!("nothing was changed: {why}"),
            RingError::Unavailable(why) => {
                format!("nothing was changed: {why}; see `{}`", remote.paths.command("status"))
            }
            RingError::Unknown(why) => format!(
                "the change may have begun, or may begin later: {why}; see `{}`",
                remote.paths.command("ring status")
            ),
        })
    })
}

pub(super) fn confirm() -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage("nothing was changed: without a terminal, confirm with --yes"));
    }
    out::prompt("Continue? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new("nothing was changed")),
    }
}

/// Waits until the ring is at rest. Fails if it is then not as planned.
pub(super) async fn wait(
    remote: &mut RemoteRing<'_>,
    plan: &RingProgress,
) -> Result<RingProgress, Failure> {
    let (mut answered, mut printed) = (Instant::now(), Instant::now());
    let mut advice = None;
    let end = loop {
        let line = match remote.progress().await {
            Ok(now) if now.epoch >= plan.epoch && report::is_at_rest(&now) => break now,
            Ok(now) => {
                answered = Instant::now();
                if printed.elapsed() >= LINE_INTERVAL
                    && let Some(next) = remote.next_step(&now).await
                    && advice.as_ref() != Some(&next)
                {
                    out::progress("");
                    out::note(advice.insert(next));
                }
                report::progress_line(&now)
            }
            Err(failure) if answered.elapsed() > SILENCE_MAX => {
                out::progress("");
                return Err(Failure::new(format!(
                    "no node has answered for {}, and the change continues when they are back: \
                     {failure}",
                    time(SILENCE_MAX)
                )));
            }
            Err(_) => "no node answers; trying again".to_owned(),
        };
        out::progress(&line);
        if printed.elapsed() >= LINE_INTERVAL {
            printed = Instant::now();
            out::progress_line(&line);
        }
        sleep(POLL_INTERVAL).await;
    };
    out::progress("");
    let is_as_planned =
        |planned: &NodeProgress| match end.nodes.iter().find(|node| node.id == planned.id) {
            Some(node) => {
                planned.state != "leaving" && (node.stores.0 - planned.stores.1).abs() < 1e-6
            }
            None => planned.stores.1 == 0.0,
        };
    if plan.nodes.iter().all(is_as_planned) {
        return Ok(end);
    }
    Err(Failure::new(format!(
        "the result is not as planned, because another request has aborted the change or was merged \
         into it; see `{}`",
        remote.paths.command("ring status")
    )))
}
