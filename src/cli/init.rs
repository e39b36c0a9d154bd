//! `init`: writes a `cluster.toml`. Without options it has the nodes of the built-in one.

use super::{CONFIG, ClusterPaths, Failure, out, quoted};
use crate::{
    common::{plural::plural, program_name},
    config::{BUILT_IN, Cluster, Environment},
    http::QuorumRules,
    tls::{
        authority::create,
        files::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY},
    },
};
use clap::Args;
use simpledynamo_actors::settings::address::{Address, Host};
use simpledynamo_protocol::ring::{Position, change::checked_zone};
use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// The certificate directory, next to the configuration file.
const TLS: &str = "tls";
/// The number of node ids that are searched for a set that divides the ring evenly.
const CANDIDATES: u32 = 50_000;
const NODES_MAX: usize = 100;

#[derive(Args, Clone, Debug)]
pub(super) struct InitArguments {
    /// Put one node on each of these hosts (IP addresses or names). A host listed twice gets two
    /// nodes. Default: five nodes on this host.
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', value_parser = host)]
    nodes: Vec<Host>,

    /// The zone of each of these nodes, in the same order, such as eu,eu,us,us,asia. With three or
    /// more zones, a whole zone may fail. Default: each host is a zone.
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',', value_parser = zone, requires = "nodes")]
    zones: Vec<String>,

    /// Encrypt all connections. Creates a certificate authority and a node certificate.
    #[arg(long)]
    tls: bool,
}

fn host(typed: &str) -> Result<Host, String> {
    Host::read(typed.trim())
        .ok_or_else(|| "write IP addresses or host names, such as 10.0.0.1 or db-1".to_owned())
}

fn zone(typed: &str) -> Result<String, String> {
    checked_zone(typed.trim()).map(str::to_owned)
}

/// Writes the configuration and, with `--tls`, the certificates. Never overwrites a file.
pub(super) fn run(
    paths: &ClusterPaths,
    InitArguments { nodes, zones, tls }: &InitArguments,
) -> Result<(), Failure> {
    let path = &paths.config;
    let cannot =
        |error: io::Error| Failure::new(format!("cannot write {}: {error}", path.display()));
    if nodes.len() > NODES_MAX {
        return Err(Failure::new(format!("a cluster can have at most {NODES_MAX} nodes")));
    }
    if !zones.is_empty() && zones.len() != nodes.len() {
        return Err(Failure::usage(format!(
            "--zones names {} for {}: give each node its zone, in the order of --nodes, and repeat \
             a zone that has several nodes",
            plural(zones.len(), "zone"),
            plural(nodes.len(), "node")
        )));
    }
    let has_data = fs::read_dir(&paths.data_dir).is_ok_and(|mut dirs| dirs.next().is_some());
    let mut text = match nodes.is_empty() {
        // The directories of the built-in cluster must still open with the new file.
        true if has_data => BUILT_IN.to_owned(),
        true => for_new_cluster(BUILT_IN),
        false => config_for_hosts(nodes, zones).map_err(cannot)?,
    };
    if *tls {
        for line in ["[tls]", "certificate = ", "key = ", "authority = "] {
            text = text.replacen(&format!("\n# {line}"), &format!("\n{line}"), 1);
        }
    }
    let environment = Environment::default();
    let cluster = Cluster::parse(path, &text, &environment)?;
    let mode = if cluster.secrets.is_empty() { 0o666 } else { 0o600 };
    let new = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file = new.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => {
            let what = "already exists: edit it, or name another file with --config FILE";
            Failure::new(format!("{} {what}", path.display()))
        }
        _ => cannot(error),
    })?;
    let dir = path.parent().unwrap_or(Path::new("")).join(TLS);
    let written = file.write_all(text.as_bytes()).map_err(cannot);
    let written =
        written.and_then(|()| if *tls { create_certificates(&cluster, &dir) } else { Ok(()) });
    if let Err(failure) = written {
        // A leftover file would block the next attempt.
        fs::remove_file(path)?;
        return Err(failure);
    }
    if *tls {
        out::line(format!(
            "wrote {}: a certificate authority and one certificate for all nodes",
            dir.display()
        ))?;
        out::line(format!(
            "{} signs new certificates; no node needs it, so keep it in one safe place",
            dir.join(AUTHORITY_KEY).display()
        ))?;
    }
    let program = program_name::get();
    let option = if path.as_os_str() == CONFIG {
        String::new()
    } else {
        format!(" --config {}", quoted(&path.to_string_lossy()))
    };
    if nodes.is_empty() {
        out::line(format!(
            "wrote {}: five nodes on this host, with a comment on every field",
            path.display()
        ))?;
        if has_data {
            out::note(format!(
                "note: {} is not empty, so the file keeps the built-in cluster's placement \
                 \"sha1\" and has no key groups. For \"slots\" and key groups, run `init` with an \
                 empty data directory",
                paths.data_dir.display()
            ));
        }
        return Ok(out::line(format!("edit it, then: {program} up{option}"))?);
    }
    out::line(format!(
        "wrote {}: {}, with a secret and a password; copy it to every host{}, then run on each:",
        path.display(),
        plural(nodes.len(), "node"),
        if *tls {
            format!(" with {TLS}/{AUTHORITY}, {TLS}/{CERTIFICATE} and {TLS}/{KEY}")
        } else {
            String::new()
        }
    ))?;
    let zone_width = zones.iter().map(|zone| zone.len() + 1).max().unwrap_or(0);
    for (index, node) in cluster.nodes.iter().enumerate() {
        out::line(format!(
            "  {:<15} {:<zone_width$}{program} node {}{option}",
            node.client.host.to_string(),
            zones.get(index).map_or("", String::as_str),
            node.id
        ))?;
    }
    let of_zones = || QuorumRules::from(&cluster).zone_warning(&|command| paths.command(command));
    if let Some(warning) = fault_tolerance_warning(&cluster).or_else(of_zones) {
        out::note(format!("{}warning:{} {warning}", out::YELLOW, out::PLAIN));
    }
    Ok(())
}

