//! Tests of the limits on scripts, cleanups and recoveries.

use super::{
    Initiator, NodeLinks, Transactions,
    compute::{COMPUTE_MAX, ComputeTime},
    driver::TxnDriver,
};
use crate::{
    common::{admission::AdmissionControl, clock::Clock},
    messages::{
        AcquireLease, Completed, Execute, MessageBatch, MessageBatcher, Submission, TransactionDeps,
    },
};
use actix::{Actor, AsyncContext, Handler};
use futures::future::poll_immediate;
use simpledynamo_data::{
    dispatch::apply,
    frame::Frame,
    operation::{Context, TxnStep},
    value::{
        Datum, Key,
        database::Database,
        intent::{ANY_VERSION, Intent, TxnId},
    },
};
use simpledynamo_protocol::{
    record::dedup::OpId,
    ring::NodeId,
    routing::Verdict,
    transaction::{self, Registers, TxnBody, TxnRequest},
};
use std::{
    collections::VecDeque,
    rc::Rc,
    sync::{Arc, mpsc},
    time::Duration,
};
use tokio::sync::oneshot;

const TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const ATTEMPT: TxnId = TxnId(1, 4);
const SHORT_SCRIPT: &str = "return 1";
/// A script that exceeds the budget for running on the node's thread.
const LONG_SCRIPT: &str = "for i = 1, 2500000 do end return 1";

/// Stands in for the router and the lease manager. It stores nothing, and knows three keys: `large`
/// has 1 MiB, `reserved` has the reservation of [`ATTEMPT`], and `hung` never answers.
struct StubRouter;

impl Actor for StubRouter {
    type Context = actix::Context<Self>;
}

impl Handler<Execute> for StubRouter {
    type Result = ();

    fn handle(&mut self, _: Execute, _: &mut Self::Context) {}
}

impl Handler<MessageBatch<Submission>> for StubRouter {
    type Result = ();

    fn handle(&mut self, batch: MessageBatch<Submission>, _: &mut Self::Context) {
        let requests = batch.take(VecDeque::new()).into_iter().map(|it| it.execute);
        for request in requests {
            let context = Context::new(0, usize::MAX);
            let datum = match &request.key[..] {
                b"large" => Datum::Live { value: vec![b'x'; 1 << 20].into(), expires_at: None },
                b"reserved" => {
                    let (txn, primary) = (ATTEMPT.reservation(), Key::from("large"));
                    let intent =
                        Intent { txn, primary, keys: Vec::new(), write: None, finished: false };
                    let vote = TxnStep::Vote { intent, seen: ANY_VERSION };
                    apply(&vote.into(), None, context).next.unwrap()
                }
                b"hung" => {
                    std::mem::forget(request.reply);
                    continue;
                }
                _ => continue,
            };
            let verdict = Verdict::Reply(apply(&request.command, Some(&datum), context).reply);
            let _ = request.reply.send(Completed {
                op: OpId { router: NodeId(1), incarnation: 1, seq: 1 },
                verdict,
                took: Duration::ZERO,
            });
        }
    }
}

impl Handler<AcquireLease> for StubRouter {
    type Result = ();

    fn handle(&mut self, _: AcquireLease, _: &mut Self::Context) {}
}

/// Runs a test with one blocking thread, so that blocking tasks run in the order of their spawning.
pub(super) fn with_one_blocking_thread(test: impl AsyncFnOnce(Transactions)) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().max_blocking_threads(1).build().unwrap();
    let stub = actix::Context::<StubRouter>::new();
    let router = stub.address();
    let routers = MessageBatcher::new(router.clone().recipient()).into();
    let (execute, leases) = (router.clone().recipient().into(), router.recipient());
    let deps = TransactionDeps {
        execute,
        leases,
        deadline: TIMEOUT,
        requests: 1,
        pages: None,
        claimer: None,
        spans: Default::default(),
    };
    let node = NodeLinks {
        deps,
        routers,
        admission: AdmissionControl::idle(),
        log: Default::default(),
        metrics: Default::default(),
        expirations: Default::default(),
        ring: None,
        delegator: Default::default(),
    };
    let transactions = Transactions::new(NodeId(1), node, Clock::system(), Initiator::Clients);
    tokio::task::LocalSet::new().block_on(&runtime, async {
        stub.run(StubRouter);
        test(transactions).await;
    });
}

