//! The order process.

use crate::{
    payments::{CHARGE, Payment, REFUND},
    stock::{Reserve, Restock, Stock},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Signal, Workflow, WorkflowCx, WorkflowError};
use std::time::Duration;

/// The carrier's webhook, with the number of the parcel.
pub(crate) const SHIPPED: Signal<String> = Signal::new("shipped");
pub(crate) const PAYMENT_TIME: Duration = Duration::from_secs(2);
pub(crate) const DAY: Duration = Duration::from_hours(24);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) item: String,
    pub(crate) count: u64,
    pub(crate) cents: u64,
}

pub(crate) struct Checkout;

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type Input = Order;
    type Output = String;

    async fn run(cx: WorkflowCx, order: Order) -> Result<String, WorkflowError> {
        cx.ask::<Stock, _>("reserve", &order.item, Reserve(order.count)).await?;
        let payment = Payment { order: cx.key.clone(), cents: order.cents };
        let shipment = async {
            cx.job("charge", CHARGE, &payment).within(PAYMENT_TIME).await?;
            cx.signal("shipment", SHIPPED).within(DAY).await
        };
        let parcel = shipment.await;
        if parcel.is_err() {
            // A charge that has timed out may have taken the money all the same.
            cx.send::<Stock, _>("release", &order.item, Restock(order.count));
            cx.shielded().job("refund", REFUND, &payment).await?;
        }
        parcel
    }
}
