//! An example of `docs/entity-tests.md`.

use simpledynamo::harness::{Failure, Mix, message::{Accept, Accepted}, ms, sim};

fn main() -> Result<(), Failure> {
    let mut t = sim(7).strict();
    t.link("5558", "5560").only::<Accept>().drop_first(2);
    t.crash_when(|e| e.received::<Accepted>().at("5558").nth(20));
    t.after(ms(200), |t| t.restart("5558").keep_disk());
    let history = t.clients(5).run(Mix::default()).operations(200)?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
fn passes() {
    main().unwrap();
}
