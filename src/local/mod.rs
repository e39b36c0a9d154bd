//! The nodes of this machine as processes: where they keep their files, how they are started and asked.
//!
//! The command line and the harness on processes ([`processes`](crate::processes)) both stand on it.

pub(crate) mod client;
mod data_dir;
pub mod failure;
pub(crate) mod launch;
pub(crate) mod merged_log;

use crate::config::{BUILT_IN, Cluster, ConfigError, Environment, node_dir};
use simpledynamo_protocol::ring::NodeId;
use std::path::{Path, PathBuf};

/// Default of `--config`.
pub(crate) const CONFIG: &str = "cluster.toml";
/// What messages call the description that no file holds.
const BUILT_IN_NAME: &str = "the built-in cluster.toml";
/// Default of `--data-dir`.
pub(crate) const DATA_DIR: &str = "data";

/// Where the cluster is described and kept.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// The cluster's description; where there is no cluster.toml, the built-in ring of five.
    pub(crate) config: PathBuf,
    /// Where the nodes keep their data: DIR/ID each.
    pub(crate) data_dir: PathBuf,
}

impl Place {
    /// What the file describes. The built-in ring stands in where there is no file of the default
    /// name; a file that was named must be there.
    pub(crate) fn cluster(&self) -> Result<Cluster, ConfigError> {
        let environment = Environment::of_process();
        if self.is_built_in() {
            return Cluster::parse(Path::new(BUILT_IN_NAME), BUILT_IN, &environment);
        }
        Cluster::load(&self.config, &environment)
    }

    /// Whether no file describes the cluster.
    pub(crate) fn is_built_in(&self) -> bool {
        self.config == Path::new(CONFIG) && self.config.try_exists().is_ok_and(|there| !there)
    }

    /// A node's own directory.
    pub(crate) fn of(&self, id: NodeId) -> PathBuf {
        node_dir(&self.data_dir, id)
    }

    /// A node's log, where `up` or `start` has started it.
    pub(crate) fn log(&self, id: NodeId) -> PathBuf {
        self.of(id).join("log")
    }

    /// A node's pid file.
    pub(crate) fn pid_file(&self, id: NodeId) -> PathBuf {
        self.of(id).join("pid")
    }

    /// A command line that can be pasted: this program as it was called, and these options where
    /// they are not the defaults.
    pub(crate) fn command(&self, command: &str) -> String {
        let program = std::env::args().next().unwrap_or_else(|| "dynamo".to_owned());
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

/// A word as a shell takes it.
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
        let place = |config: &str, data: &str| {
            let place = Place { config: config.into(), data_dir: data.into() };
            let line = place.command("start 5558");
            line.split_once(" start ").map(|(_, rest)| rest.to_owned()).unwrap()
        };
        assert_eq!(place("cluster.toml", "data"), "5558");
        assert_eq!(
            place("a b.toml", "/tmp/it's"),
            "5558 --config 'a b.toml' --data-dir '/tmp/it'\\''s'"
        );
    }
}
