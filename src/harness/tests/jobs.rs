//! Untyped jobs: their slots in a backlog, the pauses between their tries, and their reports.

use crate::{
    Cx, Failed, FailureKind, Handle, JobCx, RetryPolicy, entity,
    harness::{Scenario, Simulation, ms, sleep},
};
use serde::{Deserialize, Serialize};
use std::{
    cell::RefCell,
    collections::BTreeSet,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

#[derive(Default, Serialize, Deserialize)]
struct Shop;
#[derive(Serialize, Deserialize)]
struct Start(String, u64);

impl Handle<Start> for Shop {
    type Reply = ();
    fn handle(&mut self, Start(name, count): Start, cx: &mut Cx<Self>) {
        (0..count).for_each(|number| cx.job(&name, number));
    }
}

#[derive(Serialize, Deserialize)]
struct Quoted(u64);
#[derive(Serialize, Deserialize)]
struct Billed(u64);

impl Handle<Quoted> for Shop {
    type Reply = u64;
    fn handle(&mut self, Quoted(rate): Quoted, _: &mut Cx<Self>) -> u64 {
        rate
    }
}

impl Handle<Billed> for Shop {
    type Reply = u64;
    fn handle(&mut self, Billed(sum): Billed, _: &mut Cx<Self>) -> u64 {
        sum
    }
}

entity!(Shop as "shop": Start, Quoted, Billed);

/// Adds jobs that take this long, or hang. Returns the number of their starts.
fn with_jobs(
    simulation: Simulation,
    name: &str,
    millis: Option<u64>,
) -> (Simulation, Arc<AtomicU64>) {
    let starts = Arc::new(AtomicU64::new(0));
    let counted = starts.clone();
    let job = move |_: u64, _: JobCx| {
        counted.fetch_add(1, Relaxed);
        async move {
            match millis {
                Some(millis) => sleep(ms(millis)).await,
                None => pending().await,
            }
            Ok::<_, !>(())
        }
    };
    (simulation.job(name, job).concurrency(name, 2), starts)
}

fn start_jobs(t: &mut Scenario, name: &str, count: u64) {
    let shop = t.ring(5554).get::<Shop>(name);
    t.block_on(shop.ask(Start(name.to_owned(), count))).unwrap().unwrap();
}

#[test]
fn hung_jobs_take_only_the_slots_of_their_name() {
    let (simulation, webhooks) = with_jobs(Simulation::new().with::<Shop>(), "webhook", None);
    let (simulation, mails) = with_jobs(simulation, "mail", Some(0));
    let mut t = simulation.start(1).unwrap();
    start_jobs(&mut t, "webhook", 40);
    t.advance(ms(2_000)).unwrap();
    start_jobs(&mut t, "mail", 20);
    t.advance(ms(1_000)).unwrap();
    assert_eq!([webhooks, mails].map(|it| it.load(Relaxed)), [10, 20]);
}

#[test]
fn workers_stay_busy_in_a_backlog() {
    let (simulation, starts) = with_jobs(Simulation::new().with::<Shop>(), "export", Some(1_000));
    let mut t = simulation.start(1).unwrap();
    start_jobs(&mut t, "export", 150);
    t.advance(ms(1_500)).unwrap();
    let before = starts.load(Relaxed);
    t.advance(ms(10_000)).unwrap();
    let started = starts.load(Relaxed) - before;
    assert!((90..=100).contains(&started), "ten slots have started {started} jobs in 10 s");
}

#[test]
fn a_concurrency_needs_a_function_and_a_slot() {
    let typo = Simulation::new().concurrency("mial", 1).start(1);
    super::assert_fails(typo, &["\"mial\" have a concurrency, but no function"]);
    let none = with_jobs(Simulation::new(), "mail", None).0.concurrency("mail", 0).start(1);
    super::assert_fails(none, &["a concurrency of 0"]);
}

#[test]
fn jobs_that_fail_together_return_at_different_times() {
    thread_local!(static RETRIES: RefCell<Vec<tokio::time::Instant>> = RefCell::default());
    let job = async |_: u64, cx: JobCx| {
        RETRIES.with_borrow_mut(|all| all.extend((cx.attempt > 1).then(tokio::time::Instant::now)));
        if cx.attempt > 1 { Ok(()) } else { Err("429") }
    };
    let policy = RetryPolicy::default().backoff(ms(4_000), ms(4_000));
    let mut t =
        Simulation::new().with::<Shop>().job("pay", job).retry("pay", policy).start(1).unwrap();
    start_jobs(&mut t, "pay", 30);
    t.advance(ms(6_000)).unwrap();
    let retries = RETRIES.take();
    let slots = BTreeSet::from_iter(retries.iter().map(|at| (*at - retries[0]).as_millis() / 250));
    assert!(retries.len() == 30 && slots.len() >= 6, "{slots:?}");
}

#[test]
fn a_report_repeats_only_that_of_an_earlier_try_with_its_type() {
    thread_local!(static REPLIES: RefCell<Vec<Result<u64, FailureKind>>> = RefCell::default());
    let job = async |_: u64, cx: JobCx| {
        let note = |reply: Result<u64, Failed>| {
            REPLIES.with_borrow_mut(|all| all.push(reply.map_err(|failed| failed.kind())));
        };
        let shop = |name: &str, id: &str| cx.ring.get::<Shop>(name).once(id);
        note(shop("a", &cx.id).ask(Quoted(cx.attempt)).await);
        note(shop("a", &cx.id).ask(Quoted(7)).await);
        note(shop("a", "another id").ask(Quoted(cx.attempt)).await);
        if cx.attempt > 1 {
            note(shop("b", &cx.id).ask(Billed(1)).await);
            return Ok(());
        }
        note(shop("b", &cx.id).ask(Quoted(1)).await);
        Err("the node dies")
    };
    let mut t = Simulation::new().with::<Shop>().job("quote", job).start(1).unwrap();
    start_jobs(&mut t, "quote", 1);
    t.finish().unwrap();
    let reused = Err(FailureKind::IdempotencyKeyReused);
    assert_eq!(REPLIES.take(), [Ok(1), reused, Ok(1), Ok(1), Ok(1), reused, reused, reused]);
}
