//! An example of `docs/entity-tests.md`.

use simpledynamo::{harness::{Failure, events::*, sim}, types::{Outcome, Reply}};

fn main() -> Result<(), Failure> {
    let mut t = sim(7).strict();
    t.hold(on::<Accept>().from("5558/coordinator").to("5562/replica"));
    t.crash_after("5558", on::<Accept>().to("5560/replica"));
    assert_eq!(t.client("5554").incr("greeting")?, Outcome::Reply(Reply::Int(1))); // applied once
    t.assert_order([
        on::<Crashed>().to("5558"),
        on::<TimedOut>().from("5554/router").to("5554/detector"),
        on::<LivenessChanged>().from("5554/detector").to("5554/router"),
        on::<Answer>().from("5560/coordinator").key("greeting"), // the successor
    ])
}

#[test]
fn passes() {
    main().unwrap();
}
