//! A guard for `start` and `up`: a node must not lose its entity types by mistake.

use super::{ClusterPaths, Failure, quoted};
use crate::{
    common::printable::printable,
    server::last_run::{JoinCommand, LastRun},
};
use clap::Args;
use simpledynamo_actors::entity::EntityTypes;
use simpledynamo_protocol::ring::NodeId;
use std::{env, path::Path};

#[derive(Args, Clone, Copy, Debug, Default)]
pub(super) struct TypeGuard {
    /// Start even if a node last ran with entity types that this program lacks.
    #[arg(long)]
    allow_missing_types: bool,
}

impl TypeGuard {
    /// Fails if node `id` last ran with a type that `entities` lacks. `subcommand` is the refused
    /// one, such as `start 5558`.
    pub(super) fn check(
        &self,
        paths: &ClusterPaths,
        id: NodeId,
        entities: EntityTypes,
        subcommand: &str,
    ) -> Result<(), Failure> {
        if self.allow_missing_types {
            return Ok(());
        }
        let anyway = paths.command(&format!("{subcommand} --allow-missing-types"));
        let last = LastRun::read(&paths.node_dir(id)).map_err(|why| {
            Failure::usage(format!(
                "the entity types that node {id} last ran with are unknown: {why}\n\
                 to start anyway: {anyway}"
            ))
        })?;
        let Some(last) = last else { return Ok(()) };
        let Some(missing) = last.types_missing_from(entities) else { return Ok(()) };
        let program = quoted(&last.program);
        let instead = match &last.joined {
            Some(JoinCommand { arguments, directory }) => {
                let words: String = arguments.iter().map(|it| format!(" {}", quoted(it))).collect();
                format!("run its program instead: cd {} && {program}{words}", quoted(directory))
            }
            None if env::current_exe().is_ok_and(|own| own == Path::new(&last.program)) => {
                "an earlier version of this program had them".to_owned()
            }
            None => format!("run its program instead: {}", paths.command_of(&program, subcommand)),
        };
        Err(Failure::usage(format!(
            "node {id} last ran with entity types that this program lacks: {missing}\n{}\n\
             to start without them: {anyway}",
            printable(&instead)
        )))
    }
}
