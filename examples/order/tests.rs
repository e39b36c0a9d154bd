//! The shop in simulated time, with faults and a deploy. `SEEDS=500` runs more seeds.

use crate::{
    checkout::{Checkout, DAY, Order, PAYMENT_TIME, SHIPPED},
    payments::{CHARGE, Ledger, Payment, REFUND},
    shop,
    stock::{Reserve, Restock, Stock},
};
use simpledynamo::{
    Failed, Ring, Workflow, WorkflowCx, WorkflowError,
    harness::{Entities, Failure, Rng, Simulation, ms, sleep},
};

const CUPS: u64 = 5;
const PRICE: u64 = 900;

/// Orders a cup. Some cards are declined, some customers cancel, and some parcels never leave.
async fn customer(ring: Ring, mut rng: Rng) -> Result<(), Failed> {
    let run = ring.workflow::<Checkout>(rng.below(1_000).to_string());
    let cents = if rng.chance(150) { 10 * PRICE } else { PRICE };
    run.start(Order { item: "cup".to_owned(), count: 1, cents }).await?;
    sleep(ms(rng.below(1_500))).await;
    match rng.below(5) {
        0 => drop(run.cancel().await?),
        1 => {}
        _ => drop(run.signal(SHIPPED, "parcel".to_owned()).await?),
    }
    Ok(())
}

fn shipped_orders(all: &Entities) -> Vec<String> {
    let runs = all.runs::<Checkout>().into_iter();
    runs.filter(|(_, run)| matches!(run.output(), Some(Ok(_)))).map(|(key, _)| key).collect()
}

fn simulation<W: Workflow>() -> Simulation {
    Simulation::new()
        .register(shop::<W>())
        .setup(async |ring: Ring| ring.get::<Stock>("cup").ask(Restock(CUPS)).await.map(drop))
        .sessions(8, customer)
        .invariant("no cup appears from nowhere", |all| all.get::<Stock>("cup").0 <= CUPS)
        .at_end("every order ends", |all| {
            all.runs::<Checkout>().values().all(|run| run.output().is_some())
        })
        .at_end("the cups add up", |all| {
            all.get::<Stock>("cup").0 + shipped_orders(all).len() as u64 == CUPS
        })
        .at_end("the money adds up", |all| {
            let paid = all.all::<Ledger>().into_iter().filter(|(_, it)| *it != Ledger::Refunded);
            paid.eq(shipped_orders(all).into_iter().map(|key| (key, Ledger::Charged(PRICE))))
        })
}

/// The next version adds a step before all others, and spares the open runs.
struct WithFraudCheck;

impl Workflow for WithFraudCheck {
    const NAME: &str = Checkout::NAME;
    const VERSION: u64 = 2;
    type Input = Order;
    type Output = String;

    async fn run(cx: WorkflowCx, order: Order) -> Result<String, WorkflowError> {
        if cx.first_version >= 2 {
            cx.shielded().sleep("fraud check", ms(200)).await?;
        }
        Checkout::run(cx, order).await
    }
}

#[test]
fn the_money_adds_up_despite_faults_and_a_deploy() -> Result<(), Failure> {
    let next = Simulation::new().register(shop::<WithFraudCheck>());
    simulation::<Checkout>().upgrade_to(next).seeds(1..=3).run()
}

/// It takes a failed charge for one without effect.
struct ForgetsRefund;

impl Workflow for ForgetsRefund {
    const NAME: &str = Checkout::NAME;
    type Input = Order;
    type Output = String;

    async fn run(cx: WorkflowCx, order: Order) -> Result<String, WorkflowError> {
        cx.ask::<Stock, _>("reserve", &order.item, Reserve(order.count)).await?;
        let release = |_: &_| cx.send::<Stock, _>("release", &order.item, Restock(order.count));
        let payment = Payment { order: cx.key.clone(), cents: order.cents };
        cx.job("charge", CHARGE, &payment).within(PAYMENT_TIME).await.inspect_err(release)?;
        let parcel = cx.signal("shipment", SHIPPED).within(DAY).await.inspect_err(release);
        if parcel.is_err() {
            cx.shielded().job("refund", REFUND, &payment).await?;
        }
        parcel
    }
}

#[test]
fn a_missing_refund_is_found() {
    let failure = simulation::<ForgetsRefund>().run().unwrap_err();
    assert!(failure.text.contains("\"the money adds up\" is violated"), "{failure}");
}
