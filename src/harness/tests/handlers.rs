//! Handlers without a cluster.

use super::shop::{Ledger, ORDERS, Order, Record, Restock, new, old};
use crate::{
    Answer, Cx, Handle, Look, Published, entity,
    harness::{HandlerTest, ms},
};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: u64,
    #[serde(skip)]
    is_cached: bool,
}
#[derive(Serialize, Deserialize)]
struct Add(u64);
#[derive(Serialize, Deserialize)]
struct Draw;
type Ordered = Published<(u64, u64)>;
type Recorded = Answer<Ledger, Record>;

impl Handle<Add> for Cart {
    type Reply = u64;
    fn handle(&mut self, Add(items): Add, cx: &mut Cx<Self>) -> u64 {
        self.items += items;
        self.is_cached = true;
        if self.items > 9 {
            cx.refuse("full");
        }
        cx.ask::<Ledger, Record>("carts", Record(items));
        cx.repeat_timer("refill", ms(50), Add(1));
        cx.end_after(ms(900));
        cx.log(format!("{} at {}", cx.key, cx.now));
        self.items
    }
}

impl Handle<Recorded> for Cart {
    type Reply = ();
    fn handle(&mut self, answer: Recorded, cx: &mut Cx<Self>) {
        if answer.reply.is_ok() {
            cx.cancel_timer("refill");
            cx.end();
        }
    }
}

impl Handle<Ordered> for Cart {
    type Reply = ();
    fn handle(&mut self, ordered: Ordered, cx: &mut Cx<Self>) {
        cx.unsubscribe(ORDERS, &ordered.name);
        cx.subscribe(ORDERS, "b");
        cx.subscribe_after(ORDERS, "c", ordered.position);
    }
}

impl Look<Draw> for Cart {
    type Reply = u64;
    fn look(&self, _: Draw, cx: &Cx<Self>) -> u64 {
        cx.random()
    }
}

entity!(Cart as "cart": Add, Draw, Recorded, Ordered);

#[test]
fn subscriptions_are_effects_and_no_timers() {
    let topic = "orders".to_owned();
    let ordered = Ordered { message: Ok((7, 1)), topic, name: "a".to_owned(), position: 4 };
    let ((), effects) = HandlerTest::new("ann", Cart::default()).handle(ordered).unwrap();
    assert_eq!(effects.subscribed(ORDERS), [("b".to_owned(), None), ("c".to_owned(), Some(4))]);
    assert!(effects.unsubscribes(ORDERS, "a") && !effects.unsubscribes(ORDERS, "b"));
    assert!(effects.timers::<Ordered>().is_empty());
}

#[test]
fn effects_are_typed() {
    let mut shop = HandlerTest::new("a", old::Shop { orders: vec![3] });
    let ((), effects) = shop.handle(Restock(2)).unwrap();
    assert_eq!(shop.state.orders, [3, 2]);
    assert_eq!(effects.sent::<Ledger, Record>(), [("sold".to_owned(), Record(2))]);
    assert!(effects.asked::<Ledger, Record>().is_empty());
    assert!(effects.sent::<old::Shop, Order>().is_empty());
    assert_eq!(effects.published(ORDERS), [("all".to_owned(), (2, 1))]);
    assert_eq!(effects.jobs::<old::Parcel>("parcel")[0].order, 2);
    assert_eq!(effects.timers::<Restock>()[0].message.0, 1);
    assert!(effects.timers::<Order>().is_empty());
}

#[test]
fn an_entity_asks_and_ends_with_the_answer() {
    let mut cart = HandlerTest::new("ann", Cart::default());
    cart.now = 70;
    let (items, effects) = cart.handle(Add(2)).unwrap();
    assert_eq!((items, cart.state.is_cached), (2, false));
    assert_eq!(effects.logged(), ["ann at 70"]);
    assert_eq!(effects.ends_after(), Some(ms(900)));
    let timer = effects.timers::<Add>().remove(0);
    assert_eq!((timer.name.as_deref(), timer.after, timer.repeats), (Some("refill"), ms(50), true));
    assert!(!effects.cancels_timer("refill") && !effects.cancels_end() && !effects.is_empty());

    let (from, message) = effects.asked::<Ledger, Record>().remove(0);
    let ((), effects) = cart.handle(Recorded { from, message, reply: Ok(()) }).unwrap();
    assert!(effects.ends() && effects.cancels_timer("refill"));
    assert_eq!(cart.state.items, 0);
}

#[test]
fn a_refusal_keeps_the_state() {
    let mut cart = HandlerTest::new("ann", Cart { items: 8, is_cached: false });
    assert_eq!(cart.handle(Add(2)).unwrap_err(), "full");
    assert_eq!(cart.state.items, 8);
}

#[test]
fn the_seed_determines_random_numbers() {
    let mut cart = HandlerTest::new("ann", Cart::default());
    let first = cart.look(Draw);
    assert_ne!(cart.look(Draw), first);
    cart.seed = 1;
    assert_eq!(cart.look(Draw), first);
}

#[test]
fn a_job_keeps_its_names_beside_another_version_of_its_function() {
    simpledynamo_actors::entity::register_job::<old::Parcel>("parcel");
    simpledynamo_actors::entity::register_job::<String>("parcel");
    let (_, effects) = HandlerTest::new("a", old::Shop::default()).handle(Order(7)).unwrap();
    assert_eq!(effects.jobs::<new::Parcel>("parcel")[0].order, 7);
}
