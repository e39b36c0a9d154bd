//! Configuration reload: on SIGHUP the node reopens its log and rereads `cluster.toml`.
//!
//! Peer addresses, secrets, passwords and the log level take effect immediately, and open
//! connections stay open. Other changes are logged as needing a restart. An invalid file changes
//! nothing. The nodes of the configuration also follow the ring map.

use super::process_record::ProcessRecord;
use crate::{
    common::logger,
    config::{Cluster, Environment, Node},
    users::Users,
};
use simpledynamo_actors::{bridge::BridgeHandle, common::log_limit::LogLimiter};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::path::PathBuf;
use tokio::{signal::unix::Signal, sync::watch};

/// The number of reloads that are logged in a burst before the rate limit applies.
const LOG_BURST: u32 = 8;

pub(crate) struct Reload {
    /// The configuration in effect.
    pub(crate) cluster: watch::Sender<Cluster>,
    pub(crate) me: NodeId,
    pub(crate) dir: PathBuf,
    pub(crate) bridge: BridgeHandle,
    /// Publishes node addresses to the front ends.
    pub(crate) nodes: watch::Sender<Vec<Node>>,
    /// The same nodes as Sentinel and cluster clients see them.
    pub(crate) announced: watch::Sender<Vec<Node>>,
    pub(crate) users: Users,
}

impl Reload {
    pub(crate) async fn run(self, mut hangup: Signal, mut maps: watch::Receiver<Ring>) {
        let (lines, logs) = (LogLimiter::of(LOG_BURST), LogLimiter::of(LOG_BURST));
        self.record();
        maps.mark_changed();
        loop {
            tokio::select! {
                biased;
                Ok(()) = maps.changed() => {
                    self.follow(maps.borrow_and_update().clone());
                    continue;
                }
                Some(()) = hangup.recv() => {}
                else => return,
            }
            match logger::reopen() {
                Ok(()) => logs.info(|| "SIGHUP: the log was reopened".to_owned()),
                Err(error) => logs.warn(|| format!("SIGHUP: cannot reopen the log: {error}")),
            }
            match self.read_again() {
                Ok(changes) => {
                    self.record();
                    lines.info(|| changes);
                    logger::set_level(self.cluster.borrow().level);
                }
                Err(why) => {
                    let why = why.lines().next().unwrap_or_default();
                    lines.warn(|| format!("SIGHUP: the configuration was not reloaded: {why}"));
                }
            }
        }
    }

    fn record(&self) {
        if let Err(error) = ProcessRecord::write(&self.dir, &self.cluster.borrow(), self.me) {
            log::warn!("cannot record this process in {}: {error}", self.dir.display());
        }
    }

    fn follow(&self, ring: Ring) {
        let cluster = self.cluster.borrow().clone().with_newer_map(Some(ring));
        if cluster.nodes != self.cluster.borrow().nodes {
            self.nodes.send_replace(cluster.nodes.clone());
            self.announced.send_replace(cluster.announced_nodes());
        }
        self.cluster.send_replace(cluster);
    }

    /// Applies the reloadable settings, and returns the log line that describes the changes.
    fn read_again(&self) -> Result<String, String> {
        let mut now = self.cluster.borrow().clone();
        let next = now.read_again(&Environment::of_process());
        let mut next = next.map_err(|error| error.to_string())?;
        let file = next.file.display().to_string();
        now.groups.check_same(&next.groups)?;
        if let Some(ring) = now.map.clone() {
            // This node's addresses may have come from the command line.
            let own = next.table(self.me).or(now.table(self.me)).cloned();
            next = own.into_iter().fold(next.with_map(ring), Cluster::with_own_table);
        } else if next.cluster_id() != now.cluster_id() {
            return Err(format!(
                "{file} describes another cluster: ids, strategy, placement, replicas or quorums \
                 differ, or with slots the zones or weights"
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
        take(next.peers(self.me) != now.peers(self.me), "addresses");
        let is_changed = |node: &Node| {
            node.id != self.me && next.announced_by(node.id).ne(now.announced_by(node.id))
        };
        take(next.nodes.iter().any(is_changed), "announced addresses");
        take(next.secrets != now.secrets, "secrets");
        let has_passwords = next.passwords() != now.passwords();
        take(has_passwords, "passwords");
        if has_passwords {
            self.users.set_passwords(next.passwords());
        }
        // Use the more verbose of the two levels until the result of the reload is logged.
        let sets_level = logger::set_level(next.level.max(now.level));
        take(sets_level && next.level != now.level, "log level");
        self.bridge.renew(&next.peers(self.me), &next.secrets);
        self.nodes.send_replace(next.nodes.clone());

        let needs_restart = self.needs_restart(&now, &next);
        // This node keeps listening on its old addresses.
        let own = now.table(self.me).cloned();
        let sentinel = now.node(self.me).ok().and_then(|node| node.sentinel);
        now = own.into_iter().fold(now.with_tables_of(&next), Cluster::with_own_table);
        now = now.with_sentinel(self.me, sentinel);
        now.reload_announced(&next, self.me);
        self.announced.send_replace(now.announced_nodes());
        let Cluster { secrets, password, old_passwords, level, .. } = next;
        (now.secrets, now.level) = (secrets, level);
        (now.password, now.old_passwords) = (password, old_passwords);
        self.cluster.send_replace(now);
        let applied =
            if applied.is_empty() { "nothing new".to_owned() } else { applied.join(", ") };
        let needs_restart = match needs_restart.as_slice() {
            [] => String::new(),
            fields => format!("; needs a restart: {}", fields.join(", ")),
        };
        Ok(format!("SIGHUP: {file} was reloaded; in force: {applied}{needs_restart}"))
    }

    /// The changed settings that need a restart.
    fn needs_restart(&self, now: &Cluster, next: &Cluster) -> Vec<&'static str> {
        let own = |cluster: &Cluster| {
            cluster.node(self.me).ok().map(|node| (*node, cluster.announced_node(node)))
        };
        let placement = |cluster: &Cluster| {
            let nodes = cluster.ring().map().nodes.clone();
            nodes.into_iter().map(|node| (node.zone, node.weight)).collect::<Vec<_>>()
        };
        let fields = [
            ("this node's own addresses", own(now) != own(next)),
            ("zones and weights", now.map.is_none() && placement(now) != placement(next)),
            ("name", now.name != next.name),
            ("reads", now.reads != next.reads),
            ("request_timeout", now.request_timeout != next.request_timeout),
            ("hedge_after", now.hedge_after != next.hedge_after),
            ("deadline", now.deadline != next.deadline),
            ("tombstone_grace", now.tombstone_grace != next.tombstone_grace),
            ("stop_timeout", now.stop_timeout != next.stop_timeout),
            ("patient_libraries", now.patient_libraries != next.patient_libraries),
            ("patient_keys", now.patient_keys != next.patient_keys),
            ("hello_as_redis", now.hello_as_redis != next.hello_as_redis),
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
