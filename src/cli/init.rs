//! `init`: the description of a ring as a file to edit. Without options it is the built-in one.

use super::{CONFIG, Failure, Place, out, quoted};
use crate::{
    config::{BUILT_IN, Cluster, Environment},
    tls::authority::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY, found},
};
use clap::Args;
use simpledynamo_actors::settings::address::{Address, Host};
use simpledynamo_protocol::ring::Position;
use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// The folder of certificates, beside the file.
const TLS: &str = "tls";
/// Ids among which those are looked for that share the ring evenly.
const CANDIDATES: u32 = 50_000;
/// Most nodes of a new ring.
const NODES_MAX: usize = 100;

/// What the file is to describe.
#[derive(Args, Clone, Debug)]
pub(super) struct InitArguments {
    /// A ring on these machines, by IP address or name, one node each; a machine that comes twice has two
    /// nodes. By default five nodes on this machine.
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', value_parser = host)]
    nodes: Vec<Host>,

    /// Encrypt all connections, with a certificate of an authority that is made for this ring.
    #[arg(long)]
    tls: bool,
}

fn host(typed: &str) -> Result<Host, String> {
    Host::read(typed.trim()).ok_or_else(|| {
        "write IP addresses or names of machines, such as 10.0.0.1 or db-1".to_owned()
    })
}

/// Writes the file, and the folder of certificates where one is wanted; what exists stays as it is.
pub(super) fn run(
    place: &Place,
    InitArguments { nodes, tls }: &InitArguments,
) -> Result<(), Failure> {
    let path = &place.config;
    let cannot =
        |error: io::Error| Failure::new(format!("cannot write {}: {error}", path.display()));
    if nodes.len() > NODES_MAX {
        return Err(Failure::new(format!("a ring of more than {NODES_MAX} nodes is not possible")));
    }
    let mut text =
        if nodes.is_empty() { BUILT_IN.to_owned() } else { ring_of(nodes).map_err(cannot)? };
    if *tls {
        for line in ["[tls]", "certificate = ", "key = ", "authority = "] {
            text = text.replacen(&format!("\n# {line}"), &format!("\n{line}"), 1);
        }
    }
    // What is written must be right.
    let environment = Environment::default();
    let cluster = Cluster::parse(path, &text, &environment)?;
    let mode = if cluster.secrets.is_empty() { 0o666 } else { 0o600 };
    let new = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file = new.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => {
            let what = "is there already: edit it, or name another one with --config FILE";
            Failure::new(format!("{} {what}", path.display()))
        }
        _ => cannot(error),
    })?;
    let folder = path.parent().unwrap_or(Path::new("")).join(TLS);
    let written = file.write_all(text.as_bytes()).map_err(cannot);
    let written = written.and_then(|()| if *tls { certify(&cluster, &folder) } else { Ok(()) });
    if let Err(failure) = written {
        // Half of it would be in the way of the next try.
        fs::remove_file(path)?;
        return Err(failure);
    }
    if *tls {
        out::line(format!(
            "wrote {}: an authority and a certificate for all nodes",
            folder.display()
        ))?;
        out::line(format!(
            "{} signs new certificates; no node needs it, so keep it in one safe place",
            folder.join(AUTHORITY_KEY).display()
        ))?;
    }
    let option = if path.as_os_str() == CONFIG {
        String::new()
    } else {
        format!(" --config {}", quoted(&path.to_string_lossy()))
    };
    if nodes.is_empty() {
        out::line(format!(
            "wrote {}: five nodes on this machine, every field explained",
            path.display()
        ))?;
        return Ok(out::line(format!("edit it, then: dynamo up{option}"))?);
    }
    out::line(format!(
        "wrote {}: {} nodes, with a secret and a password; copy it to every machine{}, then run there:",
        path.display(),
        nodes.len(),
        if *tls {
            format!(" with {TLS}/{AUTHORITY}, {TLS}/{CERTIFICATE} and {TLS}/{KEY}")
        } else {
            String::new()
        }
    ))?;
    for node in &cluster.nodes {
        out::line(format!(
            "  {:<15} dynamo node {}{option}",
            node.client.host.to_string(),
            node.id
        ))?;
    }
    if let Some(warning) = fault_tolerance_warning(&cluster) {
        out::note(format!("{}warning:{} {warning}", out::YELLOW, out::PLAIN));
    }
    Ok(())
}

/// A warning where the loss of one host makes keys unavailable.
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

