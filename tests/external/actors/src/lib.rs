//! Entities of an external program: a counter, a session with a timer, an order and its stock.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Look, entity};
use std::time::Duration;

#[derive(Default, Serialize, Deserialize)]
pub struct Counter(pub u64);
#[derive(Serialize, Deserialize)]
pub struct Add(pub u64);
#[derive(Serialize, Deserialize)]
pub struct Get;

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

impl Look<Get> for Counter {
    type Reply = u64;
    fn look(&self, _: Get, _: &Cx<Self>) -> u64 {
        self.0
    }
}

entity!(Counter as "counter": Add, Get);

/// A session closes after this long without a `Touch`.
pub const IDLE: Duration = Duration::from_secs(2);

#[derive(Default, Serialize, Deserialize)]
pub struct Session {
    last: u64,
    open: bool,
}
#[derive(Serialize, Deserialize)]
pub struct Touch;
#[derive(Serialize, Deserialize)]
pub struct Check;
#[derive(Serialize, Deserialize)]
pub struct IsOpen;

impl Handle<Touch> for Session {
    type Reply = ();
    fn handle(&mut self, _: Touch, cx: &mut Cx<Self>) {
        if !self.open {
            cx.after(IDLE, Check);
        }
        (self.last, self.open) = (cx.now, true);
    }
}

impl Handle<Check> for Session {
    type Reply = ();
    fn handle(&mut self, _: Check, cx: &mut Cx<Self>) {
        let left = (self.last + IDLE.as_millis() as u64).saturating_sub(cx.now);
        if left > 0 {
            return cx.after(Duration::from_millis(left), Check);
        }
        self.open = false;
    }
}

impl Look<IsOpen> for Session {
    type Reply = bool;
    fn look(&self, _: IsOpen, _: &Cx<Self>) -> bool {
        self.open
    }
}

entity!(Session as "session": Touch, Check, IsOpen);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Order {
    #[default]
    New,
    Waiting(u32),
    Shipped(u32),
    Refused,
}
#[derive(Default, Serialize, Deserialize)]
pub struct Stock(u32);
#[derive(Serialize, Deserialize)]
pub struct Place {
    pub item: String,
    pub n: u32,
}
#[derive(Serialize, Deserialize)]
pub struct Reserve {
    order: String,
    n: u32,
}
#[derive(Serialize, Deserialize)]
pub struct Reserved(bool);
#[derive(Serialize, Deserialize)]
pub struct Fill(pub u32);

impl Handle<Place> for Order {
    type Reply = ();
    fn handle(&mut self, Place { item, n }: Place, cx: &mut Cx<Self>) {
        if *self == Order::New {
            *self = Order::Waiting(n);
            let order = cx.key.clone();
            cx.send::<Stock, _>(&item, Reserve { order, n });
        }
    }
}

impl Handle<Reserve> for Stock {
    type Reply = ();
    fn handle(&mut self, Reserve { order, n }: Reserve, cx: &mut Cx<Self>) {
        let enough = self.0 >= n;
        if enough {
            self.0 -= n;
        }
        cx.send::<Order, _>(&order, Reserved(enough));
    }
}

impl Handle<Reserved> for Order {
    type Reply = ();
    fn handle(&mut self, Reserved(yes): Reserved, _: &mut Cx<Self>) {
        if let Order::Waiting(n) = *self {
            *self = if yes { Order::Shipped(n) } else { Order::Refused };
        }
    }
}

impl Handle<Fill> for Stock {
    type Reply = u32;
    fn handle(&mut self, Fill(n): Fill, _: &mut Cx<Self>) -> u32 {
        self.0 += n;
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
entity!(Stock as "stock": Reserve, Fill, Get);