/// Queues a task that occupies the blocking thread until the sender is dropped. The receiver
/// reports that the task has started.
fn block_thread() -> (mpsc::Sender<()>, oneshot::Receiver<()>) {
    let ((release, released), (start, started)) = (mpsc::channel(), oneshot::channel());
    tokio::task::spawn_blocking(move || {
        let _ = start.send(());
        let _ = released.recv();
    });
    (release, started)
}

fn script_request(script: &str) -> Arc<TxnRequest> {
    let body = TxnBody::Args(vec!["EVAL".into(), script.to_owned().into(), "0".into()]);
    let (database, context) = (Database::ZERO, Context::new(0, 1024 * 1024));
    let request = TxnRequest {
        body,
        database,
        keys: Vec::new(),
        context,
        seed: 0,
        groups: Default::default(),
    };
    Arc::new(request)
}

/// Executes a script within the driver's limits. Returns whether it ran to its end.
async fn completes(driver: &TxnDriver, script: &str) -> bool {
    let mut batch = transaction::execute(driver, &[script_request(script)]).await;
    batch.results.remove(0).is_ok_and(|result| result.reply == Frame::Int(1))
}

#[test]
fn a_third_long_script_waits_until_one_of_two_has_ended() {
    with_one_blocking_thread(async |transactions| {
        let drivers = [(); 3].map(|()| transactions.0.driver(false, TIMEOUT));
        let mut scripts = drivers.each_ref().map(|driver| Box::pin(completes(driver, LONG_SCRIPT)));
        let (before, _) = block_thread();
        for script in &mut scripts {
            assert_eq!(poll_immediate(script).await, None);
        }
        // Every script that was allowed to start is queued ahead of this task.
        let (after, reached) = block_thread();
        drop(before);
        reached.await.unwrap();
        let [first, second, mut third] = scripts;
        assert_eq!(poll_immediate(first).await, Some(true));
        assert_eq!(poll_immediate(second).await, Some(true));
        assert_eq!(poll_immediate(&mut third).await, None, "three long scripts were started");
        drop(after);
        assert!(third.await);
    });
}

#[test]
fn a_script_can_be_killed_until_it_commits() {
    with_one_blocking_thread(async |transactions| {
        let kill = || transactions.0.killable.borrow().kill(Duration::ZERO);
        let driver = transactions.0.driver(false, TIMEOUT);
        assert!(completes(&driver, LONG_SCRIPT).await);
        assert_eq!(kill(), 0, "a script is killed after its execution");
        assert!(!driver.allow_kill().raise_after(Duration::ZERO), "a retry inherits its age");
        let requests = [script_request("while true do end")];
        let driver = transactions.0.driver(false, TIMEOUT);
        let killer = async {
            while !driver.is_killed() {
                assert_eq!(transactions.0.killable.borrow().kill(Duration::MAX), 0, "too young");
                tokio::task::yield_now().await;
                kill();
            }
        };
        let (batch, ()) = tokio::join!(transaction::execute(&driver, &requests), killer);
        assert!(batch.results.is_empty() && batch.committed.is_none());
        // Its own limit ends the script only after a second.
        assert!(driver.compute.spent.get().total < Duration::from_millis(500));
    });
}

#[test]
fn a_restart_fails_once_executions_have_used_up_the_limit() {
    with_one_blocking_thread(async |transactions| {
        let driver = transactions.0.driver(false, TIMEOUT);
        driver.compute.spent.set(ComputeTime { total: 5 * COMPUTE_MAX, longest: COMPUTE_MAX });
        assert!(completes(&driver, SHORT_SCRIPT).await);
        assert!(!completes(&driver, SHORT_SCRIPT).await);
        let other = transactions.0.driver(false, TIMEOUT);
        assert!(completes(&other, SHORT_SCRIPT).await, "each transaction has its own limit");
    });
}

#[cfg(feature = "harness")]
#[test]
fn work_on_the_blocking_thread_counts_toward_the_limit_and_waits_do_not() {
    with_one_blocking_thread(async |transactions| {
        tokio::time::pause();
        let driver = transactions.0.driver(false, TIMEOUT);
        let (blocked, _) = block_thread();
        let mut script = Box::pin(completes(&driver, LONG_SCRIPT));
        assert_eq!(poll_immediate(&mut script).await, None);
        tokio::time::advance(Duration::from_secs(60)).await;
        drop(blocked);
        assert!(script.await);
        assert!(
            (Duration::from_millis(1)..COMPUTE_MAX).contains(&driver.compute.spent.get().total)
        );
        assert!(completes(&driver, SHORT_SCRIPT).await);
    });
}

