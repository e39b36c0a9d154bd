//! The clusters of data formats 1 to 4 keep every key while they are rebalanced and grown.

use super::{Cluster, support::free_ports};
use std::{
    net::SocketAddr,
    process::{Command, Stdio},
};

impl Cluster {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
        command.args(line.split(' ')).current_dir(self.home.path());
        command.env_remove("DYNAMO_SECRET").env_remove("DYNAMO_PASSWORD");
        command
    }

    pub(super) fn run(&self, line: &str) {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Starts an archive's cluster, rebalances it, and adds a node. That node then takes the place
    /// of the first one, which is killed, so that reads depend on the copies that have moved.
    fn grown(archive: &str) -> Cluster {
        let mut cluster = Cluster::start(archive);
        cluster.run("status --wait 120s");
        // The node is added while this change runs.
        cluster.run("ring rebalance --yes");
        let ports = free_ports(3);
        let [client, peer, http] =
            [0, 1, 2].map(|at| SocketAddr::from(([127, 0, 0, 1], ports[at])));
        let join = format!("node 5564 --join --client {client} --peer {peer} --http {http}");
        cluster.joined = Some(cluster.command(&join).stderr(Stdio::null()).spawn().unwrap());
        cluster.clients[0] = client;
        cluster.wait();
        cluster.run("ring add 5564 --yes --wait");
        cluster.run("status --wait 120s");
        cluster.run("kill 5554");
        cluster
    }
}

#[test]
fn a_grown_ring_keeps_the_data_of_2b1d859() {
    super::check_data_of_2b1d859(&Cluster::grown("2b1d859/quorum.tar.gz"));
}

#[test]
fn a_grown_ring_keeps_the_data_of_dcd9321() {
    super::check_data_of_dcd9321(&Cluster::grown("dcd9321/quorum.tar.gz"));
}

#[test]
fn a_grown_ring_keeps_the_data_of_ce54385() {
    super::check_data_of_ce54385(&Cluster::grown("ce54385/quorum.tar.gz"));
}

#[test]
fn a_grown_ring_keeps_the_data_of_295c796() {
    super::check_data_of_295c796(&Cluster::grown("295c796/quorum.tar.gz"));
}
