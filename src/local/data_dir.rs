//! A guard against starting an empty cluster by mistake.
//!
//! The default data directory is relative to the current directory, not to `cluster.toml`. The same
//! file, named from another directory, would therefore start its nodes without their data.

use super::{ClusterPaths, DATA_DIR, quoted};
use crate::local::failure::Failure;
use simpledynamo_protocol::ring::NodeId;
use std::path::Path;

impl ClusterPaths {
    /// Returns these paths with the default data directory placed next to the configuration file.
    /// Returns `None` if that file is in the current directory, or if `--data-dir` was given.
    pub(crate) fn beside_config(&self) -> Option<ClusterPaths> {
        let folder = self.config.parent().filter(|_| self.data_dir == Path::new(DATA_DIR))?;
        let is_current = folder.canonicalize().ok()? == Path::new(".").canonicalize().ok()?;
        (!is_current)
            .then(|| ClusterPaths { config: self.config.clone(), data_dir: folder.join(DATA_DIR) })
    }

    /// Formats the `--data-dir` option for this directory.
    pub(crate) fn data_option(&self) -> String {
        format!("--data-dir {}", quoted(&self.data_dir.to_string_lossy()))
    }

    /// Checks the data directory before the nodes `ids` start. Fails if they have data next to the
    /// configuration file but none here. Returns a notice if they have data in neither place.
    pub(crate) fn check_data_dir(&self, ids: &[NodeId]) -> Result<Option<String>, Failure> {
        let has_data = |paths: &ClusterPaths| ids.iter().any(|id| paths.node_dir(*id).exists());
        let Some(beside) = self.beside_config().filter(|_| !has_data(self)) else {
            return Ok(None);
        };
        let here = std::path::absolute(&self.data_dir)?;
        if has_data(&beside) {
            return Err(Failure::usage(format!(
                "existing data is in {}, and {} has none: add {}, or add --data-dir ./{DATA_DIR} \
                 to start empty here",
                beside.data_dir.display(),
                here.display(),
                beside.data_option()
            )));
        }
        Ok(Some(format!(
            "starting with an empty data directory, {}; if this cluster has run before, stop it \
             and name its directory with --data-dir DIR",
            here.display()
        )))
    }
}
