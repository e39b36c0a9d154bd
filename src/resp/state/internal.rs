//! The internal client: lets other parts of the node run Redis commands as a user, without a
//! socket. The commands get the same key mapping and ACL checks as those of a connection.

use bytes::Bytes;
use simpledynamo_actors::messages::errors;
use simpledynamo_config::users::User;
use simpledynamo_data::{frame::Frame, value::database::Database};
use std::sync::Arc;
use tokio::sync::{Mutex, MutexGuard, mpsc, oneshot};

/// Senders wait while this many commands have not started.
const QUEUED_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct InternalCommand {
    pub(crate) user: Arc<User>,
    pub(crate) database: Database,
    pub(crate) args: Vec<Bytes>,
    pub(crate) reply: oneshot::Sender<Frame>,
}

/// A queue of commands. The Redis protocol server that has a clone of it executes them.
#[derive(Clone, Debug)]
pub struct InternalClient {
    sender: mpsc::Sender<InternalCommand>,
    receiver: Arc<Mutex<mpsc::Receiver<InternalCommand>>>,
}

impl Default for InternalClient {
    fn default() -> InternalClient {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        InternalClient { sender, receiver: Arc::new(Mutex::new(receiver)) }
    }
}

impl InternalClient {
    /// Runs a command that needs no connection state. The caller must add a timeout; dropping the
    /// future cancels the command.
    pub async fn call(&self, user: Arc<User>, database: Database, args: Vec<Bytes>) -> Frame {
        let (reply, replied) = oneshot::channel();
        // A failed send drops `reply`, which the next line reports.
        let _ = self.sender.send(InternalCommand { user, database, args, reply }).await;
        replied.await.unwrap_or(Frame::Error(errors::STOPPING))
    }

    pub(crate) async fn commands(&self) -> MutexGuard<'_, mpsc::Receiver<InternalCommand>> {
        self.receiver.lock().await
    }
}
