//! Configuration reload: on SIGHUP the node reopens its log and rereads `cluster.toml`.
//!
//! Peer addresses, secrets, passwords and the log level take effect immediately, and open
//! connections stay open. Other changes are logged as needing a restart. An invalid file changes
//! nothing.

use crate::{
    common::logger,
    config::{Cluster, Environment, Node},
    users::Users,
};
use simpledynamo_actors::{bridge::BridgeHandle, common::log_limit::LogLimiter};
use simpledynamo_protocol::ring::NodeId;
use tokio::{signal::unix::Signal, sync::watch};

/// The number of reloads that are logged in a burst before the rate limit applies.
const LOG_BURST: u32 = 8;

pub(crate) struct Reload {
    /// The configuration in effect.
    pub(crate) cluster: Cluster,
    pub(crate) me: NodeId,
    pub(crate) bridge: BridgeHandle,
    /// Publishes node addresses to the front ends.
    pub(crate) nodes: watch::Sender<Vec<Node>>,
    pub(crate) users: Users,
}

impl Reload {
    pub(crate) async fn on_each_signal(mut self, mut hangup: Signal) {
        let (lines, logs) = (LogLimiter::of(LOG_BURST), LogLimiter::of(LOG_BURST));
        while hangup.recv().await.is_some() {
            match logger::reopen() {
                Ok(()) => logs.info(|| "SIGHUP: the log was reopened".to_owned()),
                Err(error) => logs.warn(|| format!("SIGHUP: cannot reopen the log: {error}")),
            }
            match self.read_again() {
                Ok(changes) => {
                    lines.info(|| changes);
                    logger::set_level(self.cluster.level);
                }
                Err(why) => {
                    let why = why.lines().next().unwrap_or_default();
                    lines.warn(|| format!("SIGHUP: the configuration was not reloaded: {why}"));
                }
            }
        }
    }

    /// Applies the reloadable settings, and returns the log line that describes the changes.
    fn read_again(&mut self) -> Result<String, String> {
        let next = self.cluster.read_again(&Environment::of_process());
        let next = next.map_err(|error| error.to_string())?;
        let file = next.file.display().to_string();
        if next.cluster_id() != self.cluster.cluster_id() {
            return Err(format!(
                "{file} describes another cluster: ids, strategy, replicas or quorums differ"
            ));
        }
        // Rejects, for example, a peer address that cannot be dialed.
        next.settings(self.me, "".as_ref()).map_err(|error| error.to_string())?;
        let mut applied = Vec::new();
        let mut take = |has_changed: bool, what: &'static str| {
            if has_changed {
                applied.push(what);
            }
        };
        take(next.peers(self.me) != self.cluster.peers(self.me), "addresses");
        take(next.secrets != self.cluster.secrets, "secrets");
        let has_passwords = next.passwords() != self.cluster.passwords();
        take(has_passwords, "passwords");
        if has_passwords {
            self.users.set_passwords(next.passwords());
        }
        // Use the more verbose of the two levels until the result of the reload is logged.
        let sets_level = logger::set_level(next.level.max(self.cluster.level));
        take(sets_level && next.level != self.cluster.level, "log level");
        self.bridge.renew(&next.peers(self.me), &next.secrets);
        self.nodes.send_replace(next.nodes.clone());
        let needs_restart = self.needs_restart(&next);
        let Cluster { nodes, secrets, password, old_passwords, level, .. } = next;
        for node in nodes {
            // This node keeps listening on its old addresses.
            let current = self.cluster.nodes.iter_mut().filter(|current| current.id != self.me);
            current.filter(|current| current.id == node.id).for_each(|current| *current = node);
        }
        (self.cluster.secrets, self.cluster.level) = (secrets, level);
        (self.cluster.password, self.cluster.old_passwords) = (password, old_passwords);
        let applied =
            if applied.is_empty() { "nothing new".to_owned() } else { applied.join(", ") };
        let needs_restart = match needs_restart.as_slice() {
            [] => String::new(),
            fields => format!("; needs a restart: {}", fields.join(", ")),
        };
        Ok(format!("SIGHUP: {file} was reloaded; in force: {applied}{needs_restart}"))
    }

    /// The changed settings that need a restart.
    fn needs_restart(&self, next: &Cluster) -> Vec<&'static str> {
        let now = &self.cluster;
        let own = |cluster: &Cluster| cluster.node(self.me).ok().copied();
        let fields = [
            ("this node's own addresses", own(now) != own(next)),
            ("name", now.name != next.name),
            ("request_timeout", now.request_timeout != next.request_timeout),
            ("hedge_after", now.hedge_after != next.hedge_after),
            ("deadline", now.deadline != next.deadline),
            ("tombstone_grace", now.tombstone_grace != next.tombstone_grace),
            ("durability", now.durability != next.durability),
            ("sync_method", now.sync_method != next.sync_method),
            ("workers", now.workers != next.workers),
            ("users", now.users_file != next.users_file),
            ("[tls]", now.tls != next.tls),
            ("[limits]", now.limits != next.limits),
            ("flow records", now.flow != next.flow),
        ];
        fields.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
    }
}
