//! `shop node ID` runs one node. `shop ask` runs 32 clients, and checks that each message is
//! applied once although nodes die.

use shop::{Add, Counter, Fill, Get, IsOpen, Order, Place, Session, Stock, Touch};
use simpledynamo::{Failed, Joining, Ring};
use std::{env, error::Error, time::Duration};
use tokio::{task::JoinSet, time::sleep};

const CLIENTS: u64 = 32;
const MESSAGES: u64 = 100;
const ORDERS: u32 = 40;
const STOCK: u32 = 60;
const PAUSE: Duration = Duration::from_millis(20);

fn ring() -> Result<Joining, Box<dyn Error>> {
    let ring = Ring::open("cluster.toml")?;
    Ok(ring.with::<Counter>().with::<Session>().with::<Order>().with::<Stock>())
}

/// Retries until there is a reply. The message must be idempotent or have an id.
async fn retry<R>(ask: impl AsyncFn() -> Result<R, Failed>) -> R {
    loop {
        match ask().await {
            Ok(reply) => return reply,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn ask() -> Result<(), Box<dyn Error>> {
    let ring = ring()?.visit()?;
    let run = std::process::id();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let ring = ring.clone();
        clients.spawn(async move {
            for n in 0..MESSAGES {
                let id = format!("{run}-{client}-{n}");
                while ring.get::<Counter>("home").once(&id).ask(Add(1)).await.is_err() {
                    sleep(PAUSE).await;
                }
                if (client, n) == (0, 10) {
                    println!("under way");
                }
            }
        });
    }
    while clients.join_next().await.transpose()?.is_some() {}
    let counted = retry(async || ring.get::<Counter>("home").look(Get).await).await;
    println!("counted {counted} of {}", CLIENTS * MESSAGES);

    let session = ring.get::<Session>("ann");
    retry(async || session.ask(Touch).await).await;
    println!("session open: {}", retry(async || session.look(IsOpen).await).await);
    while retry(async || session.look(IsOpen).await).await {
        sleep(PAUSE).await;
    }
    println!("session open: false");

    retry(async || ring.get::<Stock>("cup").once("fill").ask(Fill(STOCK)).await).await;
    let order = |n| ring.get::<Order>(format!("{n}"));
    for n in 0..ORDERS {
        retry(async || order(n).ask(Place { item: "cup".to_owned(), n: 3 }).await).await;
    }
    let mut shipped = 0;
    for n in 0..ORDERS {
        shipped += loop {
            match retry(async || order(n).look(Get).await).await {
                Order::Shipped(n) => break n,
                Order::Refused => break 0,
                Order::New | Order::Waiting(_) => sleep(PAUSE).await,
            }
        };
    }
    let left = retry(async || ring.get::<Stock>("cup").look(Get).await).await;
    println!("shipped {shipped}, left {left}, of {STOCK}");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["node", id] => {
            let _ring = ring()?.join(id.parse()?)?;
            println!("{id} is up");
            std::future::pending().await
        }
        ["ask"] => ask().await,
        _ => Err("usage: shop node ID | shop ask".into()),
    }
}