/// Returns a warning if the loss of one host makes keys unavailable.
fn fault_tolerance_warning(cluster: &Cluster) -> Option<String> {
    let advice = "name at least three hosts, one node each, to survive the loss of one";
    if cluster.replicas == 1 {
        return Some(format!(
            "with fewer than three nodes, replicas = 1: each key is on one disk only, and is \
             unavailable while its node is down; {advice}"
        ));
    }
    let ring = cluster.ring();
    let shared = ring.segments().into_iter().find_map(|(_, _, range)| {
        let replicas = ring.preference_list(range).into_iter();
        let mut hosts = replicas.filter_map(|id| Some(cluster.node(id).ok()?.peer.host));
        let mut seen = BTreeSet::new();
        hosts.find(|host| !seen.insert(*host))
    })?;
    Some(format!(
        "{shared} holds a majority of the replicas of some keys, which are unavailable while it is \
         down; {advice}"
    ))
}

/// Creates the certificate directory, with one certificate for all of the cluster's addresses.
fn create_certificates(cluster: &Cluster, dir: &Path) -> Result<(), Failure> {
    let local = ["127.0.0.1", "::1"].iter().filter_map(|host| Host::read(host));
    let hosts: BTreeSet<Host> =
        cluster.nodes.iter().map(|node| node.client.host).chain(local).collect();
    let hosts: Vec<Host> = hosts.into_iter().collect();
    create(dir, &hosts).map_err(|error| {
        let dir = dir.display();
        Failure::new(match error.kind() {
            ErrorKind::AlreadyExists => {
                format!("{dir} already exists: move it away; nothing was written")
            }
            _ => format!("cannot write {dir}: {error}"),
        })
    })
}

/// Sets the permanent fields that the built-in cluster leaves at their old defaults.
pub(super) fn for_new_cluster(text: &str) -> String {
    text.replacen("\nplacement = \"sha1\"", "\nplacement = \"slots\"", 1).replacen(
        "\n# groups = ",
        "\ngroups = ",
        1,
    )
}

/// Builds the text of a `cluster.toml` with one node on each of these hosts. `zones` is empty, or
/// has the zone of each node.
fn config_for_hosts(nodes: &[Host], zones: &[String]) -> io::Result<String> {
    let (head, _) = BUILT_IN.split_once("\n[[node]]").unwrap_or((BUILT_IN, ""));
    let (_, head) = head.split_once('\n').unwrap_or_default();
    let title =
        format!("# A cluster of {}. Every host needs this file.", plural(nodes.len(), "node"));
    let mut text = format!("{title}\n{}", for_new_cluster(head));
    for name in ["secret", "password"] {
        let line = format!("{name} = \"{}\"", random()?);
        text = text.replacen(&format!("# {name} = \"\""), &line, 1);
    }
    if nodes.len() < 3 {
        text = text.replacen("replicas = 3", "replicas = 1", 1);
        text = text.replacen(
            "read_quorum = 2\nwrite_quorum = 2",
            "read_quorum = 1\nwrite_quorum = 1",
            1,
        );
    }
    // With a zone for each host, the replicas of a key are on different hosts.
    let has_zones = (3..nodes.len()).contains(&nodes.iter().collect::<BTreeSet<_>>().len());
    let first_on = |host: &Host| nodes.iter().position(|other| other == host).unwrap_or(0);
    for (index, (id, host)) in even_ids(nodes.len()).into_iter().zip(nodes).enumerate() {
        // Nodes on the same host need different ports.
        let before = nodes.iter().take(index).filter(|other| *other == host).count();
        let address = |port: usize| Address { host: *host, port: (port + 4 * before) as u16 };
        text.push_str(&format!(
            "\n[[node]]\nid = {id}\nclient = \"{}\"\npeer = \"{}\"\nhttp = \"{}\"\n",
            address(11_108),
            address(12_108),
            address(13_108)
        ));
        text.push_str(&format!("sentinel = \"{}\"\n", address(15_108)));
        if let Some(zone) = zones.get(index) {
            text.push_str(&format!("zone = {}\n", toml::Value::from(zone.as_str())));
        } else if has_zones {
            text.push_str(&format!("zone = \"host-{}\"\n", first_on(host) + 1));
        }
    }
    Ok(text)
}

