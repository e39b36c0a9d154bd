//! An example of `docs/topics.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Published, Topic, entity, harness::Simulation};

const SALES: Topic<u64> = Topic::new("sales").retain(1_000);

#[derive(Default, Serialize, Deserialize)]
struct Revenue { cents: u64, is_incomplete: bool }
#[derive(Serialize, Deserialize)]
struct Follow(String);
type Sale = Published<u64>;

impl Handle<Follow> for Revenue {
    type Reply = ();
    fn handle(&mut self, Follow(shop): Follow, cx: &mut Cx<Self>) {
        cx.subscribe(SALES, &shop);
    }
}

impl Handle<Sale> for Revenue {
    type Reply = ();
    fn handle(&mut self, sale: Sale, _: &mut Cx<Self>) {
        match sale.message {
            Ok(cents) => self.cents += cents,
            Err(_gap) => self.is_incomplete = true,
        }
    }
}

entity!(Revenue as "revenue": Follow, Sale);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut t = Simulation::new().with::<Revenue>().start(1)?.strict();
    let ring = t.ring(5554); // in production, the result of `join` or `visit`
    t.block_on(ring.get::<Revenue>("all").ask(Follow("oslo".to_owned())))??;

    let sales = ring.topic(SALES, "oslo");
    t.block_on(sales.publish(999))??;
    assert_eq!(t.block_on(async { sales.subscribe_after(0).next().await })??, (1, 999));
    assert_eq!(t.finish()?.get::<Revenue>("all").cents, 999);
    Ok(())
}

#[test]
fn passes() {
    main().unwrap();
}
