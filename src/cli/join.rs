//! The options of `node` and `start` with which a node joins a running cluster.

use crate::{
    config::{Address, NodeFields},
    server::startup::JoinOptions,
};
use clap::Args;

#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Joining a running cluster")]
pub(super) struct JoinArguments {
    /// Join the running cluster, unless this node has done so before. The node gets its share of
    /// the keys with `dynamo ring add ID`.
    ///
    /// ADDRESS is the client address of a running node. The default is the other nodes of the
    /// configuration file. The options below override the node's [[node]] table, which it then does
    /// not need.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    join: Option<Option<Address>>,
    /// The node's address for Redis clients.
    #[arg(long, requires = "join", value_name = "HOST:PORT")]
    client: Option<String>,
    /// The node's address for the other nodes.
    #[arg(long, requires = "join", value_name = "HOST:PORT")]
    peer: Option<String>,
    /// The node's address for the web page, health checks and metrics.
    #[arg(long, requires = "join", value_name = "HOST:PORT")]
    http: Option<String>,
    /// The node's address for Redis Cluster clients.
    #[arg(long, requires = "join", value_name = "HOST:PORT")]
    cluster: Option<String>,
    /// The node's failure domain, such as a rack. The default is its host.
    #[arg(long, requires = "join", value_name = "NAME")]
    zone: Option<String>,
    /// The node's share of the keys, relative to the default of 100.
    #[arg(long, requires = "join", value_name = "N")]
    weight: Option<u32>,
}

fn parse_address(text: &str) -> Result<Address, &'static str> {
    Address::read(text).ok_or("write the client address of a running node, such as 10.0.0.1:11108")
}

impl JoinArguments {
    /// `--join ADDRESS`, for a node with a `[[node]]` table.
    pub(super) fn at(seed: Address) -> JoinArguments {
        JoinArguments { join: Some(Some(seed)), ..JoinArguments::default() }
    }

    pub(super) fn options(&self) -> Option<JoinOptions> {
        let fields = NodeFields {
            client: self.client.clone(),
            peer: self.peer.clone(),
            http: self.http.clone(),
            cluster: self.cluster.clone(),
            zone: self.zone.clone(),
            weight: self.weight,
        };
        self.join.map(|seed| JoinOptions { seed, fields, only_if_new: false })
    }

    /// The same options, for the command line of `node`.
    pub(super) fn words(&self) -> Vec<String> {
        let Some(seed) = self.join else { return Vec::new() };
        let join = seed.map_or_else(|| "--join".to_owned(), |seed| format!("--join={seed}"));
        let weight = self.weight.map(|weight| weight.to_string());
        let options = [
            ("client", &self.client),
            ("peer", &self.peer),
            ("http", &self.http),
            ("cluster", &self.cluster),
            ("zone", &self.zone),
            ("weight", &weight),
        ];
        let given =
            options.iter().filter_map(|(name, it)| Some(format!("--{name}={}", it.as_ref()?)));
        given.chain([join]).collect()
    }
}
