//! The entities of the benchmark. `bench/large/restate-service.cjs` has their equivalents.
//!
//! Each handler adds the operation's unique id to a sum, so that the repetition of one operation
//! does not hide the loss of another.

use serde::{Deserialize, Serialize};
use simpledynamo::{
    Answer, Cx, Handle, Job, JobCx, JobError, Look, Workflow, WorkflowCx, WorkflowError, entity,
};
use std::{
    io,
    net::{Ipv4Addr, UdpSocket},
    sync::LazyLock,
};

/// The counter that all askers ask.
pub(super) const ASKED: &str = "asked";
pub(super) const JOB: Job<u64, u64> = Job::new("step");
pub(super) const JOBS_PER_ORDER: u64 = 3;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Operation {
    pub(super) id: u64,
    /// The UDP port at which the caller waits for the last handler.
    pub(super) port: u16,
}

impl Operation {
    /// This side effect saves the caller from polling. It changes no state, and the caller ignores
    /// duplicates. The caller also reports a failure, as a time-out.
    fn notify_caller(self) {
        static SOCKET: LazyLock<io::Result<UdpSocket>> =
            LazyLock::new(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)));
        if let Ok(socket) = &*SOCKET {
            let _ =
                socket.send_to(self.id.to_string().as_bytes(), (Ipv4Addr::LOCALHOST, self.port));
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Get;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Counter(u64);

impl Look<Get> for Counter {
    type Reply = u64;
    fn look(&self, _: Get, _: &Cx<Self>) -> u64 {
        self.0
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Add(pub(super) Operation);

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(operation): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += operation.id;
        self.0
    }
}

/// Travels from the counter `CHAIN-N` down to `CHAIN-0`.
#[derive(Serialize, Deserialize)]
pub(super) struct Forward(pub(super) Operation);

impl Handle<Forward> for Counter {
    type Reply = ();
    fn handle(&mut self, Forward(operation): Forward, cx: &mut Cx<Self>) {
        self.0 += operation.id;
        match next_in_chain(&cx.key) {
            Some(next) => cx.send::<Counter, _>(&next, Forward(operation)),
            None => operation.notify_caller(),
        }
    }
}

fn next_in_chain(name: &str) -> Option<String> {
    let (chain, position) = name.rsplit_once('-')?;
    Some(format!("{chain}-{}", position.parse::<u32>().ok()?.checked_sub(1)?))
}

#[derive(Serialize, Deserialize)]
pub(super) struct Ask(pub(super) Operation);

impl Handle<Ask> for Counter {
    type Reply = ();
    fn handle(&mut self, Ask(operation): Ask, cx: &mut Cx<Self>) {
        cx.ask::<Counter, _>(ASKED, Add(operation));
    }
}

type Added = Answer<Counter, Add>;

impl Handle<Added> for Counter {
    type Reply = ();
    fn handle(&mut self, answer: Added, _: &mut Cx<Self>) {
        let Add(operation) = answer.message;
        if answer.reply.is_ok() {
            self.0 += operation.id;
        }
        operation.notify_caller();
    }
}

entity!(Counter as "counter": Get, Add, Forward, Ask, Added);

/// Starts each job when it has the result of the previous one.
pub(super) struct Order;

impl Workflow for Order {
    const NAME: &str = "order";
    type Input = Operation;
    type Output = u64;

    async fn run(cx: WorkflowCx, operation: Operation) -> Result<u64, WorkflowError> {
        let mut sum = 0;
        for _ in 0..JOBS_PER_ORDER {
            sum += cx.job("step", JOB, &operation.id).await?;
        }
        operation.notify_caller();
        Ok(sum)
    }
}

pub(super) async fn step(id: u64, _: JobCx) -> Result<u64, JobError> {
    Ok(id)
}
