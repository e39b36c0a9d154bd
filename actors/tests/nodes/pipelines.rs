//! Pipelines beside keys that are unavailable or that other transactions hold.

use simpledynamo_actors::{
    common::clock::Clock,
    execution::{Caller, Connection, Executor},
    harness::{Config, Failure, Faults, Sim, ms},
    messages::{AcquireLease, NodeHandle},
    transaction::{Initiator, Transactions},
};
use simpledynamo_data::{
    frame::Frame,
    operation::{Command, Context, TxnStep},
    value::{
        Datum, Key,
        intent::{ANY_VERSION, Intent, TxnId},
    },
};
use simpledynamo_protocol::{
    execution::{Body, pipeline::Work},
    outcome::Outcome,
    ring::{NodeId, Position},
};
use std::{future::poll_fn, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

const NODE: NodeId = NodeId(5554);

struct Client;

impl Caller for Client {
    fn context(&self) -> Context {
        Context::new(0, 1 << 20)
    }

    fn reply_bytes_max(&self) -> usize {
        3
    }

    fn reaches_all_peers(&self) -> bool {
        false
    }
}

fn start() -> Result<Sim, Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(2_000))?;
    Ok(t)
}

fn executor(handle: &NodeHandle) -> Executor {
    let clock = Clock::with_wall(|| 1_000);
    Executor::new(&Transactions::new(NODE, handle.into(), clock, Initiator::Program), Client)
}

fn keys(prefix: &str, count: usize) -> Vec<Key> {
    (0..count).map(|number| format!("{prefix}{number}").as_str().into()).collect()
}

fn increments(keys: &[Key]) -> Vec<Body> {
    keys.iter().map(|key| Body::OnKey(key.clone(), Command::IncrBy(1))).collect()
}

/// Pipelines commands, and returns the outcomes that arrive within `span`.
async fn send(
    connection: &mut Connection<()>,
    commands: Vec<Body>,
    span: Duration,
) -> Vec<Outcome> {
    commands.into_iter().for_each(|body| connection.push(Work::Data(body.into()), ()));
    let mut outcomes = Vec::new();
    let mut collect = |outcome, _| {
        outcomes.push(outcome);
        true
    };
    let all = async {
        while !connection.pipeline.is_empty() {
            poll_fn(|cx| connection.poll(cx, &mut collect)).await;
        }
    };
    let _ = timeout(span, all).await;
    outcomes
}

/// Crashes two nodes, and splits 30 keys into those with and without a quorum.
fn outage(t: &mut Sim) -> (Vec<Key>, Vec<Key>) {
    let ring = t.ring();
    let replicas = |key: &Key| ring.locate_client_key(key).replicas.clone();
    let dead: Vec<_> =
        replicas(&"k0".into()).into_iter().filter(|it| *it != NODE).take(2).collect();
    dead.iter().for_each(|node| t.crash(*node));
    let (lost, healthy): (Vec<_>, Vec<_>) =
        keys("k", 30).into_iter().partition(|key| dead.iter().all(|it| replicas(key).contains(it)));
    assert!(lost.len() > 3 && healthy.len() > 5, "{lost:?}");
    (healthy, lost)
}

#[test]
fn the_unavailable_keys_of_a_pipeline_share_their_wait() -> Result<(), Failure> {
    for command in [Command::Get, Command::StrLen, Command::IncrBy(1)] {
        let mut t = start()?;
        let (healthy, _) = outage(&mut t);
        let commands =
            keys("k", 30).into_iter().map(|key| Body::OnKey(key, command.clone())).collect();
        let outcomes = t.inside(NODE, |handle| async move {
            Some(send(&mut Connection::new(executor(&handle)), commands, ms(5_000)).await)
        })?;
        let expected = Vec::from_iter(keys("k", 30).iter().map(|key| healthy.contains(key)));
        assert_eq!(Vec::from_iter(outcomes.iter().map(Result::is_ok)), expected, "{command}");
    }
    Ok(())
}

#[test]
fn a_pipeline_does_not_wait_for_the_unavailable_keys_of_another() -> Result<(), Failure> {
    let mut t = start()?;
    let (healthy, _) = outage(&mut t);
    let [first, second] = t.inside(NODE, |handle| async move {
        let executor = executor(&handle);
        let mut stuck = Connection::new(executor.clone());
        assert_eq!(send(&mut stuck, increments(&keys("k", 30)), ms(10)).await, []);
        let mut other = Connection::new(executor);
        let mut times = [Duration::ZERO; 2];
        for time in &mut times {
            let began = Instant::now();
            let outcomes = send(&mut other, increments(&healthy[..5]), ms(9_000)).await;
            assert_eq!(outcomes.iter().flatten().count(), 5);
            *time = began.elapsed();
        }
        Some(times)
    })?;
    assert!(first < ms(1_500) && second < ms(300), "{first:?}, {second:?}");
    Ok(())
}

#[test]
fn a_long_script_holds_up_no_command_before_its_key() -> Result<(), Failure> {
    check_leased_key(TxnId(1, 4).reservation(), None)
}

#[test]
fn the_votes_of_a_large_transaction_hold_up_no_command_before_its_key() -> Result<(), Failure> {
    check_leased_key(TxnId(1, 4), Some(Datum::Live { value: "1".into(), expires_at: None }))
}

/// Pipelines six commands. A transaction has a lease and an intent on the last one's key.
fn check_leased_key(txn: TxnId, write: Option<Datum>) -> Result<(), Failure> {
    let outcomes = start()?.inside(NODE, move |handle| async move {
        let key = Key::from("k5");
        let ((_release, released), (granted, grant)) = (oneshot::channel(), oneshot::channel());
        let positions = [Position::of(&key).prefix()].into_iter().collect();
        handle.transactions.leases.do_send(AcquireLease {
            keys: positions,
            is_brief: false,
            granted,
            released,
        });
        grant.await.ok()?;
        let seen = if txn.is_reservation() { ANY_VERSION } else { 0 };
        let intent =
            Intent { txn, primary: key.clone(), keys: vec![key.clone()], write, finished: false };
        let executor = executor(&handle);
        let _ = executor.execute_on_key(&key, TxnStep::Vote { intent, seen }.into()).await;
        Some(send(&mut Connection::new(executor), increments(&keys("k", 6)), ms(2_000)).await)
    })?;
    assert_eq!(outcomes, vec![Ok(Frame::Int(1)); 5]);
    Ok(())
}

#[test]
fn the_limit_on_a_reply_also_holds_in_a_batch() -> Result<(), Failure> {
    let mut commands = increments(&keys("k", 5));
    commands.extend([3, 4].map(|count| Body::GetAll(keys("k", count).into())));
    let outcomes = start()?.inside(NODE, |handle| async move {
        Some(send(&mut Connection::new(executor(&handle)), commands, ms(2_000)).await)
    })?;
    assert!(matches!(&outcomes[5..], [Ok(Frame::Array(_)), Ok(Frame::Error(_))]), "{outcomes:?}");
    Ok(())
}
