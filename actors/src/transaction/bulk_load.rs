//! Bulk loads at a node: a task holds the key's lease and reservation between a client's steps.

use super::{ABANDONED, Transactions};
use crate::messages::errors::NOT_ADMITTED;
use simpledynamo_data::operation::Context;
use simpledynamo_data::{
    common::args::Failure,
    types::tree::Paging,
    value::{CollectionType, Key},
};
use simpledynamo_protocol::outcome::Outcome;
use simpledynamo_protocol::overload::admission::Demand;
use simpledynamo_protocol::transaction::{self, LoadStep, LoadTarget};
use std::{rc::Rc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_local,
    time::timeout,
};

/// A load is abandoned after this long without a step, because the key's writers wait for it.
const IDLE_MAX: Duration = Duration::from_secs(60);

const ENDED: Failure =
    Failure::Borrowed("BUSY - not applied: the load of the key has ended, begin it again");

type StepReply = oneshot::Sender<Outcome<()>>;

/// A load in progress. Dropping it abandons the load, and so does any error.
#[derive(Debug)]
pub struct BulkLoad(mpsc::Sender<(LoadStep, StepReply)>);

impl BulkLoad {
    pub async fn step(&self, step: LoadStep) -> Outcome<()> {
        let (reply, result) = oneshot::channel();
        self.0.send((step, reply)).await.map_err(|_| ENDED)?;
        result.await.unwrap_or(Err(ABANDONED))
    }
}

impl Transactions {
    /// Reserves a key for a [bulk load](transaction::bulk_load). `on_applied` is called once the
    /// key has applied the commit.
    ///
    /// # Errors
    /// The error text for the client.
    pub async fn begin_load(
        &self,
        (key, kind): (Key, CollectionType),
        replace: bool,
        value_bytes_max: usize,
        on_applied: impl FnOnce(&Key) + 'static,
    ) -> Outcome<BulkLoad> {
        let context = self.0.with_paging(Context::new(0, value_bytes_max));
        let is_entity = kind == CollectionType::Entity;
        let target = LoadTarget {
            key,
            groups: self.0.groups.clone(),
            kind,
            replace,
            value_bytes_max: if is_entity { value_bytes_max } else { context.largest_value() },
            paging: context.paging.unwrap_or(&Paging::DEFAULT),
        };
        // A load has few requests in flight, and its later steps must not wait with the key reserved.
        let demand = Demand { keys: 1, is_write: true };
        let _permit =
            self.0.admit(demand, self.0.admission.now(), false).await.ok_or(NOT_ADMITTED)?;
        let ((sender, mut steps), (reply, reserved)) = (mpsc::channel(1), oneshot::channel());
        let shared = Rc::clone(&self.0);
        spawn_local(async move {
            let driver = shared.driver(false, shared.deadline());
            let mut waiting: Option<StepReply> = Some(reply);
            let next_step = async || {
                waiting.take()?.send(Ok(())).ok()?;
                let Ok(next) = timeout(IDLE_MAX, steps.recv()).await else {
                    steps.close();
                    return None;
                };
                let (step, reply) = next?;
                waiting = Some(reply);
                Some(step)
            };
            let result = transaction::bulk_load(&driver, &target, next_step).await;
            steps.close();
            if let Some(reply) = waiting {
                // The client may have gone.
                let _ = reply.send(result.as_ref().map(drop).map_err(Clone::clone));
            }
            if let Ok(committed) = result {
                transaction::finish(&shared.cleanup_driver(false), &committed).await;
                on_applied(&target.key);
            }
        });
        reserved.await.unwrap_or(Err(ABANDONED)).map(|()| BulkLoad(sender))
    }
}
