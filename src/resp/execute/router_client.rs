//! Router client: sends single-key commands to the node's router.

use crate::resp::state::{Shared, session::RequestTracker};
use simpledynamo_actors::messages::{Completed, Entry, Execute, NodeHandle, Verdict};
use simpledynamo_protocol::{command::Command, record::Key};
use std::rc::Rc;
use tokio::sync::oneshot;

#[derive(Clone)]
pub(crate) struct RouterClient {
    node: NodeHandle,
    pub(crate) tracker: Rc<RequestTracker>,
    /// Whether the caller obtains the admission of its commands itself.
    is_admitted: bool,
}

impl RouterClient {
    pub(crate) fn new(shared: &Shared, tracker: Rc<RequestTracker>) -> RouterClient {
        RouterClient { node: shared.node.clone(), tracker, is_admitted: false }
    }

    /// Returns a client whose commands do not wait for admission.
    pub(crate) fn admitted(self) -> RouterClient {
        RouterClient { is_admitted: true, ..self }
    }

    pub(crate) fn start(&self, key: Key, command: Command) -> oneshot::Receiver<Completed> {
        let entry = if self.is_admitted { Entry::Admitted } else { Entry::New };
        let (reply, completion) = oneshot::channel();
        let keep = self.tracker.keep.get();
        self.node.commands.submit(Execute { key, command, keep, reply }, entry);
        completion
    }

    /// Remembers a completed request for `DYNAMO LAST` and `NOLOOP`.
    pub(crate) fn record_last(&self, completed: Option<&Completed>) {
        if let Some(Completed { op, verdict, .. }) = completed {
            self.tracker.last.set(Some(*op));
            // After an unknown outcome the client reads the key again, perhaps before the write.
            if matches!(verdict, Verdict::Reply(_)) {
                self.tracker.tracking.note_operation(*op);
            }
        }
    }
}
