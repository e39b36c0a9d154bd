//! Tells and asks take effect once and in order, under scripted and generated faults.

use super::{
    Failed, Ring, UndeliveredTells,
    requests::{ApiRequest, CommandRequest},
};
use crate::{
    Cx, Handle, entity,
    harness::{Rng, Scenario, Simulation, ms},
};
use serde::{Deserialize, Serialize};
use simpledynamo_data::{
    common::{args::Failure, error_code::may_have_applied},
    operation::TypedCommand,
};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};
use tokio::{sync::mpsc, task::spawn_local};

const UNKNOWN: &str = "UNKNOWN - the node did not answer";
const NO_QUORUM: &str = "NOQUORUM - not applied";
const MESSAGES_PER_SESSION: u32 = 120;

#[derive(Default, Serialize, Deserialize)]
struct Journal(Vec<u32>);
/// Is refused if the number is 0 and the journal is empty.
#[derive(Serialize, Deserialize)]
struct Append(u32);

impl Handle<Append> for Journal {
    type Reply = usize;
    fn handle(&mut self, Append(number): Append, cx: &mut Cx<Self>) -> usize {
        if number == 0 && self.0.is_empty() {
            cx.refuse("zero");
        }
        self.0.push(number);
        self.0.len()
    }
}

entity!(Journal as "journal": Append);

/// Returns a client whose commands pass through `forward`, and the task that serves it.
fn proxy<F>(
    ring: Ring,
    mut forward: impl FnMut(Ring, Key, Command) -> F,
) -> (Ring, impl Future<Output = ()>)
where
    F: Future<Output = Result<Reply, Failure>>,
{
    let (requests, mut incoming) = mpsc::unbounded_channel();
    let client = Ring::new(requests, ring.link.runtime.clone(), None, 0);
    let task = async move {
        while let Some(ApiRequest::Command(request)) = incoming.recv().await {
            let CommandRequest { key, command, reply } = request;
            let _ = reply.send(forward(ring.clone(), key, command).await);
        }
    };
    (client, task)
}

#[test]
fn lost_requests_and_replies_are_repeated() {
    let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
    let mut tries = 0_u32;
    let (ring, task) = proxy(t.ring("5554"), move |ring, key, command| {
        tries += 1;
        let step = tries % 4;
        async move {
            match step {
                1 => Err(Failure::from(UNKNOWN)),
                2 => ring.answer(key, command).await.and(Err(Failure::from(UNKNOWN))),
                3 => Err(Failure::from(NO_QUORUM)),
                _ => ring.answer(key, command).await,
            }
        }
    });
    t.spawn(task);
    let journal = ring.get::<Journal>("a");
    (1..70).for_each(|number| journal.tell(Append(number)).unwrap());
    assert_eq!(t.block_on(journal.ask(Append(70))).unwrap(), Ok(70));
    assert_eq!(t.block_on(ring.flush()).unwrap(), Ok(()));
    assert_eq!(t.finish().unwrap().get::<Journal>("a").0, Vec::from_iter(1..=70_u32));
}

/// Tells `first..=20`, and delivers the first try after all others. Returns the result of `flush`.
fn with_a_late_try(first: u32) -> Result<(), Failed> {
    let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
    let tries = Rc::new(RefCell::new(Vec::<(Key, Command)>::new()));
    let seen = tries.clone();
    let (ring, task) = proxy(t.ring("5554"), move |ring, key, command| {
        let is_first = seen.borrow().is_empty();
        seen.borrow_mut().push((key.clone(), command.clone()));
        async move {
            if is_first { Err(Failure::from(UNKNOWN)) } else { ring.answer(key, command).await }
        }
    });
    t.spawn(task);
    let journal = ring.get::<Journal>("a");
    (first..=20).for_each(|number| journal.tell(Append(number)).unwrap());
    assert_eq!(t.block_on(journal.ask(Append(21))).unwrap(), Ok(21));
    let flushed = t.block_on(ring.flush()).unwrap();
    let (key, command) = tries.borrow()[0].clone();
    let _ = t.block_on(ring.answer(key, command)).unwrap();
    assert_eq!(t.finish().unwrap().get::<Journal>("a").0, Vec::from_iter(1..=21_u32));
    flushed
}

#[test]
fn a_late_try_of_a_handled_command_has_no_effect() {
    assert_eq!(with_a_late_try(1), Ok(()));
}

