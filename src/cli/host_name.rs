//! Node discovery by host name, for containers that share one command line.

use super::Failure;
use crate::{
    common::printable::printable,
    config::{Address, Cluster},
};
use nix::sys::utsname::uname;
use simpledynamo_actors::settings::address::Host;
use simpledynamo_protocol::ring::NodeId;
use std::collections::BTreeMap;

/// A host's own name, in lowercase like the names of addresses.
pub(super) struct HostName(String);

impl HostName {
    pub(super) fn of_this_host() -> Result<HostName, Failure> {
        let system =
            uname().map_err(|error| Failure::new(format!("cannot read the host name: {error}")))?;
        Ok(HostName(system.nodename().to_string_lossy().to_ascii_lowercase()))
    }

    /// Whether the address has this name. Either name may continue with a domain.
    pub(super) fn is_in(&self, address: Address) -> bool {
        let Host::Name(name) = address.host else { return false };
        let extends = |long: &str, short: &str| {
            long.strip_prefix(short).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        extends(name, &self.0) || extends(&self.0, name)
    }

    /// Returns the only node with this name in its peer address. It need not be in the ring.
    pub(super) fn node(&self, cluster: &Cluster) -> Result<NodeId, Failure> {
        let listed = cluster.clone().without_map().nodes;
        let peers =
            BTreeMap::from_iter(cluster.nodes.iter().chain(&listed).map(|it| (it.id, it.peer)));
        let own = Vec::from_iter(peers.iter().filter(|(_, peer)| self.is_in(**peer)));
        let describe = |nodes: Vec<(&NodeId, &Address)>| {
            String::from_iter(nodes.iter().map(|(id, peer)| format!("\n  node {id}: {peer}")))
        };
        let name = printable(&self.0);
        match own.as_slice() {
            [(id, _)] => Ok(**id),
            [] => Err(Failure::usage(format!(
                "no peer address in {} has the name of this host, {name}: give the node's id, or \
                 add a [[node]] table for this host{}",
                cluster.file.display(),
                describe(peers.iter().collect())
            ))),
            _ => Err(Failure::usage(format!(
                "several peer addresses have the name of this host, {name}: give the node's id{}",
                describe(own)
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Environment;
    use std::path::Path;

    /// Looks `name` up among nodes with the ids 1, 2, … on these hosts.
    fn find(name: &str, hosts: &[&str]) -> Result<u32, String> {
        let mut text = "secret = \"s\"\npassword = \"p\"\n".to_owned();
        for (id, host) in (1..).zip(hosts) {
            text.push_str(&format!("[[node]]\nid = {id}\n"));
            for (port, field) in (1..).zip(["client", "peer", "http"]) {
                text.push_str(&format!("{field} = \"{host}:{id}00{port}\"\n"));
            }
        }
        let cluster = Cluster::parse(Path::new("c.toml"), &text, &Environment::default()).unwrap();
        HostName(name.to_owned()).node(&cluster).map(|id| id.0).map_err(|it| it.to_string())
    }

    #[test]
    fn a_name_matches_whole_labels_with_or_without_a_domain() {
        let hosts = ["db-1.peers", "DB-10.peers", "db"];
        assert_eq!(find("db-1", &hosts), Ok(1));
        assert_eq!(find("db-10.peers", &hosts), Ok(2));
        assert_eq!(find("db.example.org", &hosts), Ok(3));
        for other in ["db-", "peers", "db-1.other", "db-100", ""] {
            let why = find(other, &hosts).unwrap_err();
            assert!(why.starts_with("no peer address") && why.contains("node 3: db:3002"), "{why}");
        }
    }

    #[test]
    fn an_ambiguous_name_or_an_ip_address_selects_no_node() {
        let why = find("db", &["db.eu", "db.us", "other"]).unwrap_err();
        assert!(why.ends_with("id\n  node 1: db.eu:1002\n  node 2: db.us:2002"), "{why}");
        assert!(find("10", &["10.0.0.1", "a", "b"]).is_err());
    }
}