/// Returns 24 random bytes in hex.
fn random() -> io::Result<String> {
    let mut bytes = [0; 24];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Chooses `count` node ids whose SHA-1 positions are almost evenly spaced, as chains need them.
fn even_ids(count: usize) -> Vec<u32> {
    let positions: Vec<(u64, u32)> = (1..=CANDIDATES)
        .map(|id| (Position::sha1(id.to_string().as_bytes()).prefix(), id))
        .collect();
    let step = u64::MAX / count.max(1) as u64;
    let nearest = |wanted: u64| {
        positions.iter().min_by_key(|(at, _)| at.abs_diff(wanted)).map_or(1, |(_, id)| *id)
    };
    (0..count as u64).map(|at| nearest(step / 2 + at * step)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::ring::{NodeId, Ring};

    #[test]
    fn tls_table_names_the_created_files() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ClusterPaths { config: dir.path().join("c.toml"), data_dir: "data".into() };
        run(&paths, &InitArguments { nodes: Vec::new(), zones: Vec::new(), tls: true }).unwrap();
        let cluster = Cluster::load(&paths.config, &Environment::default()).unwrap();
        assert!(cluster.nodes.iter().all(|node| node.tls.is_some()));
        crate::tls::TlsPorts::load(&cluster.tls.unwrap()).unwrap();
    }

    #[test]
    fn existing_certificate_directory_is_kept_and_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ClusterPaths { config: dir.path().join("c.toml"), data_dir: "data".into() };
        let tls = dir.path().join(TLS);
        fs::create_dir(&tls).unwrap();
        let arguments = InitArguments { nodes: Vec::new(), zones: Vec::new(), tls: true };
        let why = run(&paths, &arguments).unwrap_err().to_string();
        assert!(why.contains("already exists: move it away"), "{why}");
        assert_eq!(fs::read_dir(&tls).unwrap().count(), 0);
        assert!(!paths.config.exists());
        fs::rename(&tls, dir.path().join("old")).unwrap();
        run(&paths, &arguments).unwrap();
    }

    #[test]
    fn a_cluster_that_cannot_lose_a_host_gets_a_warning() {
        let warning = |hosts: &str| {
            let nodes: Vec<Host> = hosts.split(',').map(|name| host(name).unwrap()).collect();
            let text = config_for_hosts(&nodes, &[]).unwrap();
            let cluster = Cluster::parse(Path::new("c.toml"), &text, &Environment::default());
            fault_tolerance_warning(&cluster.unwrap())
        };
        assert!(warning("a,b").unwrap().contains("replicas = 1"));
        assert!(warning("a,b,b").unwrap().starts_with("b holds a majority"));
        assert_eq!(warning("a,b,c"), None);
        assert_eq!(warning("a,a,b,b,c,c"), None, "each host is a zone");
    }

    #[test]
    fn new_cluster_is_valid_and_evenly_spaced() {
        for count in [1, 2, 3, 5, 8] {
            let nodes: Vec<Host> =
                (0..count).map(|at| Host::Ip([10, 0, 0, 1 + at].into())).collect();
            let text = config_for_hosts(&nodes, &[]).unwrap();
            let cluster =
                Cluster::parse(Path::new("c.toml"), &text, &Environment::default()).unwrap();
            assert!(cluster.nodes.iter().all(|node| node.sentinel.is_some()));
            let ring: Ring = cluster.ring();
            let even = 1.0 / f64::from(count);
            let share = |id: NodeId| ring.share(id);
            assert!(ring.nodes().all(|id| (share(id) / even - 1.0).abs() < 0.03), "{count} nodes");
            assert!(!cluster.secrets.is_empty() && cluster.password.is_some());
        }
    }
}
