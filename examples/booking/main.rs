//! Ticket booking: seat holds that expire, a payment job, and an atomic exchange of two seats.
//!
//! ```console
//! $ cargo run --example booking   # all five nodes in one process
//! $ cargo test --example booking  # the same code in simulated time, with crashes
//! ```

#![allow(clippy::print_stdout, reason = "an example prints its results")]

mod entities;
mod office;
#[cfg(test)]
mod tests;

use entities::{Customer, Seat};
use office::{book, charge, exchange, refund};
use simpledynamo::{JoinError, Ring};
use std::error::Error;

fn join(id: u32) -> Result<Ring, JoinError> {
    let joining = Ring::open("cluster.toml")?.with::<Seat>().with::<Customer>();
    joining.job("charge", charge).job("refund", refund).join(id)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = [5554, 5556, 5558, 5560, 5562].into_iter().map(join);
    let nodes: Vec<Ring> = nodes.collect::<Result<_, _>>()?;
    let [ring, ..] = &nodes[..] else { return Ok(()) };

    // The nodes keep their data, so an earlier run has left its bookings.
    for seat in ["A1", "A2"] {
        ring.get::<Seat>(seat).delete().await?;
    }
    for customer in ["ann", "bob", "cat"] {
        ring.get::<Customer>(customer).delete().await?;
    }

    // Cat first wants Ann's seat. Bob pays too late, so his seat becomes free again.
    for (customer, seat) in [("ann", "A1"), ("cat", "A1"), ("bob", "A2"), ("cat", "A2")] {
        let result = if book(ring, customer, seat).await? { "gets" } else { "does not get" };
        println!("{customer} {result} {seat}");
    }
    exchange(ring, ("ann", "A1"), ("cat", "A2")).await?;
    println!("ann and cat exchange their seats");
    for seat in ["A1", "A2"] {
        println!("{seat}: {:?}", ring.get::<Seat>(seat).watch().changed().await?);
    }
    Ok(())
}
