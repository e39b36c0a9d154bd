//! `probe`: a node's health check as an exit code, for orchestrators.
//!
//! An orchestrator restarts the nodes whose probes fail. The probe of this host's node therefore
//! depends on no other node, and not on DNS.

use super::{Failure, host_name::HostName, out};
use crate::{
    client::{WRONG_PASSWORD, http},
    common::printable::printable_lines,
    config::{Address, Cluster, Node, parse_time, time},
};
use axum::http::StatusCode;
use clap::{Args, ValueEnum};
use simpledynamo_actors::settings::address::Host;
use simpledynamo_protocol::ring::NodeId;
use std::{net::Ipv4Addr, time::Duration};
use tokio::time::timeout;

#[derive(Args, Debug)]
pub(super) struct ProbeArguments {
    /// The condition to check.
    check: HealthCheck,
    /// The node's id. The default is the node whose peer address has this host's name.
    id: Option<NodeId>,
    /// Fail if the node has not answered within TIME.
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "4s")]
    timeout: Duration,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum HealthCheck {
    /// The process answers. For startup and liveness probes.
    Health,
    /// The node can serve all of its ranges. For load balancers.
    Ready,
    /// The node is ready, votes and has caught up. For readiness probes, which pace a rollout.
    InSync,
}

impl HealthCheck {
    fn route(self) -> &'static str {
        match self {
            HealthCheck::Health => "/health",
            HealthCheck::Ready => "/ready",
            HealthCheck::InSync => "/in-sync",
        }
    }
}

pub(super) async fn run(cluster: &Cluster, arguments: &ProbeArguments) -> Result<(), Failure> {
    let host = HostName::of_this_host()?;
    let id = arguments.id.map_or_else(|| host.node(cluster), Ok)?;
    // A node that is still joining is only in the file.
    let file = cluster.clone().without_map();
    let mut node = *cluster.node(id).or_else(|unknown| file.node(id).map_err(|_| unknown))?;
    let via = dialed_address(&node, &host);
    if node.http.is_unspecified() {
        // No certificate names a wildcard address.
        node.http.host = if node.peer.is_unspecified() { via.host } else { node.peer.host };
    }
    let passwords = match arguments.check {
        HealthCheck::Health => Vec::new(),
        HealthCheck::Ready | HealthCheck::InSync => cluster.passwords(),
    };
    let request = http::get_via(&node, via, arguments.check.route(), &passwords);
    let silent = |why| Failure::new(format!("node {id} does not answer at {via}: {why}"));
    let response = timeout(arguments.timeout, request)
        .await
        .map_err(|_| silent(format!("timed out after {}", time(arguments.timeout))))?
        .map_err(|error| silent(error.to_string()))?;
    let text = response.body.trim_end();
    match response.status {
        StatusCode::OK => {
            // A closed output pipe must not change the exit code.
            let _ = out::line(printable_lines(text));
            Ok(())
        }
        StatusCode::UNAUTHORIZED => Err(Failure::new(WRONG_PASSWORD)),
        StatusCode::SERVICE_UNAVAILABLE => Err(Failure::new(format!("node {id}: {text}"))),
        status => Err(silent(format!("the server there replies with the HTTP status {status}"))),
    }
}

/// A node with a name or a wildcard listens on all addresses of its host.
fn dialed_address(node: &Node, host: &HostName) -> Address {
    if node.http.is_unspecified() || host.is_in(node.http) {
        return Address { host: Host::Ip(Ipv4Addr::LOCALHOST.into()), ..node.http };
    }
    node.http
}
