//! Orders that reserve stock: two entities that exchange messages.
//!
//! ```console
//! $ cargo run --example orders
//! ```
//!
//! Ten orders of three items each compete for a stock of twenty. Six are shipped, and two items
//! remain.

#![allow(clippy::print_stdout, reason = "an example prints its results")]

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Look, Ring, entity};
use std::{error::Error, time::Duration};
use tokio::time::sleep;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Order {
    #[default]
    New,
    Waiting(u32),
    Shipped(u32),
    Refused,
}

#[derive(Default, Serialize, Deserialize)]
struct Stock(u32);

#[derive(Serialize, Deserialize)]
struct Place {
    item: String,
    pieces: u32,
}
#[derive(Serialize, Deserialize)]
struct Reserve {
    order: String,
    pieces: u32,
}
#[derive(Serialize, Deserialize)]
struct Reserved(bool);
#[derive(Serialize, Deserialize)]
struct Fill(u32);
#[derive(Serialize, Deserialize)]
struct Get;

impl Handle<Place> for Order {
    type Reply = ();
    fn handle(&mut self, Place { item, pieces }: Place, cx: &mut Cx<Self>) {
        if *self == Order::New {
            *self = Order::Waiting(pieces);
            let order = cx.key.clone();
            // The message is sent only if this state change commits.
            cx.send::<Stock, _>(&item, Reserve { order, pieces });
        }
    }
}

impl Handle<Reserve> for Stock {
    type Reply = ();
    fn handle(&mut self, Reserve { order, pieces }: Reserve, cx: &mut Cx<Self>) {
        let enough = self.0 >= pieces;
        if enough {
            self.0 -= pieces;
        }
        cx.send::<Order, _>(&order, Reserved(enough));
    }
}

impl Handle<Reserved> for Order {
    type Reply = ();
    fn handle(&mut self, Reserved(enough): Reserved, _: &mut Cx<Self>) {
        if let Order::Waiting(pieces) = *self {
            *self = if enough { Order::Shipped(pieces) } else { Order::Refused };
        }
    }
}

impl Handle<Fill> for Stock {
    type Reply = u32;
    fn handle(&mut self, Fill(pieces): Fill, _: &mut Cx<Self>) -> u32 {
        self.0 += pieces;
        self.0
    }
}

impl Look<Get> for Order {
    type Reply = Order;
    fn look(&self, _: Get, _: &Cx<Self>) -> Order {
        self.clone()
    }
}

impl Look<Get> for Stock {
    type Reply = u32;
    fn look(&self, _: Get, _: &Cx<Self>) -> u32 {
        self.0
    }
}

entity!(Order as "order": Place, Reserved, Get);
entity!(Stock as "stock": Fill, Reserve, Get);

/// Starts all nodes of the built-in cluster in this process.
fn join() -> Result<Vec<Ring>, Box<dyn Error>> {
    let join = |id| Ring::open("cluster.toml")?.with::<Order>().with::<Stock>().join(id);
    Ok([5554, 5556, 5558, 5560, 5562].into_iter().map(join).collect::<Result<_, _>>()?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = join()?;
    let [ring, ..] = &nodes[..] else { return Ok(()) };
    let cups = ring.get::<Stock>("cup");
    println!("{} cups in stock", cups.ask(Fill(20)).await?);
    let run = std::process::id();
    let order = |number| ring.get::<Order>(format!("{run}-{number}"));
    for number in 1..=10 {
        order(number).ask(Place { item: "cup".to_owned(), pieces: 3 }).await?;
    }
    for number in 1..=10 {
        let end = loop {
            match order(number).look(Get).await? {
                Order::New | Order::Waiting(_) => sleep(Duration::from_millis(10)).await,
                end => break end,
            }
        };
        println!("order {number}: {end:?}");
    }
    println!("{} cups left", cups.look(Get).await?);
    Ok(())
}
