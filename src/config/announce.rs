//! Announced addresses: those that Sentinel and cluster clients are told, as behind published ports.
//!
//! They come only from the file of the node that answers. They are not in the ring map, and neither
//! peers nor subcommands connect to them.

use super::{
    Address, Cluster, Node,
    error::Finding,
    file::{NodeFile, Setting},
    validate::{Checked, address},
};
use simpledynamo_protocol::ring::NodeId;
use toml::Spanned;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announced {
    node: NodeId,
    /// The name of the field whose address is replaced.
    pub purpose: &'static str,
    pub address: Address,
}

/// Each field's purpose, an example port, and its text.
fn fields(raw: &NodeFile) -> Vec<(&'static str, u16, &Setting<String>)> {
    vec![
        ("client", 11108, &raw.announce_client),
        ("cluster", 14108, &raw.announce_cluster),
        ("sentinel", 15108, &raw.announce_sentinel),
    ]
}

pub(super) fn validate(tables: &[Spanned<NodeFile>], nodes: &[Node]) -> Checked<Vec<Announced>> {
    let mut all: Vec<Announced> = Vec::new();
    for (table, node) in tables.iter().zip(nodes) {
        for (purpose, port, raw) in fields(table.get_ref()) {
            let Some(text) = raw else { continue };
            let address = address(raw, purpose, port, node.id.0, table)?;
            let what = if node.addresses().all(|(name, _)| name != purpose) {
                format!("node {} has no {purpose} address: add one, or remove this line", node.id)
            } else if address.is_unspecified() {
                format!("no client can connect to {address}: write the address of one host")
            } else if let Some(other) = all.iter().find(|other| other.address == address) {
                format!("node {} already announces {address}: write another port", other.node)
            } else {
                all.push(Announced { node: node.id, purpose, address });
                continue;
            };
            return Err(Finding { span: Some(text.span()), what });
        }
    }
    Ok(all)
}

impl Cluster {
    pub fn announced_by(&self, id: NodeId) -> impl Iterator<Item = &Announced> {
        self.announced.iter().filter(move |it| it.node == id)
    }

    /// Takes the announced addresses of all nodes but `me` from `next`.
    pub fn reload_announced(&mut self, next: &Cluster, me: NodeId) {
        self.announced.retain(|it| it.node == me);
        self.announced.extend(next.announced.iter().filter(|it| it.node != me));
    }

    /// Returns the node as clients see it.
    pub fn announced_node(&self, node: &Node) -> Node {
        let replace = |purpose, own| {
            let found = self.announced_by(node.id).find(|it| it.purpose == purpose);
            found.map_or(own, |it| it.address)
        };
        Node {
            client: replace("client", node.client),
            cluster: node.cluster.map(|own| replace("cluster", own)),
            sentinel: node.sentinel.map(|own| replace("sentinel", own)),
            ..*node
        }
    }

    pub fn announced_nodes(&self) -> Vec<Node> {
        self.nodes.iter().map(|node| self.announced_node(node)).collect()
    }
}
