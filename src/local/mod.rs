//! Local node processes: their paths, how to launch them, and a client to query them.
//!
//! Shared by the command line and the process harness ([`processes`](crate::processes)).

mod data_dir;
pub(crate) mod failure;
pub(crate) mod launch;
mod log_filter;
mod log_tail;
pub(crate) mod merged_log;

pub(crate) use crate::client;

use crate::config::{BUILT_IN, Cluster, ConfigError, Environment, node_dir};
use simpledynamo_protocol::ring::NodeId;
use std::path::{Path, PathBuf};

/// Default of `--config`.
pub(crate) const CONFIG: &str = "cluster.toml";
/// The name of the built-in configuration in messages.
const BUILT_IN_NAME: &str = "the built-in cluster.toml";
/// Default of `--data-dir`.
pub(crate) const DATA_DIR: &str = "data";

#[derive(Clone, Debug)]
pub(crate) struct ClusterPaths {
    pub(crate) config: PathBuf,
    /// Each node uses the subdirectory named after its id.
    pub(crate) data_dir: PathBuf,
}

impl ClusterPaths {
    /// Loads the configuration. A missing `cluster.toml` means the built-in configuration; any
    /// other file must exist. The nodes are those of the newest ring map in the data directory.
    pub(crate) fn cluster(&self) -> Result<Cluster, ConfigError> {
        let environment = Environment::of_process();
        let cluster = match self.is_built_in() {
            true => Cluster::parse(Path::new(BUILT_IN_NAME), BUILT_IN, &environment)?,
            false => Cluster::load(&self.config, &environment)?,
        };
        Ok(cluster.with_stored_map(&self.data_dir))
    }

    pub(crate) fn is_built_in(&self) -> bool {
        self.config == Path::new(CONFIG) && self.config.try_exists().is_ok_and(|there| !there)
    }

    pub(crate) fn node_dir(&self, id: NodeId) -> PathBuf {
        node_dir(&self.data_dir, id)
    }

    /// The log of a node started by `up`, `start` or `join`.
    pub(crate) fn log(&self, id: NodeId) -> PathBuf {
        self.node_dir(id).join("log")
    }

    pub(crate) fn pid_file(&self, id: NodeId) -> PathBuf {
        self.node_dir(id).join("pid")
    }

    pub(crate) fn up_pid_file(&self) -> PathBuf {
        self.data_dir.join("up.pid")
    }

    /// Builds a command line that the user can paste: the program as it was invoked, `command`, and
    /// any non-default `--config` and `--data-dir`.
    pub(crate) fn command(&self, command: &str) -> String {
        let program = std::env::args().next().unwrap_or_else(|| "dynamo".to_owned());
        self.command_of(&program, command)
    }

    /// Like [`command`](Self::command), for another program.
    pub(crate) fn command_of(&self, program: &str, command: &str) -> String {
        let mut line = format!("{program} {command}");
        let mut option = |name: &str, value: &Path, default: &str| {
            if value != Path::new(default) {
                line.push_str(&format!(" {name} {}", quoted(&value.to_string_lossy())));
            }
        };
        option("--config", &self.config, CONFIG);
        option("--data-dir", &self.data_dir, DATA_DIR);
        line
    }
}

/// Quotes a word for the shell, if necessary.
pub(crate) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:,@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_can_be_pasted() {
        let paths = |config: &str, data: &str| {
            let paths = ClusterPaths { config: config.into(), data_dir: data.into() };
            let line = paths.command("start 5558");
            line.split_once(" start ").map(|(_, rest)| rest.to_owned()).unwrap()
        };
        assert_eq!(paths("cluster.toml", "data"), "5558");
        assert_eq!(
            paths("a b.toml", "/tmp/it's"),
            "5558 --config 'a b.toml' --data-dir '/tmp/it'\\''s'"
        );
    }
}
