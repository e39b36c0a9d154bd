//! Work that is left at the end of a run fails it, unless only timers cause it.

use super::assert_fails;
use crate::{
    Cx, Handle, JobCx, RetryPolicy, entity,
    harness::{Failure, Simulation, Version, ms},
};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Order;
#[derive(Default, Serialize, Deserialize)]
struct RenamedOrder;
#[derive(Serialize, Deserialize)]
enum Place {
    WithTimer,
    WithJob,
    /// Keeps the entity busy, beside a timer that the run never reaches.
    Forever,
    /// Starts a job with each of its timers.
    JobsForever,
}
#[derive(Serialize, Deserialize)]
struct Timeout;
#[derive(Serialize, Deserialize)]
struct After(Place);

fn place<E: entity::Takes<Timeout> + Handle<Timeout> + entity::Takes<Place> + Handle<Place>>(
    place: Place,
    cx: &mut Cx<E>,
) {
    match place {
        Place::WithTimer => cx.after(ms(900_000), Timeout),
        Place::WithJob => cx.job("mail", ()),
        Place::JobsForever => {
            cx.job("mail", ());
            cx.after(ms(200), Place::JobsForever);
        }
        Place::Forever => {
            cx.set_timer("timeout", ms(900_000), Timeout);
            cx.after(ms(200), Place::Forever);
        }
    }
}

macro_rules! handlers {
    ($order:ident) => {
        impl Handle<Place> for $order {
            type Reply = ();
            fn handle(&mut self, message: Place, cx: &mut Cx<Self>) {
                place(message, cx);
            }
        }

        impl Handle<After> for $order {
            type Reply = ();
            fn handle(&mut self, After(message): After, cx: &mut Cx<Self>) {
                cx.after(ms(600_000), message);
            }
        }

        impl Handle<Timeout> for $order {
            type Reply = ();
            fn handle(&mut self, _: Timeout, _: &mut Cx<Self>) {}
        }
    };
}

handlers!(Order);
handlers!(RenamedOrder);
entity!(Order as "order": Place, After, Timeout);
entity!(RenamedOrder as "order": Place, After, Timeout as "PaymentTimeout");

/// The new version renames the timer's message, and lacks the job's function.
fn deploy() -> Simulation {
    let mail = async |(): (), _: JobCx| Ok::<(), String>(());
    let new = Simulation::new().with::<RenamedOrder>();
    Simulation::new().with::<Order>().job("mail", mail).upgrade_to(new).time_limit(ms(3_000))
}

fn run(simulation: &Simulation, message: Place) -> Result<(), Failure> {
    let mut t = simulation.start(1)?;
    let order = t.ring(5554).get::<Order>("a");
    match message {
        Place::WithJob => t.block_on(order.ask(After(message)))?.unwrap(),
        _ => t.block_on(order.ask(message))?.unwrap(),
    }
    t.roll(Version::New)?;
    t.finish().map(drop)
}

#[test]
fn a_stranded_timer_fails_the_run_unless_dead_letters_are_allowed() {
    let expected =
        ["work waits for another program", "order/a has a message of type order/Timeout"];
    assert_fails(run(&deploy(), Place::WithTimer), &expected);
    assert_eq!(run(&deploy().allow_dead_letters(), Place::WithTimer), Ok(()));
}

#[test]
fn a_job_without_a_function_fails_the_run() {
    assert_fails(run(&deploy(), Place::WithJob), &["a job named \"mail\" is due"]);
}

#[test]
fn a_busy_program_with_a_future_timer_passes() {
    assert_eq!(run(&deploy(), Place::Forever), Ok(()));
}

/// Finishes a run whose job takes 300 ms, and then fails or not.
fn finish_with_job(message: Place, result: Result<(), &'static str>) -> Result<(), Failure> {
    let mail = move |(): (), _: JobCx| async move {
        crate::harness::sleep(ms(300)).await;
        result
    };
    let policy = RetryPolicy::forever().backoff(ms(60_000), ms(60_000));
    let simulation = Simulation::new().with::<Order>().job("mail", mail).retry("mail", policy);
    let mut t = simulation.time_limit(ms(1_000)).start(1)?;
    let order = t.ring(5554).get::<Order>("a");
    t.block_on(order.ask(message))?.unwrap();
    t.finish().map(drop)
}

#[test]
fn a_job_that_never_ends_fails_the_run() {
    let expected = ["work is left", "the job \"mail\" of order/a", "a wrong address"];
    assert_fails(finish_with_job(Place::WithJob, Err("a wrong address")), &expected);
}

#[test]
fn the_jobs_of_a_timer_that_renews_itself_are_no_leftovers() {
    assert_eq!(finish_with_job(Place::JobsForever, Ok(())), Ok(()));
}
