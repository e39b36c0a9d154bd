//! SIGHUP: the node opens its log anew and reads `cluster.toml` again. It ends nothing.
//!
//! In force from then on: the addresses and secrets of the other nodes, the passwords, and the level of the log. Open
//! connections stay. The log names what else has changed, and that it needs a new start. A file with a mistake changes
//! nothing.

use crate::{
    common::logger,
    config::{Cluster, Environment, Node},
    users::Users,
};
use simpledynamo_actors::{bridge::BridgeHandle, common::log_limit::LogLimiter};
use simpledynamo_protocol::ring::NodeId;
use tokio::{signal::unix::Signal, sync::watch};

/// Signals in a row of which the log tells one by one.
const TOLD: u32 = 8;

/// What a running node takes from a configuration that has changed.
pub(crate) struct Reload {
    /// As the node was started, and what was taken since.
    pub(crate) cluster: Cluster,
    pub(crate) me: NodeId,
    pub(crate) bridge: BridgeHandle,
    /// What the pages know of the other nodes.
    pub(crate) nodes: watch::Sender<Vec<Node>>,
    pub(crate) users: Users,
}

impl Reload {
    /// Answers each signal.
    pub(crate) async fn at_each(mut self, mut hangup: Signal) {
        let (lines, logs) = (LogLimiter::of(TOLD), LogLimiter::of(TOLD));
        while hangup.recv().await.is_some() {
            match logger::reopen() {
                Ok(()) => {
                    logs.info(|| "SIGHUP: the log is opened anew, the node goes on".to_owned())
                }
                Err(error) => logs.warn(|| format!("SIGHUP: the log stays where it was: {error}")),
            }
            match self.read_again() {
                Ok(news) => {
                    lines.info(|| news);
                    logger::set_level(self.cluster.level);
                }
                Err(why) => {
                    let why = why.lines().next().unwrap_or_default();
                    lines.warn(|| format!("SIGHUP: nothing has changed: {why}"));
                }
            }
        }
    }

    /// Takes what may change, and says what has.
    fn read_again(&mut self) -> Result<String, String> {
        let next = self.cluster.read_again(&Environment::of_process());
        let next = next.map_err(|error| error.to_string())?;
        let file = next.file.display().to_string();
        if next.cluster_id() != self.cluster.cluster_id() {
            return Err(format!(
                "{file} describes another ring: ids, strategy, replicas or quorums differ"
            ));
        }
        // An address that nobody can connect to, say.
        next.settings(self.me, "".as_ref()).map_err(|error| error.to_string())?;
        let mut taken = Vec::new();
        let mut take = |has_changed: bool, what: &'static str| {
            if has_changed {
                taken.push(what);
            }
        };
        take(next.peers(self.me) != self.cluster.peers(self.me), "addresses");
        take(next.secrets != self.cluster.secrets, "secrets");
        let has_passwords = next.passwords() != self.cluster.passwords();
        take(has_passwords, "passwords");
        if has_passwords {
            self.users.renew(next.passwords());
        }
        // What the log says of this comes through under either level.
        let sets_level = logger::set_level(next.level.max(self.cluster.level));
        take(sets_level && next.level != self.cluster.level, "the level of the log");
        self.bridge.renew(&next.peers(self.me), &next.secrets);
        self.nodes.send_replace(next.nodes.clone());
        let waiting = self.waiting(&next);
        let Cluster { nodes, secrets, password, old_passwords, level, .. } = next;
        for node in nodes {
            // This one listens where it did.
            let known = self.cluster.nodes.iter_mut().filter(|known| known.id != self.me);
            known.filter(|known| known.id == node.id).for_each(|known| *known = node);
        }
        (self.cluster.secrets, self.cluster.level) = (secrets, level);
        (self.cluster.password, self.cluster.old_passwords) = (password, old_passwords);
        let taken = if taken.is_empty() { "nothing new".to_owned() } else { taken.join(", ") };
        let waiting = match waiting.as_slice() {
            [] => String::new(),
            fields => format!("; after a new start: {}", fields.join(", ")),
        };
        Ok(format!("SIGHUP: {file} was read again; in force: {taken}{waiting}"))
    }

    /// What has changed and is in force after a new start only.
    fn waiting(&self, next: &Cluster) -> Vec<&'static str> {
        let now = &self.cluster;
        let own = |cluster: &Cluster| cluster.node(self.me).ok().copied();
        let fields = [
            ("this node's own addresses", own(now) != own(next)),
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
