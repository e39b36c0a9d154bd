//! A program in several versions: a shop that records, publishes and ships each order.

use crate::{
    Cx, Failed, Handle, JobCx, Topic, entity,
    harness::{Entities, Simulation, ms, sleep},
    remote_actor,
};
use actix::{Actor, AsyncContext, Context, Handler, Message};
use serde::{Deserialize, Serialize};

/// An order, and the release that has taken it.
pub(super) const ORDERS: Topic<(u64, u64)> = Topic::new("orders");

/// The reply is the release.
#[derive(Serialize, Deserialize)]
pub(super) struct Order(pub(super) u64);
/// Places the orders from this number down to 1, one per second.
#[derive(Serialize, Deserialize)]
pub(super) struct Restock(pub(super) u64);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ledger(pub(super) Vec<u64>);
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Record(pub(super) u64);

impl Handle<Record> for Ledger {
    type Reply = ();
    fn handle(&mut self, Record(order): Record, _: &mut Cx<Self>) {
        self.0.push(order);
    }
}

entity!(Ledger as "ledger": Record);

pub(super) struct Clerk {
    pub(super) release: u64,
    pub(super) is_busy: bool,
}

impl Actor for Clerk {
    type Context = Context<Self>;
}

/// Keeps a clerk busy for a second. The reply is the release.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "u64")]
pub(super) struct Serve;

impl Handler<Serve> for Clerk {
    type Result = u64;
    fn handle(&mut self, _: Serve, ctx: &mut Context<Self>) -> u64 {
        self.is_busy = true;
        ctx.run_later(ms(1_000), |clerk, _| clerk.is_busy = false);
        self.release
    }
}

remote_actor!(Clerk: Serve);

/// Records an order at least once, in the ledger of the release that runs the job.
async fn ship(order: u64, release: u64, cx: JobCx) -> Result<(), Failed> {
    let ledger = cx.ring.get::<Ledger>(format!("shipped-{release}"));
    while ledger.ask(Record(order)).await.is_err() {
        sleep(ms(500)).await;
    }
    Ok(())
}

/// The code that all versions share, for the module's own `Shop` and `Parcel`.
macro_rules! program {
    ($release:literal) => {
        impl Handle<Order> for Shop {
            type Reply = u64;
            fn handle(&mut self, Order(order): Order, cx: &mut Cx<Self>) -> u64 {
                self.orders.push(order);
                cx.send::<Ledger, _>("sold", Record(order));
                cx.publish(ORDERS, "all", (order, $release));
                cx.job("parcel", Parcel { order, weight: 99 });
                $release
            }
        }

        impl Handle<Restock> for Shop {
            type Reply = ();
            fn handle(&mut self, Restock(order): Restock, cx: &mut Cx<Self>) {
                <Shop as Handle<Order>>::handle(self, Order(order), cx);
                if order > 1 {
                    cx.after(ms(1_000), Restock(order - 1));
                }
            }
        }

        pub(crate) fn program() -> Simulation {
            Simulation::new()
                .with::<Shop>()
                .with::<Ledger>()
                .job("parcel", |parcel: Parcel, cx| ship(parcel.order, $release, cx))
                .actor("clerk", |_, _| Clerk { release: $release, is_busy: false })
        }

        pub(crate) fn orders(entities: &Entities) -> Vec<u64> {
            entities.get::<Shop>("a").orders
        }
    };
}

pub(super) mod old {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Shop {
        pub(crate) orders: Vec<u64>,
    }
    #[derive(Serialize, Deserialize)]
    pub(crate) struct Parcel {
        pub(crate) order: u64,
        pub(crate) weight: u64,
    }

    entity!(Shop as "shop": Order, Restock);
    program!(1);
}

/// Adds a field and a message, and reorders the fields of the job.
pub(super) mod new {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Shop {
        orders: Vec<u64>,
        #[serde(default)]
        discount: u64,
    }
    #[derive(Serialize, Deserialize)]
    pub(crate) struct Parcel {
        weight: u64,
        pub(crate) order: u64,
    }
    #[derive(Serialize, Deserialize)]
    pub(crate) struct Discount(pub(crate) u64);

    impl Handle<Discount> for Shop {
        type Reply = ();
        fn handle(&mut self, Discount(discount): Discount, _: &mut Cx<Self>) {
            self.discount = discount;
        }
    }

    entity!(Shop as "shop": Order, Restock, Discount);
    program!(2);
}

/// Has a migration that loses the first order.
pub(super) mod lossy {
    use super::{old::Parcel, *};

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Shop {
        orders: Vec<u64>,
    }

    fn migrate(_: u64, state: &[u8]) -> Option<Shop> {
        let shop: old::Shop = entity::decode(state).ok()?;
        Some(Shop { orders: shop.orders.into_iter().skip(1).collect() })
    }

    entity!(Shop as "shop", version 2, from migrate: Order, Restock);
    program!(2);
}

/// Has the state of the old version, but drops the timers that it finds.
pub(super) mod forgetful {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Shop {
        orders: Vec<u64>,
    }

    impl Handle<Restock> for Shop {
        type Reply = ();
        fn handle(&mut self, _: Restock, _: &mut Cx<Self>) {}
    }

    entity!(Shop as "shop": Restock);
}