#[test]
fn a_late_try_of_a_refused_command_has_no_effect() {
    assert_eq!(
        with_a_late_try(0),
        Err(Failed::NotHandled("REFUSED journal/a: its handler refuses: zero".to_owned()))
    );
}

#[test]
fn no_tell_overtakes_one_that_was_given_up() {
    for (error, in_doubt) in [(UNKNOWN, 1_usize), (NO_QUORUM, 0)] {
        let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
        let mut first: Option<Command> = None;
        let (ring, task) = proxy(t.ring("5554"), move |ring, key, command| {
            let is_first = *first.get_or_insert_with(|| command.clone()) == command;
            async move {
                if is_first { Err(Failure::from(error)) } else { ring.answer(key, command).await }
            }
        });
        t.spawn(task);
        let journal = ring.get::<Journal>("a");
        (1..=3).for_each(|number| journal.tell(Append(number)).unwrap());
        let ask = t.block_on(journal.ask(Append(4))).unwrap();
        assert!(matches!(ask, Err(Failed::NotHandled(_))), "{ask:?}");

        let report = t.block_on(ring.flush_report()).unwrap();
        let key = "journal/a".to_owned();
        let expected = UndeliveredTells { key, in_doubt, not_handled: 3 - in_doubt };
        assert_eq!(report.undelivered, [expected]);
        assert_eq!(report.failure, Some(Failed::of(error.into())));
        journal.tell(Append(5)).unwrap();
        assert_eq!(t.block_on(ring.flush()).unwrap(), Ok(()));
        assert_eq!(t.finish().unwrap().get::<Journal>("a").0, [5]);
    }
}

/// Returns a client whose commands fail with the error that `fault` returns for their key.
fn faulty_client(
    t: &mut Scenario,
    mut fault: impl FnMut(&Key) -> Option<&'static str> + 'static,
) -> Ring {
    let (ring, task) = proxy(t.ring("5554"), move |ring, key, command| {
        let error = fault(&key);
        async move {
            match error {
                Some(error) => Err(Failure::from(error)),
                None => ring.answer(key, command).await,
            }
        }
    });
    t.spawn(task);
    ring
}

#[test]
fn tells_outlast_a_long_outage_without_a_flush() {
    for error in [UNKNOWN, NO_QUORUM] {
        let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
        let fault = Rc::new(Cell::new(Some(error)));
        let current = fault.clone();
        let journal = faulty_client(&mut t, move |_| current.get()).get::<Journal>("a");
        journal.tell(Append(1)).unwrap();
        t.advance(ms(40_000)).unwrap();
        journal.tell(Append(2)).unwrap();
        fault.set(None);
        assert_eq!(t.block_on(journal.ask(Append(3))).unwrap(), Ok(3));
        assert_eq!(t.finish().unwrap().get::<Journal>("a").0, [1, 2, 3]);
    }
}

#[test]
fn unavailable_entities_hold_up_no_other() {
    let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
    let ring = faulty_client(&mut t, |key| (!key.ends_with(b"/a")).then_some(NO_QUORUM));
    for name in 0..300_u32 {
        ring.get::<Journal>(name.to_string()).tell(Append(1)).unwrap();
    }
    let journal = ring.get::<Journal>("a").within(ms(5_000));
    journal.tell(Append(1)).unwrap();
    assert_eq!(t.block_on(journal.ask(Append(2))).unwrap(), Ok(2));
}

