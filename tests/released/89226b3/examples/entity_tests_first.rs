//! An example of `docs/entity-tests.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, entity, harness::{Failure, HandlerTest, Simulation, events::on}};
use std::error::Error;

#[derive(Default, Serialize, Deserialize)]
struct Account(i64);
#[derive(Serialize, Deserialize)]
struct Change(i64);

impl Handle<Change> for Account {
    type Reply = i64;
    fn handle(&mut self, Change(amount): Change, _: &mut Cx<Self>) -> i64 {
        self.0 += amount;
        self.0
    }
}

entity!(Account as "account": Change);

fn handler_by_itself() {
    let mut account = HandlerTest::new("ann", Account(5));
    let (balance, effects) = account.handle(Change(-3)).unwrap();
    assert_eq!(balance, 2);
    assert!(effects.is_empty());
}

fn generated_faults() -> Result<(), Failure> {
    Simulation::new()
        .with::<Account>()
        .sessions(6, |ring, mut rng| async move {
            let [from, to] = [0; 2].map(|_| ring.get::<Account>(rng.below(3).to_string()));
            ring.atomically((from.call(Change(-5)), to.call(Change(5)))).await?;
            Ok(())
        })
        .invariant("no money is lost", |entities| {
            entities.all::<Account>().values().map(|account| account.0).sum::<i64>() == 0
        })
        .seeds(1..=3)
        .run()
}

fn scripted_scenario() -> Result<(), Box<dyn Error>> {
    let mut t = Simulation::new().with::<Account>().start(7)?.strict();
    let account = t.ring(5554).get::<Account>("ann");
    t.crash_after(5554, on::<Change>());
    assert_eq!(t.block_on(account.ask(Change(50)))??, 50);
    assert_eq!(t.finish()?.get::<Account>("ann").0, 50);
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    handler_by_itself();
    generated_faults()?;
    scripted_scenario()
}

#[test]
fn passes() {
    main().unwrap();
}
