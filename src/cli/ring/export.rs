//! `ring export`: writes the configuration with the ring's present nodes.

use super::{Failure, RemoteRing, out};
use crate::{
    common::printable::printable,
    config::{BUILT_IN, Node},
};
use clap::Args;
use simpledynamo_protocol::ring::map::{RingNode, WEIGHT_DEFAULT};
use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};
use toml::{Table, Value};

#[derive(Args, Debug)]
pub(super) struct ExportArguments {
    /// A new file that only its owner can read. Without it, the text goes to standard output, and
    /// lacks `secret` and `password`.
    file: Option<PathBuf>,
}

pub(super) async fn run(
    remote: &mut RemoteRing<'_>,
    ExportArguments { file }: &ExportArguments,
) -> Result<(), Failure> {
    let (ring, _) = remote.contact().await?;
    let source = match remote.paths.is_built_in() {
        true => BUILT_IN.to_owned(),
        false => fs::read_to_string(&remote.paths.config)?,
    };
    let mut settings: Table = source
        .parse()
        .map_err(|_| Failure::new("the configuration file has changed; try again"))?;
    let mut text = format!("# The nodes of the ring at epoch {}.\n", ring.epoch());
    for (name, variable) in [("secret", "DYNAMO_SECRET"), ("password", "DYNAMO_PASSWORD")] {
        if file.is_none() && settings.remove(name).is_some() {
            text.push_str(&format!("# `{name}` is left out: add it here, or set {variable}.\n"));
        }
    }
    if ring.replicas() != remote.cluster.replicas as usize {
        settings.retain(|name, _| !["read_quorum", "write_quorum"].contains(&name));
    }
    settings.insert("replicas".to_owned(), Value::Integer(ring.replicas() as i64));
    settings.remove("node");
    text.push_str(&settings.to_string());
    for node in &remote.cluster.clone().with_map(ring.clone()).nodes {
        let Some(entry) = ring.node(node.id) else { continue };
        text.push_str(&node_table(node, entry));
        for announced in remote.cluster.announced_by(node.id) {
            text.push_str(&format!("announce_{} = \"{}\"\n", announced.purpose, announced.address));
        }
        if ring.epoch() > 0 && entry.addresses.peer != node.peer.to_string() {
            out::note(format!(
                "{}warning:{} node {} has the peer address {} in the ring map, but the export keeps \
                 {} from its [[node]] table",
                out::YELLOW,
                out::PLAIN,
                node.id,
                printable(&entry.addresses.peer),
                node.peer
            ));
        }
    }
    let Some(file) = file else { return Ok(out::line(text.trim_end())?) };
    if file.exists() {
        let why = "exists, and is not overwritten; export to a new file, and rename that file";
        return Err(Failure::new(format!("{} {why}", file.display())));
    }
    let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    created
        .and_then(|mut created| created.write_all(text.as_bytes()))
        .map_err(|error| Failure::new(format!("cannot create {}: {error}", file.display())))?;
    Ok(out::line(format!("wrote {}", file.display()))?)
}

fn node_table(node: &Node, RingNode { zone, weight, .. }: &RingNode) -> String {
    let addresses = node.addresses().map(|(name, address)| format!("{name} = \"{address}\"\n"));
    let zone = (!zone.is_empty()).then(|| format!("zone = {}\n", Value::from(zone.as_str())));
    let weight = (*weight != WEIGHT_DEFAULT).then(|| format!("weight = {weight}\n"));
    let fields: String = addresses.chain(zone).chain(weight).collect();
    format!("\n[[node]]\nid = {}\n{fields}", node.id)
}
