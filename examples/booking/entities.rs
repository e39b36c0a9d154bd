//! The entities: seats, and the customers who book them.
//!
//! A customer holds a seat, pays, and then buys it. The hold expires if the payment is slow. The
//! seat may then go to another customer, and the late payment is refunded.

use serde::{Deserialize, Serialize};
use simpledynamo::{Answer, Cx, Handle, entity};
use std::time::Duration;

/// How long a seat waits for its payment.
pub(crate) const HOLD: Duration = Duration::from_secs(2);

/// A seat, with the name of its customer.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Seat {
    #[default]
    Free,
    Held(String),
    Sold(String),
}

/// Holds the seat for a customer. The reply tells whether it was free.
#[derive(Serialize, Deserialize)]
pub(crate) struct Hold(pub(crate) String);
#[derive(Serialize, Deserialize)]
pub(crate) struct Expire;
/// Sells the seat to a customer. The reply tells whether that customer still held it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Sell(pub(crate) String);
#[derive(Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: String,
    pub(crate) to: String,
}

impl Handle<Hold> for Seat {
    type Reply = bool;
    fn handle(&mut self, Hold(customer): Hold, cx: &mut Cx<Self>) -> bool {
        if *self != Seat::Free {
            return false;
        }
        *self = Seat::Held(customer);
        cx.set_timer("hold", HOLD, Expire);
        true
    }
}

impl Handle<Expire> for Seat {
    type Reply = ();
    fn handle(&mut self, _: Expire, _: &mut Cx<Self>) {
        *self = Seat::Free;
    }
}

impl Handle<Sell> for Seat {
    type Reply = bool;
    fn handle(&mut self, Sell(customer): Sell, cx: &mut Cx<Self>) -> bool {
        if *self != Seat::Held(customer.clone()) {
            return false;
        }
        *self = Seat::Sold(customer);
        cx.cancel_timer("hold");
        true
    }
}

impl Handle<Transfer> for Seat {
    type Reply = ();
    fn handle(&mut self, Transfer { from, to }: Transfer, cx: &mut Cx<Self>) {
        if *self != Seat::Sold(from) {
            return cx.refuse("the seat has another owner");
        }
        *self = Seat::Sold(to);
    }
}

entity!(Seat as "seat": Hold, Expire, Sell, Transfer);

/// A customer, with the name of their seat.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Customer {
    #[default]
    Unseated,
    Booking(String),
    Seated(String),
}

/// Starts to book a seat.
#[derive(Serialize, Deserialize)]
pub(crate) struct Book(pub(crate) String);
/// Reports that the payment has arrived.
#[derive(Serialize, Deserialize)]
pub(crate) struct Paid;
#[derive(Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) from: String,
    pub(crate) to: String,
}
type Held = Answer<Seat, Hold>;
type Sold = Answer<Seat, Sell>;

/// The job of charging or refunding a customer.
#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) customer: String,
}

impl Handle<Book> for Customer {
    type Reply = ();
    fn handle(&mut self, Book(seat): Book, cx: &mut Cx<Self>) {
        if *self != Customer::Unseated {
            return cx.refuse("a customer may book only one seat");
        }
        cx.ask::<Seat, _>(&seat, Hold(cx.key.clone()));
        *self = Customer::Booking(seat);
    }
}

impl Handle<Held> for Customer {
    type Reply = ();
    fn handle(&mut self, held: Held, cx: &mut Cx<Self>) {
        if held.reply == Ok(true) {
            cx.job("charge", Payment { customer: cx.key.clone() });
        } else {
            *self = Customer::Unseated;
        }
    }
}

impl Handle<Paid> for Customer {
    type Reply = ();
    fn handle(&mut self, _: Paid, cx: &mut Cx<Self>) {
        if let Customer::Booking(seat) = self {
            cx.ask::<Seat, _>(seat, Sell(cx.key.clone()));
        }
    }
}

impl Handle<Sold> for Customer {
    type Reply = ();
    fn handle(&mut self, sold: Sold, cx: &mut Cx<Self>) {
        if sold.reply == Ok(true) {
            *self = Customer::Seated(sold.from);
        } else {
            cx.job("refund", Payment { customer: cx.key.clone() });
            *self = Customer::Unseated;
        }
    }
}

impl Handle<Move> for Customer {
    type Reply = ();
    fn handle(&mut self, Move { from, to }: Move, cx: &mut Cx<Self>) {
        if *self != Customer::Seated(from) {
            return cx.refuse("the customer does not have that seat");
        }
        *self = Customer::Seated(to);
    }
}

entity!(Customer as "customer": Book, Held, Paid, Sold, Move);
