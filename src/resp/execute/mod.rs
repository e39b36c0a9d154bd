//! Command execution: the server's side of the [executor](execution::Executor).

pub(super) mod acl;
mod caller;
pub(super) mod guard;
pub(super) mod idempotence;
pub(super) mod listing;
pub(super) mod notifications;
mod pops;
mod watch;

pub(super) use caller::executor_of;
pub(super) use execution::KEYS_IN_FLIGHT;

use super::state::{Call, Shared, session::RequestTracker};
use bytes::Bytes;
use simpledynamo_actors::execution;
use simpledynamo_data::{dispatch::table, frame::Frame, value::database::Database};
use simpledynamo_protocol::{execution::ParseOptions, outcome::Outcome};
use std::rc::Rc;

/// Executes the data commands of a task, such as the attempts of a blocking command.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) shared: Rc<Shared>,
    pub(crate) tracker: Rc<RequestTracker>,
    pub(crate) database: Database,
    pub(crate) commands: execution::Executor,
}

impl Executor {
    pub(crate) fn new(
        shared: &Rc<Shared>,
        tracker: Rc<RequestTracker>,
        database: Database,
    ) -> Executor {
        Executor {
            commands: executor_of(shared, &tracker),
            shared: Rc::clone(shared),
            tracker,
            database,
        }
    }

    pub(crate) fn of(call: &Call<'_>) -> Executor {
        let executor =
            Executor::new(call.shared, Rc::clone(&call.session.tracker), call.database());
        Executor { commands: executor.commands.guarded(call.guard.clone()), ..executor }
    }

    pub(crate) async fn execute(&self, args: &[Bytes]) -> Outcome {
        self.execute_with(args.to_vec(), |_| {}).await
    }

    pub(crate) async fn execute_without_events(&self, args: &[Bytes]) -> Outcome {
        self.execute_with(args.to_vec(), |options| options.has_events = false).await
    }

    pub(crate) async fn execute_with(
        &self,
        args: Vec<Bytes>,
        adjust: impl FnOnce(&mut ParseOptions<'_>),
    ) -> Outcome {
        let spec = args.first().and_then(|name| table::find(name)).ok_or("ERR unknown command")?;
        let mut command = self.shared.parse(spec, args.into(), self.database, adjust)?;
        command.keep = self.tracker.keep.get();
        self.commands.execute(command).await
    }
}

pub(crate) fn too_long(max: usize, advice: &str) -> Frame {
    Frame::Error(execution::too_long(max, advice))
}
