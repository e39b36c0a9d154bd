//! The check of a simulated deploy: its workflows must fit each journal of the other version.
//!
//! A run is replayed only when a message arrives, so few runs meet a deploy at any given step.

use super::findings::RunFinding;
use simpledynamo_actors::entity::{
    decode,
    workflow::{RunState, RunStatus, is_workflow},
};
use simpledynamo_data::entity::{EntityTypes, names};
use simpledynamo_protocol::checker::entity_trace::{EntityState, EntityTrace, HandlerRun};

fn run_state(state: &EntityState) -> RunState {
    state.as_ref().and_then(|state| decode(state).ok()).unwrap_or_default()
}

/// Gives the deployed version each message that the other one has handled for a running run.
pub(super) fn check_journals(deployed: EntityTypes, trace: &EntityTrace) -> Result<(), RunFinding> {
    for earlier in trace.runs.iter().filter(|run| run.types != deployed) {
        let entity = names(&earlier.key).and_then(|(name, _)| deployed.find(name));
        if !entity.is_some_and(is_workflow)
            || run_state(&earlier.before).status() != RunStatus::Running
            || run_state(&earlier.after).status() == RunStatus::Stuck
        {
            continue;
        }
        let repeated = HandlerRun { types: deployed, ..earlier.clone() }.again(&earlier.before);
        let after = run_state(&repeated.and_then(|run| run.after));
        if let Some(cause) = after.stuck_cause() {
            let detail = format!("{}: {cause}", earlier.key);
            return Err(RunFinding::new("the deployed version cannot continue a run", detail));
        }
    }
    Ok(())
}
