//! `entities`: lists the entity types of the running nodes, releases message types from quarantine,
//! and resumes the entities of an unfinished restore. `entities show` is in `entity_report`.

use super::{
    ClusterPaths, Failure, backlogs,
    dead_letters::connect,
    entity_faults::{self, shown},
    entity_report,
    out::{self, BOLD, PLAIN},
    status::{self, PolledNode, WRONG_PASSWORD},
};
use crate::{
    backup::{CopyCounts, EntityPause, RestorePhase},
    config::Cluster,
    http::{Backlogs, EntityOverview},
};
use clap::{Args, Subcommand};
use serde_json::json;
use simpledynamo_data::entity::QUARANTINE;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct EntitiesArguments {
    /// Print a JSON object.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    action: Option<EntitiesAction>,
}

#[derive(Debug, Subcommand)]
enum EntitiesAction {
    /// Show one entity's state, tables and pending work, with tries and last errors.
    Show(entity_report::ShowArguments),
    /// End the quarantine of a message type, after its handler was fixed.
    Release {
        /// The entity type and the message, as `dynamo entities` lists them.
        #[arg(value_name = "TYPE/MESSAGE")]
        message: String,
    },
    /// Resume the entities and jobs that an unfinished restore has paused, without its other keys.
    Resume,
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &EntitiesArguments,
) -> Result<(), Failure> {
    match &arguments.action {
        Some(EntitiesAction::Show(shown)) => {
            return entity_report::run(cluster, paths, shown).await;
        }
        Some(EntitiesAction::Release { message }) => return release(cluster, message).await,
        Some(EntitiesAction::Resume) => return resume(cluster).await,
        None => {}
    }
    let polled = status::all(cluster, paths).await?;
    let pages = polled.iter().filter_map(|node| node.status.as_ref());
    if pages.clone().next().is_none() {
        let is_rejected = polled.iter().any(PolledNode::rejects_password);
        let why = if is_rejected { WRONG_PASSWORD } else { "no node answers; see `dynamo status`" };
        return Err(Failure::new(why));
    }
    let overview = EntityOverview::of(pages, cluster.ring().replicas());
    let faults = overview.faults(&cluster.nodes, &cluster.passwords()).await;
    for node in polled.iter().filter(|node| node.status.is_none()) {
        out::note(format!("node {} is not included: {}", node.id, node.state));
    }
    if arguments.json {
        let EntityOverview { types, missing, backlogs, .. } = &overview;
        let Backlogs { jobs, subscribers, warnings, .. } = backlogs;
        let json = json!({
            "types": types, "missing": missing, "faults": faults,
            "jobs": jobs, "subscribers": subscribers, "warnings": warnings,
        });
        return Ok(out::line(format!("{json:#}"))?);
    }
    print_types(&overview)?;
    backlogs::print_tables(&overview.backlogs)?;
    backlogs::print_warnings(&overview.backlogs)?;
    for (node, types) in &overview.missing {
        entity_faults::print_missing_types(*node, types)?;
    }
    Ok(faults.iter().try_for_each(entity_faults::print)?)
}

fn print_types(overview: &EntityOverview) -> Result<(), Failure> {
    if overview.types.is_empty() {
        out::note("no node has entity types: the nodes of a program that defines some have them");
        return Ok(());
    }
    let line = |[name, handled, refused, waiting, nodes, messages]: [&str; 6]| {
        format!("{name:<20} {handled:>9} {refused:>9} {waiting:>8}  {nodes:<25} {messages}")
    };
    let titles = line(["TYPE", "HANDLED/S", "REFUSED/S", "WAITING", "NODES", "MESSAGES"]);
    out::line(format!("{BOLD}{titles}{PLAIN}"))?;
    for (name, row) in &overview.types {
        let nodes: Vec<_> = row.nodes.iter().map(ToString::to_string).collect();
        let no_nodes = if name.starts_with("@job") { "-" } else { "none" };
        let row = line([
            &shown(name),
            &format!("{:.1}", row.handled_per_second),
            &format!("{:.1}", row.refused_per_second),
            &row.waiting.to_string(),
            &if nodes.is_empty() { no_nodes.to_owned() } else { nodes.join(" ") },
            &shown(&row.messages.join(", ")),
        ]);
        out::line(row.trim_end())?;
    }
    Ok(())
}

async fn release(cluster: &Cluster, message: &str) -> Result<(), Failure> {
    let command = [b"HDEL", QUARANTINE.as_bytes(), message.as_bytes()];
    let released = connect(cluster).await?.integer(&command).await?.map_err(Failure::new)?;
    let message = shown(message);
    if released == 0 {
        let why = format!("{message} is not in quarantine; `dynamo entities` lists what is");
        return Err(Failure::new(why));
    }
    Ok(out::line(format!("released {message}"))?)
}

async fn resume(cluster: &Cluster) -> Result<(), Failure> {
    // No file has this checksum, so a later restore does not take its keys for written.
    let mut pause = EntityPause::begin(cluster, 0, RestorePhase::Resuming).await?;
    let counts = CopyCounts::default();
    pause.end(&counts).await?;
    Ok(out::line(format!("entities and jobs resumed: {}", counts.resumed.into_inner()))?)
}
