//! `ring certificate`: signs a node certificate for new hosts.

use super::{Failure, out};
use crate::{
    config::Cluster,
    tls::{
        authority::sign,
        files::{AUTHORITY, CERTIFICATE, KEY},
    },
};
use clap::Args;
use simpledynamo_actors::settings::address::Host;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(super) struct CertificateArguments {
    /// The IP addresses and DNS names for which the certificate is valid.
    #[arg(required = true, value_name = "HOST", value_parser = parse_host)]
    hosts: Vec<Host>,
    /// The new directory for the files. The default is tls-HOST, with the first host.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

fn parse_host(text: &str) -> Result<Host, &'static str> {
    Host::read(text).ok_or("write an IP address or a DNS name, without a port")
}

pub(super) fn run(cluster: &Cluster, arguments: &CertificateArguments) -> Result<(), Failure> {
    let Some(files) = &cluster.tls else {
        return Err(Failure::usage(format!(
            "{} has no [tls] table, so a new node needs no certificate",
            cluster.file.display()
        )));
    };
    let first = arguments.hosts.first().map(Host::to_string).unwrap_or_default();
    let dir = arguments.out.clone().unwrap_or_else(|| format!("tls-{first}").into());
    sign(&files.authority, &dir, &arguments.hosts).map_err(Failure::new)?;
    Ok(out::line(format!(
        "wrote {AUTHORITY}, {CERTIFICATE} and {KEY} to {}: copy them to the new host, to the paths \
         in [tls]",
        dir.display()
    ))?)
}
