//! A cluster whose nodes have two edits of a state's type, with the same version.

use crate::{
    IDS, runtime,
    support::{LocalNodes, RespConnection},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Joining, Ring, entity};

#[derive(Default, Serialize, Deserialize)]
struct Old {
    visits: u64,
}
#[derive(Default, Serialize, Deserialize)]
struct New {
    #[serde(default)]
    coins: u64,
    visits: u64,
}
#[derive(Serialize, Deserialize)]
struct Visit;
#[derive(Serialize, Deserialize)]
struct Pay;

impl Handle<Visit> for Old {
    type Reply = u64;
    fn handle(&mut self, _: Visit, _: &mut Cx<Self>) -> u64 {
        self.visits += 1;
        self.visits
    }
}

impl Handle<Visit> for New {
    type Reply = u64;
    fn handle(&mut self, _: Visit, _: &mut Cx<Self>) -> u64 {
        self.visits += 1;
        self.visits
    }
}

impl Handle<Pay> for New {
    type Reply = u64;
    fn handle(&mut self, _: Pay, _: &mut Cx<Self>) -> u64 {
        self.coins += 10;
        self.coins
    }
}

entity!(Old as "user": Visit);
entity!(New as "user": Visit, Pay);

#[test]
fn an_added_field_survives_a_rolling_upgrade_and_a_rollback_names_it() {
    let cluster = LocalNodes::configure(&IDS, "");
    let open = || open(&cluster);
    let mut nodes = Vec::from(IDS.map(|id| open().with::<Old>().join(id).unwrap()));
    let runtime = runtime();
    let visit = |ring: &Ring| runtime.block_on(ring.get::<Old>("a").ask(Visit));
    assert_eq!(visit(&nodes[0]), Ok(1));
    let replicas = RespConnection::to(cluster.client_port("5554")).lines("DYNAMO WHERE user/a");
    let last: u32 = replicas[2][1..].parse().unwrap();
    drop(nodes.remove(IDS.iter().position(|id| *id == last).unwrap()));

    let upgraded = open().with::<New>().join(last).unwrap();
    let pay = || runtime.block_on(upgraded.get::<New>("a").ask(Pay));
    assert_eq!([pay(), visit(&upgraded), pay()], [Ok(10), Ok(2), Ok(20)]);
    drop(upgraded);

    let why = visit(&open().with::<Old>().join(last).unwrap()).unwrap_err().to_string();
    assert!(why.contains("the type lacks the stored field `coins`"), "{why}");
}

fn open(cluster: &LocalNodes) -> Joining {
    Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.dir.path())
}

#[test]
fn a_state_that_uses_no_added_field_survives_a_rollback() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let runtime = runtime();
    let visit = |ring: Ring| runtime.block_on(ring.get::<Old>("a").ask(Visit));
    assert_eq!(visit(open(&cluster).with::<New>().join(1).unwrap()), Ok(1));
    assert_eq!(visit(open(&cluster).with::<Old>().join(1).unwrap()), Ok(2));
}

#[test]
fn status_names_the_field_that_a_program_lacks() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let runtime = runtime();
    let canary = open(&cluster).with::<New>().join(1).unwrap();
    assert_eq!(runtime.block_on(canary.get::<New>("a`secret`").ask(Pay)), Ok(10));
    drop(canary);

    let node = open(&cluster).with::<Old>().join(1).unwrap();
    runtime.block_on(node.get::<Old>("a`secret`").ask(Visit)).unwrap_err();
    let line = "1: could not handle user/Visit: its program lacks the field or variant `coins`";
    cluster.until("status", |text| text.contains(line));
}
