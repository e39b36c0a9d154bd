//! An example of `docs/remote-actors.md`.

use actix::prelude::*;
use serde::{Deserialize, Serialize};
use simpledynamo::{Ring, remote_actor};

struct Visits(u64);

impl Actor for Visits {
    type Context = Context<Self>;
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Add(u64);

impl Handler<Add> for Visits {
    type Result = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Context<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

remote_actor!(Visits: Add); // the messages that other nodes may send

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut nodes = Vec::new();
    for id in [5554, 5556, 5558, 5560, 5562] {
        nodes.push(Ring::open("cluster.toml")?.actor("visits", |_ring, _node| Visits(0)).join(id)?);
    }
    let visits = nodes[0].actor::<Visits>("visits", 5558);
    visits.do_send(Add(1))?;
    assert_eq!(visits.send(Add(1)).await?, 2);
    for (node, reply) in nodes[0].multicast::<Visits>("visits").send(Add(0)).await? {
        println!("node {node}: {}", reply?);
    }
    Ok(())
}
