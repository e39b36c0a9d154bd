//! An example of `README.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, entity, harness::{Simulation, events::on}};

#[derive(Default, Serialize, Deserialize)]
struct Account(u64);
#[derive(Serialize, Deserialize)]
struct Deposit(u64);

impl Handle<Deposit> for Account {
    type Reply = u64;
    fn handle(&mut self, Deposit(cents): Deposit, _: &mut Cx<Self>) -> u64 {
        self.0 += cents;
        self.0
    }
}
entity!(Account as "account": Deposit);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut t = Simulation::new().with::<Account>().start(7)?;
    let account = t.ring(5554).get::<Account>("ann");
    t.crash_after(5554, on::<Deposit>()); // the test fails if this crash never happens
    assert_eq!(t.block_on(account.ask(Deposit(50)))??, 50); // repeated at another node
    assert_eq!(t.finish()?.get::<Account>("ann").0, 50); // and applied once
    Ok(())
}

#[test]
fn passes() {
    main().unwrap();
}