#[test]
fn a_refused_retry_with_once_blocks_no_later_tell() {
    let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
    let mut fault = Some(UNKNOWN);
    let ring = faulty_client(&mut t, move |_| fault.take());
    ring.get::<Journal>("a").once("id").tell(Append(0)).unwrap();
    ring.get::<Journal>("a").tell(Append(1)).unwrap();
    let report = t.block_on(ring.flush_report()).unwrap();
    assert_eq!((report.failure, report.skipped), (Some(Failed::Unknown), 1));
    assert_eq!(t.finish().unwrap().get::<Journal>("a").0, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_tell_in_doubt_is_not_repeated_after_its_id_has_expired() {
    let (requests, mut incoming) = mpsc::unbounded_channel();
    let ring = Ring::new(requests, tokio::runtime::Handle::current(), None, 0);
    ring.get::<Journal>("a").tell(Append(1)).unwrap();
    let start = tokio::time::Instant::now();
    // A dropped request has an unknown outcome.
    while tokio::time::timeout(ms(60_000), incoming.recv()).await.is_ok() {
        assert!(start.elapsed() < ms(3_600_000));
    }
    assert_eq!(ring.flush_report().await.skipped, 1);
}

#[test]
fn a_tell_to_a_full_disk_blocks_no_deletion() {
    let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
    let mut fault = Some("OOM - the disk is full");
    let ring = faulty_client(&mut t, move |_| fault.take());
    let journal = ring.get::<Journal>("a");
    journal.tell(Append(1)).unwrap();
    assert_eq!(t.block_on(journal.delete()).unwrap(), Ok(false));
    assert!(matches!(t.block_on(ring.flush()).unwrap(), Err(Failed::NotHandled(_))));
}

#[test]
fn a_deleted_entity_with_generated_ids_does_not_exist() {
    let mut t = Simulation::new().with::<Journal>().start(1).unwrap();
    let ring = t.ring("5554");
    let journal = ring.get::<Journal>("a");
    assert_eq!(t.block_on(journal.ask(Append(1))).unwrap(), Ok(1));
    let mut watch = journal.watch();
    assert_eq!(t.block_on(watch.changed()).unwrap().unwrap().0, [1]);

    assert_eq!(t.block_on(journal.delete()).unwrap(), Ok(true));
    assert!(t.block_on(watch.changed()).unwrap().unwrap().0.is_empty());
    assert_eq!(t.block_on(ring.list::<Journal>().all()).unwrap(), Ok(Vec::new()));
    assert_eq!(t.block_on(journal.delete()).unwrap(), Ok(false));
    drop(watch);
    assert!(t.finish().unwrap().all::<Journal>().is_empty());
}

async fn append_all(ring: Ring, mut rng: Rng) -> Result<(), Failed> {
    let journal = ring.get::<Journal>(rng.any().to_string());
    for number in 1..=MESSAGES_PER_SESSION {
        if rng.chance(900) {
            journal.tell(Append(number))?;
        } else if let Err(failed) = journal.ask(Append(number)).await {
            assert_ne!(failed, Failed::Unknown);
            journal.tell(Append(number))?;
        }
    }
    assert_eq!(ring.flush().await, Ok(()));
    Ok(())
}

/// Each command passes through `edit`. `hits` counts the outcomes that a fault has made unknown.
fn under_faults(edit: fn(Command) -> Command, hits: Rc<Cell<u32>>) -> Simulation {
    let session = move |ring: Ring, rng: Rng| {
        let hits = hits.clone();
        let (ring, task) = proxy(ring, move |ring, key, command| {
            let hits = hits.clone();
            async move {
                let result = ring.answer(key, edit(command)).await;
                let is_hit = result.as_ref().is_err_and(|why| may_have_applied(why));
                hits.set(hits.get() + u32::from(is_hit));
                result
            }
        });
        spawn_local(task);
        append_all(ring, rng)
    };
    Simulation::new()
        .with::<Journal>()
        .window(ms(300))
        .sessions(5, session)
        .invariant("once and in order", |entities| {
            let journals = entities.all::<Journal>();
            journals.values().all(|it| it.0.iter().zip(1_u32..).all(|(got, sent)| *got == sent))
        })
        .at_end("all have arrived", |entities| {
            entities.all::<Journal>().values().all(|it| it.0.last() == Some(&MESSAGES_PER_SESSION))
        })
}

#[test]
fn tells_arrive_once_and_in_order_under_generated_faults() {
    let hits = Rc::new(Cell::new(0));
    under_faults(std::convert::identity, hits.clone())
        .seeds(1..=crate::seeds::by_scale(3, 10))
        .run()
        .unwrap();
    assert!(hits.get() > 0 || std::env::var("SEED").is_ok(), "no fault has hit a command");
}

#[test]
fn the_checker_accepts_a_batch_of_tells_that_a_preempted_coordinator_runs_again() {
    under_faults(std::convert::identity, Rc::default()).seeds(439..=439).run().unwrap();
}

#[test]
fn control_retries_without_ids_duplicate_tells() {
    fn without_id(command: Command) -> Command {
        let Command::Call(call) = command else { panic!("not a message") };
        let mut args = call.args().unwrap();
        args.pop();
        Command::Call(TypedCommand::new(&args, 0))
    }
    let report = under_faults(without_id, Rc::default()).seeds(2..=100).run().unwrap_err().text;
    assert!(report.contains("\"once and in order\" is violated"), "{report}");
}
