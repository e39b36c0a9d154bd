//! Log filter inheritance: a restarted node keeps its `RUST_LOG`, although the restart may come
//! from a terminal without that variable.
//!
//! The filter is read from a running process and is never stored, so it ends with the cluster's
//! run.

use super::ClusterPaths;
use crate::common::{logger, pidfile::holder};
use simpledynamo_actors::platform;
use simpledynamo_protocol::ring::NodeId;
use std::path::Path;

impl ClusterPaths {
    /// The `RUST_LOG` of the node's running process, or else of `up`. `None` if this process has
    /// the variable, because its own value takes precedence.
    pub(crate) fn inherited_log_filter(&self, id: NodeId) -> Option<String> {
        if logger::is_set_by_environment() {
            return None;
        }
        filter_of(&self.pid_file(id)).or_else(|| filter_of(&self.up_pid_file()))
    }
}

fn filter_of(pid_file: &Path) -> Option<String> {
    let environment = platform::environment(holder(pid_file)?);
    let filter = environment.iter().find_map(|variable| variable.strip_prefix(b"RUST_LOG="))?;
    String::from_utf8(filter.to_vec()).ok()
}
