//! Tells, atomic calls, listings and deletion, from a node and from a client.

use crate::{
    IDS, joining,
    support::{LocalNodes, runtime},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, Look, Ring, entity};

#[derive(Default, Serialize, Deserialize)]
struct Log(Vec<u32>);
/// Is refused if the number is 0.
#[derive(Serialize, Deserialize)]
struct Push(u32);
#[derive(Serialize, Deserialize)]
struct Read;

impl Handle<Push> for Log {
    type Reply = usize;
    fn handle(&mut self, Push(number): Push, cx: &mut Cx<Self>) -> usize {
        if number == 0 {
            cx.refuse("zero");
        }
        self.0.push(number);
        self.0.len()
    }
}

impl Look<Read> for Log {
    type Reply = Vec<u32>;
    fn look(&self, _: Read, _: &Cx<Self>) -> Vec<u32> {
        self.0.clone()
    }
}

// A listing must take the name literally, not as a pattern.
entity!(Log as "log[*]": Push, Read);

async fn use_references(ring: &Ring) -> Result<(), Failed> {
    let (a, b) = (ring.get::<Log>("a"), ring.get::<Log>("b"));
    for number in (1..100).chain([0]).chain(100..200) {
        a.tell(Push(number))?;
    }
    assert_eq!(a.look(Read).await?, Vec::from_iter(1..200));
    assert_eq!(
        ring.flush().await,
        Err(Failed::NotHandled("REFUSED log[*]/a: its handler refuses: zero".to_owned()))
    );
    ring.flush().await?;

    assert!(matches!(
        ring.atomically((b.call(Push(1)), a.call(Push(0)))).await,
        Err(Failed::NotHandled(_))
    ));
    assert_eq!(ring.list::<Log>().all().await?, ["a"]);
    assert_eq!(ring.atomically((b.call(Push(1)), a.call(Push(1)))).await?, (1, 200));
    assert_eq!(ring.list::<Log>().all().await?, ["a", "b"]);

    assert_eq!((a.delete().await?, a.delete().await?, b.delete().await?), (true, false, true));
    assert_eq!(ring.list::<Log>().next().await?, None);
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn nodes_and_clients_have_the_same_interface() -> Result<(), Failed> {
    let cluster = LocalNodes::configure(&IDS, "");
    let nodes = IDS.map(|id| joining(&cluster).with::<Log>().join(id).unwrap());
    let client = || joining(&cluster).visit().unwrap();
    runtime().block_on(async {
        // A node waits until the cluster has started, but a client does not.
        for node in &nodes {
            node.get::<Log>("a").look(Read).await?;
        }
        use_references(&nodes[1]).await?;
        use_references(&client()).await?;

        // The client ends at once, and must wait for its message.
        client().get::<Log>("last").tell(Push(7))?;
        assert_eq!(nodes[0].get::<Log>("last").look(Read).await?, [7]);
        Ok(())
    })
}
