//! The box office: the program's requests to the entities, and its payment jobs.

use crate::entities::{Book, Customer, Move, Paid, Payment, Seat, Transfer};
use simpledynamo::{Failed, JobCx, Ring};
use std::time::Duration;
use tokio::time::sleep;

/// Books a seat and waits for the result. Returns whether the customer has got a seat.
pub(crate) async fn book(ring: &Ring, customer: &str, seat: &str) -> Result<bool, Failed> {
    let customer = ring.get::<Customer>(customer);
    customer.ask(Book(seat.to_owned())).await?;
    let mut states = customer.watch();
    loop {
        match states.changed().await? {
            Customer::Booking(_) => {}
            Customer::Seated(_) => return Ok(true),
            Customer::Unseated => return Ok(false),
        }
    }
}

/// Exchanges the seats of two customers. If any of the four entities refuses, nothing changes.
pub(crate) async fn exchange(
    ring: &Ring,
    one: (&str, &str),
    other: (&str, &str),
) -> Result<(), Failed> {
    let hand_over = |(customer, seat): (&str, &str), (partner, new_seat): (&str, &str)| {
        let transfer = Transfer { from: customer.to_owned(), to: partner.to_owned() };
        let moved = Move { from: seat.to_owned(), to: new_seat.to_owned() };
        (ring.get::<Seat>(seat).call(transfer), ring.get::<Customer>(customer).call(moved))
    };
    let ((a, b), (c, d)) = (hand_over(one, other), hand_over(other, one));
    ring.atomically((a, b, c, d)).await?;
    Ok(())
}

/// Charges a customer. A job may run twice, so its id makes both of its effects idempotent.
pub(crate) async fn charge(Payment { customer }: Payment, cx: JobCx) -> Result<(), Failed> {
    call_bank(&customer, &cx.id).await;
    cx.ring.get::<Customer>(customer).once(cx.id).ask(Paid).await
}

pub(crate) async fn refund(Payment { customer }: Payment, cx: JobCx) -> Result<(), Failed> {
    call_bank(&customer, &cx.id).await;
    Ok(())
}

/// Stands in for a payment provider. Bob's bank takes longer than a hold lasts.
async fn call_bank(customer: &str, _idempotency_key: &str) {
    sleep(Duration::from_millis(if customer == "bob" { 3_000 } else { 100 })).await;
}