#[cfg(feature = "harness")]
#[test]
fn a_long_script_gets_its_time_after_its_wait_for_a_thread() {
    with_one_blocking_thread(async |transactions| {
        tokio::time::pause();
        let driver = transactions.0.driver(false, TIMEOUT);
        let threads = transactions.0.long_scripts.try_acquire_many(2).unwrap();
        let later = Clock::system().wall() / 1_000 + 600;
        let text = format!("for i = 1, 2500000 do end return redis.call('TIME')[1] + 0 >= {later}");
        let mut script = Box::pin(completes(&driver, &text));
        assert_eq!(poll_immediate(&mut script).await, None);
        tokio::time::advance(Duration::from_secs(600)).await;
        drop(threads);
        assert!(script.await);
    });
}

#[test]
fn a_script_renews_its_budget_only_after_another_has_stopped_doing_so() {
    // A `PING` of this size costs 131,000 steps.
    const RENEWING: &str = "local s = redis.call('GET', 'large')
        for _ = 1, 1760 do redis.call('PING', s) end
        return 1";
    with_one_blocking_thread(async |transactions| {
        let drivers = [(); 2].map(|()| transactions.0.driver(false, TIMEOUT));
        let renewal = transactions.0.renewal.try_acquire().unwrap();
        let mut script = Box::pin(completes(&drivers[0], RENEWING));
        for _ in 0..4 {
            tokio::select! {
                biased;
                _ = &mut script => panic!("two scripts renew their budgets"),
                is_done = completes(&drivers[1], LONG_SCRIPT) => assert!(is_done),
            }
        }
        assert_eq!(transactions.0.long_scripts.available_permits(), 2);
        drop(renewal);
        assert!(script.await);
    });
}

#[test]
fn only_the_repeated_steps_of_a_cleanup_wait_for_its_budget() {
    with_one_blocking_thread(async |transactions| {
        let shared = &transactions.0;
        for (driver, tries, waits) in [
            (shared.driver(false, TIMEOUT), 1, false),
            (shared.cleanup_driver(false), 0, false),
            (shared.cleanup_driver(false), 1, true),
        ] {
            assert!(driver.back_off(tries).await);
            let only_permit = shared.repeats.try_acquire().unwrap();
            let steps = vec![(Key::from("k"), TxnStep::Inspect.into())];
            let mut request = Box::pin(driver.execute_all(steps));
            let _ = poll_immediate(&mut request).await;
            // The semaphore passes a released permit to its first waiter.
            drop(only_permit);
            assert_eq!(shared.repeats.available_permits(), usize::from(!waits));
        }
    });
}

#[test]
fn a_long_script_has_no_lease_while_it_waits_for_another() {
    with_one_blocking_thread(async |transactions| {
        let [running, waiting] = [(); 2].map(|()| transactions.0.driver(false, TIMEOUT));
        let keys = [Key::from("k")];
        running.begin_long_script(&[]).await;
        waiting.acquire_lease(&keys).await;
        let mut begin = Box::pin(waiting.begin_long_script(&keys));
        assert_eq!(poll_immediate(&mut begin).await, None);
        assert!(!waiting.lease.has(&keys[0]));
        drop(running);
        begin.await;
        assert!(waiting.lease.has(&keys[0]));
    });
}

#[test]
fn a_large_transaction_that_shrinks_gets_one_lease_on_its_keys() {
    with_one_blocking_thread(async |transactions| {
        let driver = transactions.0.driver(false, TIMEOUT);
        let keys = Vec::from_iter((0..2_000).map(|it| Key::from(it.to_string().as_str())));
        assert!(driver.ensure_lease(&keys, false).await);
        assert!(driver.ensure_lease(&keys[5..7], false).await);
        assert!(!driver.ensure_lease(&keys[7..9], false).await);
    });
}

#[test]
fn the_lease_of_a_long_script_covers_keys_in_any_order() {
    with_one_blocking_thread(async |transactions| {
        let driver = transactions.0.driver(false, TIMEOUT);
        let keys = ["c", "b", "a"].map(Key::from);
        driver.begin_long_script(&keys).await;
        assert!(keys.iter().all(|key| driver.lease.has(key)));
    });
}

#[test]
fn a_batch_notices_a_cancellation_after_the_wait_of_a_long_script() {
    with_one_blocking_thread(async |transactions| {
        let mut driver = transactions.0.driver(false, TIMEOUT);
        driver.members.cancellations.push(Rc::new(|| true));
        assert!(!driver.has_cancelled_request());
        driver.begin_long_script(&[]).await;
        assert!(driver.has_cancelled_request());
    });
}
