//! An example of `docs/entity-tests.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, entity, harness::{Failure, Simulation, ms, sleep}};

#[derive(Default, Serialize, Deserialize)]
struct OldCounter { count: u64 }
#[derive(Default, Serialize, Deserialize)]
struct Counter { count: u64, limit: Option<u64> }
#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Handle<Add> for OldCounter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 { self.count += n; self.count }
}

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 { self.count += n; self.count }
}

entity!(OldCounter as "counter": Add);
entity!(Counter as "counter": Add);

fn main() -> Result<(), Failure> {
    Simulation::new()
        .with::<OldCounter>()
        .upgrade_to(Simulation::new().with::<Counter>())
        .roll_back()
        .sessions(4, |ring, _| async move {
            for _ in 0..10 {
                ring.get::<OldCounter>("a").tell(Add(1))?;
                sleep(ms(500)).await;
            }
            Ok(())
        })
        .at_end("nothing is lost", |entities| entities.get::<Counter>("a").count == 40)
        .seeds(1..=4)
        .run()
}

#[test]
#[ignore = "long tier"]
fn passes() {
    main().unwrap();
}