/// Makes the folder of certificates for all addresses of the ring.
fn certify(cluster: &Cluster, folder: &Path) -> Result<(), Failure> {
    let local = ["127.0.0.1", "::1"].iter().filter_map(|host| Host::read(host));
    let hosts: BTreeSet<Host> =
        cluster.nodes.iter().map(|node| node.client.host).chain(local).collect();
    let hosts: Vec<Host> = hosts.into_iter().collect();
    found(folder, &hosts).map_err(|error| {
        let folder = folder.display();
        Failure::new(match error.kind() {
            ErrorKind::AlreadyExists => {
                format!("{folder} is there already: move it away; nothing was written")
            }
            _ => format!("cannot write {folder}: {error}"),
        })
    })
}

/// The file for a ring on these machines.
fn ring_of(nodes: &[Host]) -> io::Result<String> {
    let (head, _) = BUILT_IN.split_once("\n[[node]]").unwrap_or((BUILT_IN, ""));
    let mut text = head.to_owned();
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
    for (place, (id, host)) in even_ids(nodes.len()).into_iter().zip(nodes).enumerate() {
        // Nodes of one machine have ports of their own.
        let before = nodes.iter().take(place).filter(|other| *other == host).count();
        let address = |port: usize| Address { host: *host, port: (port + 4 * before) as u16 };
        text.push_str(&format!(
            "\n[[node]]\nid = {id}\nclient = \"{}\"\npeer = \"{}\"\nhttp = \"{}\"\n",
            address(11_108),
            address(12_108),
            address(13_108)
        ));
    }
    Ok(text)
}

/// 24 random bytes, in hex.
fn random() -> io::Result<String> {
    let mut bytes = [0; 24];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Ids whose places on the ring are almost equally far from each other.
fn even_ids(count: usize) -> Vec<u32> {
    let places: Vec<(u64, u32)> =
        (1..=CANDIDATES).map(|id| (Position::of(id.to_string().as_bytes()).prefix(), id)).collect();
    let step = u64::MAX / count.max(1) as u64;
    let nearest = |wanted: u64| {
        places.iter().min_by_key(|(place, _)| place.abs_diff(wanted)).map_or(1, |(_, id)| *id)
    };
    (0..count as u64).map(|at| nearest(step / 2 + at * step)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::ring::{NodeId, Ring};

    #[test]
    fn the_table_of_encryption_names_what_is_made() {
        let folder = tempfile::tempdir().unwrap();
        let place = Place { config: folder.path().join("c.toml"), data_dir: "data".into() };
        run(&place, &InitArguments { nodes: Vec::new(), tls: true }).unwrap();
        let cluster = Cluster::load(&place.config, &Environment::default()).unwrap();
        assert!(cluster.nodes.iter().all(|node| node.tls.is_some()));
        crate::tls::TlsPorts::load(&cluster.tls.unwrap()).unwrap();
    }

    #[test]
    fn a_folder_of_certificates_that_is_there_stays_and_nothing_is_written() {
        let folder = tempfile::tempdir().unwrap();
        let place = Place { config: folder.path().join("c.toml"), data_dir: "data".into() };
        let tls = folder.path().join(TLS);
        fs::create_dir(&tls).unwrap();
        let arguments = InitArguments { nodes: Vec::new(), tls: true };
        let why = run(&place, &arguments).unwrap_err().to_string();
        assert!(why.contains("is there already: move it away"), "{why}");
        assert_eq!(fs::read_dir(&tls).unwrap().count(), 0);
        assert!(!place.config.exists());
        fs::rename(&tls, folder.path().join("old")).unwrap();
        run(&place, &arguments).unwrap();
    }

    #[test]
    fn a_cluster_that_cannot_lose_a_host_gets_a_warning() {
        let warning = |hosts: &str| {
            let nodes: Vec<Host> = hosts.split(',').map(|name| host(name).unwrap()).collect();
            let text = ring_of(&nodes).unwrap();
            let cluster = Cluster::parse(Path::new("c.toml"), &text, &Environment::default());
            fault_tolerance_warning(&cluster.unwrap())
        };
        assert!(warning("a,b").unwrap().contains("replicas = 1"));
        assert!(warning("a,b,b").unwrap().starts_with("b holds a majority"));
        assert_eq!(warning("a,b,c"), None);
    }

    #[test]
    fn a_new_ring_is_shared_evenly_and_right() {
        for count in [1, 2, 3, 5, 8] {
            let nodes: Vec<Host> =
                (0..count).map(|at| Host::Ip([10, 0, 0, 1 + at / 2].into())).collect();
            let text = ring_of(&nodes).unwrap();
            let cluster =
                Cluster::parse(Path::new("c.toml"), &text, &Environment::default()).unwrap();
            let ring: Ring = cluster.ring();
            let even = 1.0 / f64::from(count);
            let share = |id: NodeId| ring.share(id);
            assert!(ring.nodes().all(|id| (share(id) - even).abs() < 0.001), "{count} nodes");
            assert!(!cluster.secrets.is_empty() && cluster.password.is_some());
        }
    }
}
