//! An example of `docs/actors.md`.

use serde::{Deserialize, Serialize};
use simpledynamo::{Answer, Cx, Handle, JobCx, entity};
use std::{process::ExitCode, time::Duration};

#[derive(Default, Serialize, Deserialize)]
struct Stock { reserved: u32 }
#[derive(Serialize, Deserialize)]
struct Reserve;

impl Handle<Reserve> for Stock {
    type Reply = ();
    fn handle(&mut self, _: Reserve, cx: &mut Cx<Self>) {
        self.reserved += 1;
        if self.reserved > 100 {
            cx.refuse("sold out"); // discards the change
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Order { tries: u32 }
#[derive(Serialize, Deserialize)]
struct Place;
type Reserved = Answer<Stock, Reserve>;

impl Handle<Place> for Order {
    type Reply = ();
    fn handle(&mut self, _: Place, cx: &mut Cx<Self>) {
        self.tries += 1;
        cx.ask::<Stock, _>("cup", Reserve);
    }
}

impl Handle<Reserved> for Order {
    type Reply = ();
    fn handle(&mut self, answer: Reserved, cx: &mut Cx<Self>) {
        match answer.reply {
            Ok(()) => cx.job("mail", cx.key.clone()),
            Err(_) => cx.after(Duration::from_secs(60), Place),
        }
    }
}

entity!(Stock as "stock": Reserve);
entity!(Order as "order": Place, Reserved);

async fn mail(order: String, cx: JobCx) -> std::io::Result<()> {
    println!("mail {} confirms order {order}", cx.id);
    Ok(())
}

fn main() -> ExitCode {
    simpledynamo::program().with::<Stock>().with::<Order>().job("mail", mail).main()
}
