//! Run counts: the failed and the stuck runs of each workflow, in `/status` and in the metrics.
//!
//! One entity counts them. A node reads it from its own replica, which takes no request.

use super::{EntityStatus, exposition::Exposition};
use simpledynamo_actors::{
    common::clock::Clock,
    entity::{
        Entity, decode,
        workflow::{RunCount, RunCounts, is_workflow},
    },
};
use simpledynamo_data::{entity::EntityTypes, types::StoredEntity, value::Datum};
use std::collections::BTreeMap;

pub(crate) type CountsByWorkflow = BTreeMap<String, RunCount>;

pub(super) fn key() -> String {
    format!("{}/{}", RunCounts::NAME, RunCounts::KEY)
}

/// The counts in `stored`, and zeros for the node's other workflows.
pub(super) fn of_node(types: EntityTypes, stored: Option<&Datum>) -> CountsByWorkflow {
    let known = types.iter().filter(|entity| is_workflow(entity));
    let mut counts = BTreeMap::from_iter(known.map(|it| (it.name.to_owned(), RunCount::default())));
    let entity = stored.and_then(StoredEntity::without_tables).filter(|it| !it.has_ended);
    if let Some(Ok(stored)) = entity.map(|it| decode::<RunCounts>(&it.state)) {
        counts.extend(stored.at(Clock::system().wall()));
    }
    counts
}

/// The highest count that any node reports.
pub(super) fn of_cluster<'a>(nodes: impl Iterator<Item = &'a EntityStatus>) -> CountsByWorkflow {
    let mut all = CountsByWorkflow::new();
    for (workflow, count) in nodes.flat_map(|node| &node.workflows) {
        let highest = all.entry(workflow.clone()).or_default();
        highest.failed = highest.failed.max(count.failed);
        highest.stuck = highest.stuck.max(count.stuck);
    }
    all
}

pub(super) fn warnings(counts: &CountsByWorkflow) -> impl Iterator<Item = String> {
    counts.iter().filter(|(_, count)| count.stuck > 0).map(|(workflow, RunCount { stuck, .. })| {
        format!(
            "runs of the workflow {workflow:?} are stuck: {stuck}; `workflows list --status stuck` \
             shows the causes"
        )
    })
}

pub(super) fn metrics(out: &mut Exposition, counts: &CountsByWorkflow) {
    if counts.is_empty() {
        return;
    }
    let help =
        "Runs that have ended with an error, as this node's replica has them; 0 at other nodes.";
    let mut failed = out.counters("dynamo_workflow_runs_failed_total", help);
    for (workflow, count) in counts {
        failed.sample(&[("workflow", workflow)], count.failed);
    }
    let help = "Runs that wait for a fix, as this node's replica has them; 0 at other nodes.";
    let mut stuck = out.gauges("dynamo_workflow_runs_stuck", help);
    for (workflow, count) in counts {
        stuck.sample(&[("workflow", workflow)], count.stuck);
    }
}
