//! Tests of the wait for admission in flow records, from simulated nodes to diagrams.

use super::{RequestSummary, RequestTrace, TraceIndex, critical_path::longest_wait, export, text};
use simpledynamo_actors::execution::Executor;
use simpledynamo_actors::{
    common::clock::Clock,
    flow::{Event, Filter},
    harness::{Config, Failure, Sim, ms},
    messages::{Entry, Execute},
    transaction::{Initiator, Transactions},
};
use simpledynamo_protocol::execution::Body;
use simpledynamo_protocol::{
    command::{Command, Context},
    overload::admission::WAIT_MAX,
    ring::NodeId,
};
use std::time::Duration;
use tokio::{sync::oneshot, task::spawn_local, time::Instant};

pub(super) const NODE: NodeId = NodeId(5554);

/// A request that is admitted at 2 s and takes 3 ms. `queue` is added to its command record.
fn admitted_request(queue: &str) -> (RequestSummary, RequestTrace) {
    let common = r#""v":1,"node":1,"incarnation":1,"request":"1-1-1","key":"k""#;
    let command = r#""wall":2000000,"mono":0,"seq":1,"event":"command","type":"SET""#;
    let reply = r#""wall":2003000,"mono":3000,"seq":2,"event":"reply","cause":"1.1.1""#;
    let mut index = TraceIndex::default();
    index.read(&format!("{{{common},{command}{queue}}}"));
    index.read(&format!(r#"{{{common},{reply},"handling":3000,"reason":"done"}}"#));
    let summary = index.summaries().remove(0);
    let trace = index.trace(summary.request).unwrap();
    (summary, trace)
}

#[test]
fn a_request_begins_with_its_wait_for_admission() {
    let (summary, trace) = admitted_request(r#","queue":1200000"#);
    assert_eq!((summary.began, summary.took), (800_000, Some(1_203_000)));
    let expected = "\
SET k  1-1-1  done in 1.20 s  1970-01-01 00:00:00.800000 UTC
                client               1
    0 µs           │──────SET k─────▶│
  1.20 s           │                 ◆ waited 1.20 s for admission
  1.20 s           │◀─────done───────│
";
    let drawn = text::draw(&super::diagram(&trace));
    assert_eq!(drawn, expected, "\n{drawn}");
    assert_eq!(longest_wait(&trace).unwrap(), "waited 1.20 s for admission at 1");
    let events = export::perfetto(&[], &[trace]);
    let slice = events.as_array().unwrap().iter().find(|it| it["cat"] == "request").unwrap();
    assert!(slice["ts"] == 800_000 && slice["dur"] == 1_203_000, "{slice}");
}

#[test]
fn a_short_wait_for_admission_is_not_the_longest_wait() {
    let (_, trace) = admitted_request(r#","queue":2000"#);
    assert_eq!(longest_wait(&trace).unwrap(), "waited 3.0 ms for node 1");
}

#[test]
fn a_request_without_a_wait_for_admission_shows_none() {
    let (summary, trace) = admitted_request("");
    assert_eq!((summary.began, summary.took), (2_000_000, Some(3_000)));
    let drawn = super::diagram(&trace);
    assert_eq!((drawn.began, drawn.took, drawn.rows.len()), (2_000_000, Some(3_000), 2));
}

/// Starts a simulated cluster in which the window of [`NODE`] is full for a time.
fn full_window(span: Duration) -> Result<Sim, Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(1_000))?;
    t.inside(NODE, move |handle| async move {
        let occupy = move || [(); 3].map(|()| handle.admission.occupy(usize::MAX));
        let until = Instant::now() + span;
        let mut held = vec![occupy()];
        spawn_local(async move {
            // Permits expire.
            while Instant::now() < until {
                held.push(occupy());
                tokio::time::sleep(ms(100)).await;
            }
        });
        Some(())
    })?;
    Ok(t)
}

fn increment(t: &mut Sim) -> Result<(), Failure> {
    let (reply, _) = oneshot::channel();
    let execute = Execute { key: "k".into(), command: Command::IncrBy(1), keep: false, reply };
    t.inside(NODE, move |handle| async move {
        handle.commands.submit(execute, Entry::New);
        Some(())
    })
}

pub(super) fn records(t: &mut Sim) -> Result<TraceIndex, Failure> {
    let filter = Filter { limit: usize::MAX, ..Filter::default() };
    let lines = t.inside(NODE, move |handle| async move { Some(handle.flow.lines(&filter)) })?;
    let mut index = TraceIndex::default();
    index.read(&String::from_utf8(lines).unwrap());
    Ok(index)
}

pub(super) fn kept(t: &mut Sim) -> Result<u64, Failure> {
    t.inside(NODE, |handle| async move { Some(handle.flow.counts().kept) })
}

/// The waits for admission, rounded to tenths of a second.
fn waits(index: &TraceIndex) -> Vec<u64> {
    let waits = index.lines().map(|line| line.admission_wait()).filter(|wait| *wait > 0);
    waits.map(|wait| (wait + 50_000) / 100_000).collect()
}

#[test]
fn a_request_that_has_waited_is_kept_as_slow() -> Result<(), Failure> {
    let mut t = full_window(ms(500))?;
    let kept_before = kept(&mut t)?;
    increment(&mut t)?;
    t.advance(ms(600))?;
    let index = records(&mut t)?;
    assert_eq!(waits(&index), [5]);
    let reply = index.lines().find(|line| line.event == Event::Reply && line.key == "k").unwrap();
    assert!(reply.handling < 20_000, "only the wait may make it slow: {reply:?}");
    assert_eq!(kept(&mut t)?, kept_before + 1);
    let wait = longest_wait(&index.trace(reply.request.unwrap()).unwrap()).unwrap();
    assert!(wait.contains(" ms for admission at 5554"), "{wait}");
    Ok(())
}

#[test]
fn only_the_first_request_of_a_transaction_has_its_wait() -> Result<(), Failure> {
    let mut t = full_window(ms(500))?;
    t.inside(NODE, |handle| async move {
        // As in a real front end, the clock has a later origin than the node's.
        let clock = Clock::with_wall(|| 1_000);
        let transactions = Transactions::new(NODE, (&handle).into(), clock, Initiator::Clients);
        spawn_local(async move {
            let body = Body::DeleteAll(["a".into(), "b".into()].into());
            Executor::new(&transactions, Context::new(0, 1 << 20))
                .execute(body.into())
                .await
                .unwrap();
        });
        Some(())
    })?;
    t.advance(ms(600))?;
    let index = records(&mut t)?;
    assert!(index.summaries().iter().filter(|it| it.key == "a" || it.key == "b").count() > 1);
    assert_eq!(waits(&index), [5]);
    Ok(())
}

#[test]
fn a_refused_command_has_records_of_its_wait() -> Result<(), Failure> {
    let mut t = full_window(WAIT_MAX + ms(500))?;
    increment(&mut t)?;
    t.advance(WAIT_MAX + ms(100))?;
    let index = records(&mut t)?;
    assert_eq!(waits(&index), [100]);
    let reply = index.lines().find(|line| line.event == Event::Reply && line.key == "k").unwrap();
    assert_eq!((reply.reason.as_str(), reply.request), ("overloaded", None));
    Ok(())
}
