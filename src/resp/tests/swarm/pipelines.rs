//! The workload of pipelining clients, whose commands must take effect in order.

use super::{
    SwarmClients,
    servers::{is_failure, is_refusal},
};
use futures::future::{FutureExt, LocalBoxFuture, join_all};
use simpledynamo_actors::harness::pipelines::{Commands, draw_round};
use simpledynamo_protocol::{
    checker::{
        self,
        history::{Operation, Outcome},
    },
    command::Reply,
};
use std::{cell::Cell, rc::Rc};

/// `mode` is the argument of `DYNAMO PIPELINE`.
pub(super) fn workload(
    clients: Rc<SwarmClients>,
    mode: &'static str,
) -> [LocalBoxFuture<'static, ()>; 3] {
    let healed = Rc::clone(&clients);
    let work = async move {
        clients.repeat("round", async |number| round(&clients, mode, number).await).await
    };
    let check = async move { round(&healed, mode, u64::MAX).await.expect("all commands succeed") };
    [async {}.boxed_local(), work.boxed_local(), check.boxed_local()]
}

/// Returns `None` if a command has failed.
async fn round(clients: &SwarmClients, mode: &str, number: u64) -> Option<()> {
    let work = draw_round(number, &mut clients.rng.borrow_mut());
    let clock = Cell::new(0);
    let work =
        work.into_iter().zip(0..).map(|(pipelines, id)| send(clients, mode, id, pipelines, &clock));
    let histories = join_all(work).await;
    let history: Vec<_> = histories.iter().flatten().flatten().cloned().collect();
    checker::pipelines::check(&history).unwrap_or_else(|violation| panic!("{violation}"));
    let is_answered = history.iter().flatten().all(|it| matches!(it.outcome, Outcome::Reply(_)));
    (is_answered && !histories.contains(&None)).then_some(())
}

async fn send(
    clients: &SwarmClients,
    mode: &str,
    client: u32,
    pipelines: Vec<Commands>,
    clock: &Cell<u64>,
) -> Option<Vec<Vec<Operation>>> {
    let tick = || clock.replace(clock.get() + 1);
    let mut pipe = clients.connect()?;
    pipe.call(&format!("DYNAMO PIPELINE {mode}")).await?;
    let mut history = Vec::new();
    for commands in pipelines {
        let lines = commands.iter().map(|(key, it)| {
            format!("{} {key}{}", it.name(), if it.is_read() { "" } else { " 1" })
        });
        let call = tick();
        pipe.send(&Vec::from_iter(lines).join("\r\n"));
        let mut operations = Vec::new();
        for (key, command) in commands {
            let outcome = match pipe.reply().await.as_deref() {
                Some(reply) if is_refusal(reply) => Outcome::NotApplied,
                Some("") => Outcome::Reply(Reply::Nil),
                Some("OK") => Outcome::Reply(Reply::Ok),
                Some(reply) if !is_failure(reply) => Outcome::Reply(Reply::Bulk(reply.into())),
                _ => Outcome::Unknown,
            };
            operations.push(Operation {
                client,
                key,
                command,
                call,
                returned: Some(tick()),
                outcome,
            });
        }
        history.push(operations);
    }
    Some(history)
}
