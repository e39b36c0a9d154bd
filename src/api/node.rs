//! Node mode: serves a program's requests and jobs on a node, real or simulated.

use super::{
    CommandRecorder, JoinError, Ring,
    jobs::{self, JobFunctions},
    life_cycle::RunningProgram,
    remote::{ActorRegistry, Singletons},
    requests::{ApiRequest, CommandRequest, KeysAndCursor, SCAN_ROWS, ScanRequest},
    retries::random_producer,
    ring::EmbeddedNode,
    tells::TellQueues,
    watch,
};
use simpledynamo_actors::common::memory::NodeBudget;
use simpledynamo_actors::entity::supervision::awaits_quarantine;
use simpledynamo_actors::execution::Executor;
use simpledynamo_actors::{
    common::clock::Clock,
    entity::EntityTypes,
    messages::{NodeHandle, ScanPage, errors},
    transaction::{Initiator, Transactions},
};
use simpledynamo_data::common::args::Failure;
use simpledynamo_data::entity::fencing::FencingToken;
use simpledynamo_protocol::{
    command::Context,
    outcome::{CommandError, Outcome},
};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
    ring::NodeId,
};
use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    runtime,
    sync::mpsc,
    task::spawn_local,
    time::{Instant, sleep},
};

/// How long the first messages wait until this node serves.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long they wait for the quarantine list, without which they would need a dry run.
const QUARANTINE_WAIT: Duration = Duration::from_secs(1);
/// The pause between attempts to send a message during startup.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(20);

pub(crate) struct ApiSettings {
    pub(crate) me: NodeId,
    pub(crate) clock: Clock,
    pub(crate) entities: EntityTypes,
    pub(crate) value_bytes_max: usize,
    pub(crate) memory: NodeBudget,
    /// Whether job functions and remote actors have their own threads. False in a simulation.
    pub(crate) has_job_thread: bool,
    /// Records the commands of the returned handle and of jobs, in a simulation.
    pub(crate) recorder: Option<Arc<dyn CommandRecorder>>,
}

/// Starts the job worker and the task that serves the program's handle. Must be called on the node's
/// thread.
pub(crate) fn serve(
    node: NodeHandle,
    settings: ApiSettings,
    functions: JobFunctions,
    actors: ActorRegistry,
) -> Result<RunningProgram, JoinError> {
    let ApiSettings { me, clock, entities, value_bytes_max, memory, has_job_thread, recorder } =
        settings;
    let spans = node.transactions.spans.clone();
    let transactions = Transactions::new(me, (&node).into(), clock, Initiator::Program);
    let executor =
        Executor::new(&transactions, Context { entities, ..Context::new(0, value_bytes_max) });
    let (requests, incoming) = mpsc::unbounded_channel();
    let tells = TellQueues::within(memory, &node.metrics.memory);
    let embedded = EmbeddedNode { remote: node.remote.requests.clone(), spans, tells };
    let producer = recorder.as_ref().map_or_else(random_producer, |it| Ok(it.first_producer()))?;
    let ring = Ring::new(requests, runtime::Handle::current(), Some(embedded), producer);
    let ring = Ring { recorder, ..ring };
    // A job's lease would expire during a wait for admission. The worker's slots limit its commands.
    let worker = jobs::start(functions, executor.clone().admitted(), &node, &ring, has_job_thread)?;
    let has_code = entities != EntityTypes::NONE || worker.is_some() || !actors.is_empty();
    let singletons = Singletons::new(&node, &executor);
    actors.start(&node.remote, &singletons, &ring, me, has_job_thread)?;
    spawn_local(
        Rc::new(RequestServer {
            node: node.clone(),
            executor,
            singletons,
            has_served: Cell::new(false),
            first_command: Default::default(),
        })
        .run(incoming),
    );
    Ok(RunningProgram { ring, node, worker, tasks: None, has_code })
}

struct RequestServer {
    node: NodeHandle,
    executor: Executor,
    singletons: Rc<Singletons>,
    /// Whether any request has succeeded yet. Until then, failed ones are retried.
    has_served: Cell<bool>,
    first_command: std::cell::OnceCell<Instant>,
}

impl RequestServer {
    /// Serves requests until all senders are dropped.
    async fn run(self: Rc<Self>, mut requests: mpsc::UnboundedReceiver<ApiRequest>) {
        while let Some(request) = requests.recv().await {
            spawn_local(self.clone().answer(request));
        }
    }

    /// Sending a reply fails if the caller has stopped waiting.
    async fn answer(self: Rc<Self>, request: ApiRequest) {
        match request {
            ApiRequest::Command(CommandRequest { key, command, reply }) => {
                let _ = reply
                    .send(self.once_started(|| self.execute(&key, command.clone(), None)).await);
            }
            ApiRequest::Fenced(CommandRequest { key, command, reply }, token) => {
                let write = || self.execute(&key, command.clone(), Some(&token));
                let _ = reply.send(self.once_started(write).await);
            }
            ApiRequest::Singleton(request) => self.singletons.answer(request).await,
            ApiRequest::Scan(ScanRequest { prefix, cursor, reply }) => {
                let _ = reply.send(self.once_started(|| self.scan(&prefix, cursor)).await);
            }
            ApiRequest::Remote(request) => drop(self.node.remote.requests.send(request)),
            ApiRequest::Watch(key, sender) => {
                watch::watch(self.node.clone(), self.executor.clone(), key, sender).await;
            }
        }
    }

    /// Repeats a request while the node is starting.
    async fn once_started<T, F>(&self, request: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Outcome<T>>,
    {
        let began = Instant::now();
        loop {
            let end = request().await;
            let has_served = self.has_served.replace(self.has_served.get() || end.is_ok());
            // Only a command that was certainly not applied may be retried.
            let may_retry = end.as_ref().is_err_and(|error| !error.is_unknown());
            if !may_retry || has_served || began.elapsed() > STARTUP_TIMEOUT {
                return end.map_err(CommandError::into_text);
            }
            sleep(STARTUP_RETRY_DELAY).await;
        }
    }

    async fn execute(
        &self,
        key: &Key,
        command: Command,
        fence: Option<&FencingToken>,
    ) -> Outcome<Reply> {
        while awaits_quarantine(self.executor.context().entities)
            && self.first_command.get_or_init(Instant::now).elapsed() < QUARANTINE_WAIT
        {
            sleep(STARTUP_RETRY_DELAY).await;
        }
        if let Some(token) = fence {
            return self.executor.execute_fenced(key, &command, token).await.map(Reply::from);
        }
        self.executor.execute_on_key(key, command).await.map(Reply::from)
    }

    async fn scan(&self, prefix: &str, from: u64) -> Outcome<KeysAndCursor> {
        let page = self.node.scan.send(ScanPage::new(from, SCAN_ROWS)).await;
        let page = page.map_err(|_| errors::STOPPING)?;
        let mut page = page.map_err(|reason| errors::not_applied(None, reason))?;
        page.keys.retain(|key| key.starts_with(prefix.as_bytes()));
        Ok((page.keys, page.next))
    }
}
