//! The record of a running node's addresses and secrets: `DIR/ID/process.json`.
//!
//! After an edit of `cluster.toml`, local commands can learn these from no other source.

#[cfg(feature = "cli")]
use crate::config::Address;
use crate::config::Cluster;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

const FILE: &str = "process.json";

#[derive(Serialize, Deserialize)]
pub(crate) struct ProcessRecord {
    pid: u32,
    /// By their fields in a `[[node]]` table.
    addresses: BTreeMap<String, String>,
    /// A few bits of each secret's hash, which show an edit but do not confirm a guess.
    secrets: Vec<Vec<u8>>,
}

fn fingerprints(cluster: &Cluster) -> Vec<Vec<u8>> {
    let secrets = cluster.secrets.iter();
    secrets.map(|secret| Sha256::digest(&secret.0).into_iter().take(2).collect()).collect()
}

impl ProcessRecord {
    pub(super) fn write(dir: &Path, cluster: &Cluster, me: NodeId) -> io::Result<()> {
        let addresses = cluster.node(me).into_iter().flat_map(|node| node.addresses());
        let addresses = addresses.map(|(field, it)| (field.to_owned(), it.to_string())).collect();
        let record =
            ProcessRecord { pid: std::process::id(), addresses, secrets: fingerprints(cluster) };
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(dir.join(FILE));
        file?.write_all(&serde_json::to_vec(&record)?)
    }

    /// `None` unless the process that runs in the node's directory has written a record.
    #[cfg(feature = "cli")]
    pub(crate) fn read(dir: &Path) -> Option<ProcessRecord> {
        let pid = crate::common::pidfile::holder(&dir.join("pid"))?;
        let file = io::BufReader::new(File::open(dir.join(FILE)).ok()?);
        let record: ProcessRecord = serde_json::from_reader(file).ok()?;
        (record.pid.cast_signed() == pid.as_raw()).then_some(record)
    }

    /// The address at which the process serves a field of its table. For a wildcard, the host is that
    /// of the `configured` address.
    #[cfg(feature = "cli")]
    pub(crate) fn address(&self, field: &str, configured: Address) -> Option<Address> {
        let own = Address::read(self.addresses.get(field)?)?;
        Some(if own.is_unspecified() { Address { port: own.port, ..configured } } else { own })
    }

    /// Whether the process accepts a peer that starts with this configuration.
    #[cfg(feature = "cli")]
    pub(crate) fn accepts(&self, cluster: &Cluster) -> bool {
        let theirs = fingerprints(cluster);
        theirs == self.secrets || theirs.iter().any(|secret| self.secrets.contains(secret))
    }
}
