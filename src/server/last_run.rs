//! The record of the program that last ran a node, and of its entity types: `DIR/ID/program.json`.
//!
//! A node without entity types has no record. `start` and `up` compare the record with their own
//! types. The recorded command is only shown to the user, and never executed.

use crate::common::printable::printable;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::EntityTypes;
use std::{
    env,
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

const FILE: &str = "program.json";
/// The most that is read. It exceeds the usual limit of Linux on a command line, 2 MiB.
const BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Only the owner may read the record, because arguments may contain secrets.
const MODE: u32 = 0o600;

/// How a program runs its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunBy {
    /// The subcommand `node`.
    Subcommand,
    /// [`Joining::join`](crate::Joining::join).
    Join,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastRun {
    /// The path of the executable.
    pub(crate) program: String,
    /// `None` if the program has the subcommands.
    pub(crate) joined: Option<JoinCommand>,
    types: Vec<String>,
}

/// The rest of the command line of a program that called `join`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinCommand {
    pub(crate) arguments: Vec<String>,
    pub(crate) directory: String,
}

impl LastRun {
    pub(crate) fn of_process(entities: EntityTypes, by: RunBy) -> LastRun {
        let joined = (by == RunBy::Join).then(|| JoinCommand {
            arguments: env::args_os().skip(1).map(|word| word.display().to_string()).collect(),
            directory: env::current_dir().unwrap_or_default().display().to_string(),
        });
        let program = env::current_exe().unwrap_or_default().display().to_string();
        LastRun { program, joined, types: entities.iter().map(|it| it.name.to_owned()).collect() }
    }

    /// Reads the record in a node's directory. The error names the file.
    pub(crate) fn read(dir: &Path) -> Result<Option<LastRun>, String> {
        let path = dir.join(FILE);
        let mut bytes = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes));
        match read.and_then(|_| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(record) => Ok(Some(record)),
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Ok(None),
                _ => Err(format!("cannot read {}: {error}", path.display())),
            },
        }
    }

    /// Lists the recorded types that `entities` lacks. `None` if it has them all.
    pub(crate) fn types_missing_from(&self, entities: EntityTypes) -> Option<String> {
        let missing = self.types.iter().filter(|name| entities.find(name).is_none());
        let missing: Vec<_> = missing.map(|name| printable(name).to_string()).collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(FILE);
        if self.types.is_empty() {
            return fs::remove_file(path);
        }
        let new = path.with_extension("new");
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(MODE).open(&new)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        fs::rename(new, path)?;
        File::open(dir)?.sync_all()
    }
}

/// Records this process in the directory of its node, and warns of types that it lacks.
pub(super) fn record(dir: &Path, entities: EntityTypes, by: RunBy) {
    let now = LastRun::of_process(entities, by);
    match LastRun::read(dir) {
        Ok(None) if now.types.is_empty() => return,
        Ok(Some(before)) if before == now => return,
        Ok(Some(before)) => {
            if let Some(missing) = before.types_missing_from(entities) {
                log::warn!(
                    "this node last ran in {} with entity types that this program lacks, and no \
                     longer handles their messages: {missing}",
                    before.program
                );
            }
        }
        Ok(None) | Err(_) => {}
    }
    if let Err(error) = now.write(dir) {
        log::warn!("cannot update {}: {error}", dir.join(FILE).display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn a_damaged_record_is_an_error_or_a_record(
            changes in vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let types = vec!["counter".to_owned()];
            let record = LastRun { types, ..LastRun::of_process(EntityTypes::NONE, RunBy::Join) };
            let mut bytes = serde_json::to_vec(&record).unwrap();
            for (at, byte) in &changes {
                *at.get_mut(&mut bytes) = *byte;
            }
            fs::write(dir.path().join(FILE), bytes).unwrap();
            match LastRun::read(dir.path()) {
                Ok(read) if changes.is_empty() => prop_assert_eq!(read, Some(record)),
                Ok(read) => prop_assert!(read.is_some()),
                Err(why) => prop_assert!(!changes.is_empty() && why.contains(FILE)),
            }
        }
    }
}
