//! Pipelines beside keys that are unavailable or that other transactions hold.

use actix::{Actor, Handler};
use bytes::Bytes;
use futures::future::{LocalBoxFuture, join, join_all, join3, poll_immediate};
use simpledynamo_actors::{
    common::clock::Clock,
    execution::{Caller, Connection, Executor},
    harness::{Config, Failure, Faults, Sim, ms},
    messages::{
        AcquireLease, Completed, MessageBatch, MessageBatcher, NodeHandle, Routers, Submission,
        Verdict,
    },
    transaction::{FrontEnd, Initiator, NodeLinks, Transactions},
};
use simpledynamo_data::{
    dispatch::run::RunStep,
    frame::Frame,
    operation::{Command, Context, TxnReply, TxnStep},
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
use std::{cell::Cell, collections::VecDeque, future::poll_fn, rc::Rc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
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

fn transactions(links: NodeLinks) -> Transactions {
    Transactions::new(NODE, links, Clock::with_wall(|| 1_000), Initiator::Program)
}

fn executor(handle: &NodeHandle) -> Executor {
    Executor::new(&transactions(handle.into()), Client)
}

fn keys(prefix: &str, count: usize) -> Vec<Key> {
    (0..count).map(|number| format!("{prefix}{number}").as_str().into()).collect()
}

fn increments(keys: &[Key]) -> Vec<Body> {
    keys.iter().map(|key| Body::OnKey(key.clone(), Command::IncrBy(1))).collect()
}

/// A command that needs a transaction on these keys.
fn call(words: &[&'static str], keys: &[&str]) -> Body {
    let args = Rc::new(words.iter().copied().map(Bytes::from).collect());
    let keys = keys.iter().copied().map(Key::from).collect();
    Body::Call { args, database: Default::default(), keys }
}

/// Pipelines commands, and returns the outcomes that arrive within `span`.
async fn send(
    connection: &mut Connection<()>,
    commands: Vec<Body>,
    span: Duration,
) -> Vec<Outcome> {
    commands.into_iter().for_each(|body| connection.push(Work::Data(body.into()), None, ()));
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

/// Gives a transaction an intent on `k5`, and a lease that lasts until the result is dropped.
async fn hold_key(
    handle: &NodeHandle,
    txn: TxnId,
    write: Option<Datum>,
) -> Option<oneshot::Sender<()>> {
    let key = Key::from("k5");
    let (release, released) = oneshot::channel();
    let (granted, grant) = oneshot::channel();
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
    let _ = executor(handle).execute_on_key(&key, TxnStep::Vote { intent, seen }.into()).await;
    Some(release)
}

/// Pipelines six commands. A transaction has a lease and an intent on the last one's key.
fn check_leased_key(txn: TxnId, write: Option<Datum>) -> Result<(), Failure> {
    let outcomes = start()?.inside(NODE, move |handle| async move {
        let _lease = hold_key(&handle, txn, write).await?;
        let executor = executor(&handle);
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

/// A proxy of the routers at which `k5` votes no, as if it changed after every read.
struct ContendedRouter {
    routers: Routers,
    no_votes: Rc<Cell<usize>>,
}

impl Actor for ContendedRouter {
    type Context = actix::Context<Self>;
}

impl Handler<MessageBatch<Submission>> for ContendedRouter {
    type Result = ();

    fn handle(&mut self, submissions: MessageBatch<Submission>, _: &mut Self::Context) {
        let contended = Key::from("k5");
        for Submission { execute, entry, batch, .. } in submissions.take(VecDeque::new()) {
            if execute.key == contended && execute.command.name() == "VOTE" {
                self.no_votes.update(|count| count + 1);
                let verdict = Verdict::Reply(TxnReply::No.into());
                let completed = Completed { op: Default::default(), verdict, took: Duration::ZERO };
                let _ = execute.reply.send(completed);
            } else {
                self.routers.submit_step(execute, entry, batch);
            }
        }
    }
}

#[test]
#[ignore = "long tier"]
fn the_commands_of_a_batch_that_loses_every_conflict_run_alone() -> Result<(), Failure> {
    let (outcomes, no_votes) = start()?.inside(NODE, |handle| async move {
        let no_votes = Rc::new(Cell::new(0));
        let proxy =
            ContendedRouter { routers: handle.commands.clone(), no_votes: Rc::clone(&no_votes) };
        let routers = MessageBatcher::<Submission>::new(proxy.start().recipient()).into();
        let transactions = transactions(NodeLinks { routers, ..NodeLinks::from(&handle) });
        let mut connection = Connection::new(Executor::new(&transactions, Client));
        let outcomes = send(&mut connection, increments(&keys("k", 6)), ms(9_000)).await;
        Some((outcomes, no_votes.get()))
    })?;
    assert!(no_votes > 1, "no batch was retried");
    assert_eq!(outcomes, vec![Ok(Frame::Int(1)); 6]);
    Ok(())
}

/// Makes a script long in simulated time: each query gets the answer 7 after five seconds.
struct SlowFrontEnd;

impl FrontEnd for SlowFrontEnd {
    fn answer(&self, _: Vec<Bytes>) -> LocalBoxFuture<'static, Frame> {
        Box::pin(async {
            sleep(ms(5_000)).await;
            Frame::Int(7)
        })
    }

    fn reply_space(&self) -> LocalBoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

#[test]
fn a_long_script_releases_the_other_clients_of_its_batch() -> Result<(), Failure> {
    // Each execution discovers one key, so the batch shrinks to the script before the query. A busy
    // loop would need a real thread, for which simulated time does not wait.
    const SCRIPT: &str = "for i = 0, 9 do if not redis.call('GET', 'p' .. i) then return 0 end end
        return redis.call('LASTSAVE')";
    let (own, optional, required) = start()?.inside(NODE, |handle| async move {
        let transactions = transactions(NodeLinks::from(&handle));
        transactions.set_front_end(SlowFrontEnd);
        let executor = Executor::new(&transactions, Client);
        for key in keys("p", 10) {
            executor.execute_on_key(&key, Command::IncrBy(1)).await.unwrap();
        }
        let mut commands = vec![call(&["EVAL", SCRIPT, "1", "k5"], &["k5"])];
        commands.extend(increments(&keys("a", 5)));
        let [mut first, mut second, mut third] =
            [(); 3].map(|()| Connection::new(executor.clone()));
        let own = send(&mut first, commands, ms(20_000));
        let optional = send(&mut second, increments(&keys("k", 6)), ms(3_000));
        let required = send(&mut third, vec![call(&["INCR", "a0"], &["a0"])], ms(3_000));
        Some(join3(own, optional, required).await)
    })?;
    assert_eq!(optional, vec![Ok(Frame::Int(1)); 6], "a pipeline waits for the script");
    assert_eq!(required, [Ok(Frame::Int(1))], "the script holds a key of a later command");
    assert_eq!(own, [7, 2, 1, 1, 1, 1].map(|count| Ok(Frame::Int(count))));
    Ok(())
}

#[test]
fn a_transaction_queues_again_when_its_batch_gives_up() -> Result<(), Failure> {
    for is_first in [true, false] {
        let ((outcome, took), pipelined) = start()?.inside(NODE, move |handle| async move {
            let _lease = hold_key(&handle, TxnId(1, 4).reservation(), None).await?;
            let executor = executor(&handle);
            let mut connection = Connection::new(executor.clone());
            let pipeline = send(&mut connection, increments(&keys("k", 6)), ms(3_000));
            // A connection would hide the loss of the transaction by submitting it again.
            let transaction = async {
                let began = Instant::now();
                let command = call(&["INCR", "own"], &["own", "k0"]).into();
                (timeout(ms(3_000), executor.execute(command)).await.ok(), began.elapsed())
            };
            if is_first {
                return Some(join(transaction, pipeline).await);
            }
            let (pipelined, ended) = join(pipeline, transaction).await;
            Some((ended, pipelined))
        })?;
        assert_eq!(outcome, Some(Ok(Frame::Int(1))), "first in its batch: {is_first}");
        assert!(took >= ms(1_000), "the transaction has not shared the wait: {took:?}");
        assert_eq!(pipelined, vec![Ok(Frame::Int(1)); 5]);
    }
    Ok(())
}

/// Starts a pipeline of writes, and returns its connection if they form a batch.
async fn start_batch(transactions: &Transactions, prefix: &str) -> Option<Connection<()>> {
    let keys = keys(prefix, 5);
    let mut connection = Connection::new(Executor::new(transactions, Client));
    let outcomes = poll_immediate(send(&mut connection, increments(&keys), ms(1_000))).await;
    assert_eq!(outcomes, None);
    transactions.has_queued(&keys[0]).then_some(connection)
}

#[test]
fn a_burst_of_pipelines_forms_a_limited_number_of_batches() -> Result<(), Failure> {
    let (count, has_recovered) = start()?.inside(NODE, |handle| async move {
        let transactions = transactions(NodeLinks::from(&handle));
        let mut burst = Vec::new();
        for number in 0..100 {
            burst.extend(start_batch(&transactions, &format!("{number}:")).await);
        }
        let count = burst.len();
        drop(burst);
        Some((count, start_batch(&transactions, "later").await.is_some()))
    })?;
    assert_eq!((count, has_recovered), (64, true));
    Ok(())
}

#[test]
fn batches_that_wait_give_way_to_single_commands() -> Result<(), Failure> {
    for (wait, expected) in [(ms(0), [true, true]), (ms(200), [false, true])] {
        let are_batched = start()?.inside(NODE, move |handle| async move {
            let transactions = &transactions(NodeLinks::from(&handle));
            for round in 0..6 {
                let full = [(); 3].map(|()| handle.admission.occupy(usize::MAX));
                let pipelines = (0..16).map(|number| async move {
                    let commands = increments(&keys(&format!("{round}:{number}:"), 5));
                    let outcomes = send(&mut connect(transactions), commands, ms(5_000)).await;
                    assert_eq!(outcomes, vec![Ok(Frame::Int(1)); 5]);
                });
                let open = async {
                    sleep(wait).await;
                    drop(full);
                };
                join(join_all(pipelines), open).await;
                if start_batch(transactions, &format!("{round}:probe")).await.is_none() {
                    break;
                }
            }
            let soon = start_batch(transactions, "soon").await.is_some();
            sleep(ms(1_000)).await;
            Some([soon, start_batch(transactions, "late").await.is_some()])
        })?;
        assert_eq!(are_batched, expected, "{wait:?}");
    }
    Ok(())
}

const PEER: NodeId = NodeId(5556);

/// A proxy of the routers that counts the steps of runs.
struct RunRouter {
    routers: Routers,
    steps: Rc<Cell<usize>>,
    /// If set, it keeps the requests that would unlock a key.
    held: Option<Vec<Submission>>,
}

impl Actor for RunRouter {
    type Context = actix::Context<Self>;
}

impl Handler<MessageBatch<Submission>> for RunRouter {
    type Result = ();

    fn handle(&mut self, submissions: MessageBatch<Submission>, _: &mut Self::Context) {
        for it in submissions.take(VecDeque::new()) {
            let is_step = RunStep::of(&it.execute.command).is_some();
            self.steps.update(|count| count + usize::from(is_step));
            match &mut self.held {
                Some(held) if it.execute.command.name() == "FINISH" => held.push(it),
                _ => self.routers.submit_step(it.execute, it.entry, it.batch),
            }
        }
    }
}

/// Returns a connection with its count of the steps of runs. A run at [`PEER`] never ends.
fn run_connection(handle: &NodeHandle, me: NodeId) -> (Connection<()>, Rc<Cell<usize>>) {
    let (transactions, steps) = counting_transactions(handle, me);
    (connect(&transactions), steps)
}

fn connect(transactions: &Transactions) -> Connection<()> {
    Connection::new(Executor::new(transactions, Context::new(0, 1 << 20)))
}

fn counting_transactions(handle: &NodeHandle, me: NodeId) -> (Transactions, Rc<Cell<usize>>) {
    let steps = Rc::new(Cell::new(0));
    let held = (me == PEER).then(Vec::new);
    let proxy = RunRouter { routers: handle.commands.clone(), steps: Rc::clone(&steps), held };
    let routers = MessageBatcher::<Submission>::new(proxy.start().recipient()).into();
    let links = NodeLinks { routers, ..NodeLinks::from(handle) };
    let transactions = Transactions::new(me, links, Clock::with_wall(|| 1_000), Initiator::Program);
    (transactions, steps)
}

fn five_writes_and_a_read() -> Vec<Body> {
    let mut commands = increments(&keys("k", 5));
    commands.push(Body::OnKey("unwritten".into(), Command::Get));
    commands
}

#[test]
fn a_run_with_a_large_value_falls_back_and_pauses_only_its_connection() -> Result<(), Failure> {
    let counts = start()?.inside(NODE, |handle| async move {
        let grow = Command::SetRange { offset: 99_999, value: "v".into() };
        executor(&handle).execute_on_key(&"large".into(), grow).await.ok()?;
        let (transactions, steps) = counting_transactions(&handle, NODE);
        let mut connections = [connect(&transactions), connect(&transactions)];
        let mut counts = Vec::new();
        for (at, pause) in [(0, 0), (0, 0), (1, 0), (0, 5_000)] {
            sleep(ms(pause)).await;
            let mut commands = five_writes_and_a_read();
            commands.push(Body::OnKey("large".into(), Command::Get));
            let outcomes = send(&mut connections[at], commands, ms(2_000)).await;
            counts.push(steps.take());
            assert_eq!(outcomes[0], Ok(Frame::length(counts.len())));
        }
        Some(counts)
    })?;
    assert_eq!(counts, [5, 0, 5, 5]);
    Ok(())
}

#[test]
fn the_run_of_a_dead_node_stalls_another_for_under_250_ms() -> Result<(), Failure> {
    let mut t = start()?;
    let (outcomes, steps) = t.inside(PEER, |handle| async move {
        let (mut connection, steps) = run_connection(&handle, PEER);
        Some((send(&mut connection, five_writes_and_a_read(), ms(100)).await, steps.get()))
    })?;
    assert_eq!((outcomes.len(), steps), (0, 5));
    t.crash(PEER);
    let (outcomes, steps, took) = t.inside(NODE, |handle| async move {
        let (mut connection, steps) = run_connection(&handle, NODE);
        let began = Instant::now();
        let outcomes = send(&mut connection, five_writes_and_a_read(), ms(2_000)).await;
        Some((outcomes, steps.get(), began.elapsed()))
    })?;
    assert!(steps > 5, "no key was locked");
    assert!(outcomes[..5].iter().all(|it| *it == Ok(Frame::Int(1))), "{outcomes:?}");
    assert!(took < ms(250), "{took:?}");
    Ok(())
}

#[test]
fn a_run_whose_primary_key_has_no_quorum_serves_its_other_keys() -> Result<(), Failure> {
    let mut t = start()?;
    let (healthy, lost) = outage(&mut t);
    // Each key has two commands, so the greatest is the primary key.
    let primary = lost.iter().max().unwrap();
    let mut used = Vec::from_iter(healthy.into_iter().filter(|key| key < primary).take(15));
    let served = 2 * used.len();
    used.push(primary.clone());
    let on_key =
        |key: Key| [Command::IncrBy(1), Command::Get].map(|it| Body::OnKey(key.clone(), it));
    let commands = Vec::from_iter(used.into_iter().flat_map(on_key));
    let (outcomes, steps) = t.inside(NODE, |handle| async move {
        let (mut connection, steps) = run_connection(&handle, NODE);
        // This is less than two deadlines.
        Some((send(&mut connection, commands, ms(3_500)).await, steps.get()))
    })?;
    assert!(steps > served / 2, "the batch was no run");
    assert_eq!(outcomes.iter().flatten().count(), served, "{outcomes:?}");
    assert!(outcomes[served].as_ref().is_err_and(|it| it.text().starts_with("NOQUORUM")));
    Ok(())
}

#[test]
fn a_long_script_releases_the_run_behind_it() -> Result<(), Failure> {
    let (own, behind) = start()?.inside(NODE, |handle| async move {
        let transactions = transactions(NodeLinks::from(&handle));
        transactions.set_front_end(SlowFrontEnd);
        let executor = Executor::new(&transactions, Context::new(0, 1 << 20));
        let script = call(&["EVAL", "return redis.call('LASTSAVE')", "2", "k5", "b"], &["k5", "b"]);
        let [mut first, mut second] = [(); 2].map(|()| Connection::new(executor.clone()));
        let own = send(&mut first, vec![script], ms(20_000));
        Some(join(own, send(&mut second, increments(&keys("k", 6)), ms(3_000))).await)
    })?;
    assert_eq!(behind, vec![Ok(Frame::Int(1)); 6]);
    assert_eq!(own, [Ok(Frame::Int(7))]);
    Ok(())
}

#[test]
fn on_slow_links_a_long_batch_waits_longer_for_its_turn() -> Result<(), Failure> {
    let mut t = start()?;
    for from in t.ids() {
        for to in t.ids().into_iter().filter(|to| *to != from) {
            t.latency(from, to, ms(50)..ms(51));
        }
    }
    t.advance(ms(6_000))?;
    let outcomes = t.inside(NODE, |handle| async move {
        let transactions = transactions(NodeLinks::from(&handle));
        let full = [(); 3].map(|()| handle.admission.occupy(usize::MAX));
        let mut ahead = connect(&transactions);
        assert_eq!(send(&mut ahead, increments(&keys("k", 5)), ms(10)).await, []);
        let mut behind = connect(&transactions);
        assert_eq!(send(&mut behind, increments(&keys("k", 32)), ms(1_500)).await, []);
        drop(full);
        Some(send(&mut behind, Vec::new(), ms(2_500)).await)
    })?;
    assert_eq!(outcomes.iter().flatten().count(), 32);
    Ok(())
}
