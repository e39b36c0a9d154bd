//! Jobs outside the ring, done by functions of this program.
//!
//! The nodes that keep a job tell all others of it when its turn comes. Whoever knows it by name puts its turn off and thereby
//! takes it. While the function runs, the turn is put off again and again. Once the function has returned `Ok`, the job is
//! deleted. So a job whose node dies comes up again a little later, at any node that knows it.

use super::{JoinError, asker::KeyAsker};
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture};
use serde::de::DeserializeOwned;
use simpledynamo_actors::{common::log_limit::LogLimiter, entity};
use simpledynamo_data::entity::{SeenState, jobs};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::{News, Topic},
    record::Key,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
    thread,
    time::Duration,
};
use tokio::{
    runtime,
    sync::{broadcast, mpsc, oneshot},
    task::LocalSet,
    time::sleep,
};

/// For so long a job is put off at a time: after that another node may begin it.
const TURN: Duration = Duration::from_secs(10);
/// The first pause after a try that failed. It doubles with each, up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(200);
/// The longest pause after a try that failed.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Jobs that one program does at the same time.
const AT_ONCE: usize = 64;

/// Does a job: from its bytes and its id.
type Function = Box<dyn Fn(Bytes, String) -> LocalBoxFuture<'static, Result<(), String>> + Send>;

/// The functions of a program that do jobs, by the jobs' names.
#[derive(Default)]
pub(super) struct Functions(BTreeMap<String, Function>);

impl fmt::Debug for Functions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// A job on its way to its function.
struct Handed {
    name: String,
    id: String,
    job: Bytes,
    end: oneshot::Sender<Result<(), String>>,
}

impl Functions {
    pub(super) fn add<J, F, D, E>(&mut self, name: &str, function: F)
    where
        J: DeserializeOwned,
        F: Fn(J, String) -> D + Send + 'static,
        D: Future<Output = Result<(), E>> + 'static,
        E: fmt::Display,
    {
        let function = move |job: Bytes, id| match entity::job(&job) {
            Ok(job) => {
                let done = function(job, id);
                async move { done.await.map_err(|error| error.to_string()) }.boxed_local()
            }
            Err(error) => {
                let why = format!("this program cannot read it: {error}");
                async move { Err(why) }.boxed_local()
            }
        };
        self.0.insert(name.to_owned(), Box::new(function));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lets them run on a thread of their own: one that blocks holds up other jobs, and no node.
    fn run(self) -> Result<mpsc::UnboundedSender<Handed>, JoinError> {
        let no_thread = |error| JoinError(format!("no thread for jobs: {error}"));
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(no_thread)?;
        let (hand, mut handed) = mpsc::unbounded_channel::<Handed>();
        let life = move || {
            LocalSet::new().block_on(&runtime, async move {
                while let Some(Handed { name, id, job, end }) = handed.recv().await {
                    let Some(function) = self.0.get(&name) else { continue };
                    let done = tokio::task::spawn_local(function(job, id));
                    tokio::task::spawn_local(async move {
                        let done = done.await.unwrap_or_else(|_| Err("it panicked".to_owned()));
                        // Err: the node has ended.
                        let _ = end.send(done);
                    });
                }
            });
        };
        thread::Builder::new().name("jobs".to_owned()).spawn(life).map_err(no_thread)?;
        Ok(hand)
    }
}

/// What a node needs to do jobs.
struct JobWorker {
    asker: KeyAsker,
    hand: mpsc::UnboundedSender<Handed>,
    /// Jobs that it is at.
    busy: RefCell<BTreeSet<Key>>,
    lines: LogLimiter,
}

/// Does jobs from now on, on the node's thread.
///
/// # Errors
/// The system gives no thread.
pub(super) fn start(
    functions: Functions,
    asker: KeyAsker,
    mut news: broadcast::Receiver<News>,
) -> Result<(), JoinError> {
    if functions.is_empty() {
        return Ok(());
    }
    let names: BTreeSet<String> = functions.0.keys().cloned().collect();
    let (hand, busy) = (functions.run()?, RefCell::default());
    let doer = Rc::new(JobWorker { asker, hand, busy, lines: LogLimiter::of(8) });
    tokio::task::spawn_local(async move {
        loop {
            let name = match news.recv().await {
                Ok(News { topic: Topic::Written, name, .. }) => name,
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            let Some((name, id)) = jobs::names(&name).filter(|(name, _)| names.contains(*name))
            else {
                continue;
            };
            let key = Key::from(format!("{}{id}", jobs::address(name)).as_str());
            if doer.busy.borrow().len() < AT_ONCE && doer.busy.borrow_mut().insert(key.clone()) {
                let (doer, name, id) = (doer.clone(), name.to_owned(), id.to_owned());
                tokio::task::spawn_local(async move {
                    doer.take(&key, name, id).await;
                    doer.busy.borrow_mut().remove(&key);
                });
            }
        }
    });
    Ok(())
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

impl JobWorker {
    /// Does a job, if nobody else is at it.
    async fn take(&self, key: &Key, name: String, id: String) {
        let mut turn = self.asker.now() + millis(TURN);
        let mut taken = self.asker.ask(key, jobs::put_off(key, 0, turn)).await;
        if taken.is_err() {
            // It may be this node's without its knowledge, and would lie there until its turn comes again.
            taken = self.asker.ask(key, jobs::put_off(key, turn, turn)).await;
        }
        let Ok(Reply::Bulk(job)) = taken else { return };
        let Some(SeenState { form: tries, state: job, .. }) = SeenState::read(&job) else { return };
        let (end, mut ended) = oneshot::channel();
        let handed = Handed { name: name.clone(), id: id.clone(), job, end };
        if self.hand.send(handed).is_err() {
            return;
        }
        let end = loop {
            tokio::select! {
                end = &mut ended => break end.unwrap_or_else(|_| Err("its thread has ended".to_owned())),
                () = sleep(TURN / 3) => {
                    let next = self.asker.now() + millis(TURN);
                    if let Ok(Reply::Bulk(_)) = self.asker.ask(key, jobs::put_off(key, turn, next)).await {
                        turn = next;
                    }
                }
            }
        };
        let last = match end {
            Ok(()) => self.asker.ask(key, Command::Del).await,
            Err(why) => {
                let doublings = u32::try_from(tries.saturating_sub(1).min(16)).unwrap_or(0);
                let pause = PAUSE_FIRST.saturating_mul(1 << doublings).min(PAUSE_MAX);
                self.lines.warn(|| {
                    format!("{id}: the job \"{name}\" failed for the {tries}. time and is tried again in {pause:?}: {why}")
                });
                let next = self.asker.now() + millis(pause);
                self.asker.ask(key, jobs::put_off(key, turn, next)).await
            }
        };
        if let Err(why) = last {
            self.lines.warn(|| {
                format!("{id}: the job \"{name}\" will be done again, since its end could not be stored: {why}")
            });
        }
    }
}
