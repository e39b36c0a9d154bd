//! The life cycle of a program at its node: the order and the time limits of a stop.
//!
//! Each step may need the later ones: a request or a job can send a tell, and a tell can carry a
//! singleton's fencing token. The node serves its peers and its clients until all steps have ended.

use super::{Ring, jobs::JobWorker, own_tasks::OwnTasks};
use crate::server::NodeProgram;
use futures::future::{OptionFuture, join};
use simpledynamo_actors::messages::{Broadcast, NodeHandle};
use simpledynamo_data::value::database::reserved_key;
use simpledynamo_protocol::message::{News, Topic};
use std::{rc::Rc, time::Duration};
use tokio::{
    sync::broadcast::error::RecvError,
    time::{Instant, sleep, timeout, timeout_at},
};

/// How long tells may take beyond `stop_timeout`.
const FLUSH_TIME: Duration = Duration::from_secs(5);
/// How long the leases of interrupted jobs may take to be released. They would also expire.
const RELEASE_TIME: Duration = Duration::from_secs(1);
/// How often a stopping node tells its peers that it still needs them.
const NOTICE_INTERVAL: Duration = Duration::from_millis(50);
/// The silence after which no peer counts as stopping.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct RunningProgram {
    /// It does not keep the node running.
    pub(crate) ring: Ring,
    pub(super) node: NodeHandle,
    pub(super) worker: Option<Rc<JobWorker>>,
    pub(super) tasks: Option<OwnTasks>,
    /// Whether the program has any code of its own, which its peers then have too.
    pub(super) has_code: bool,
}

/// The notice is the wake-up of a key that no client can await.
fn stop_notice() -> News {
    News { topic: Topic::Written, name: reserved_key("stopping")[..].into(), body: "".into() }
}

impl RunningProgram {
    /// Stops a program whose last handle was dropped, which has waited for its tells already.
    pub(super) async fn stop_at_once(&self) {
        self.tasks.iter().for_each(OwnTasks::signal_stop);
        join(self.interrupt_jobs(), self.ring.release_singletons()).await;
    }

    async fn interrupt_jobs(&self) {
        let released = OptionFuture::from(self.worker.as_deref().map(JobWorker::interrupt));
        let _ = timeout(RELEASE_TIME, released).await;
    }

    async fn finish_work(&self, deadline: Instant) {
        self.tasks.iter().for_each(OwnTasks::signal_stop);
        let jobs = OptionFuture::from(self.worker.as_deref().map(JobWorker::drain));
        let tasks = OptionFuture::from(self.tasks.as_ref().map(OwnTasks::ended));
        let (_, tasks) = join(timeout_at(deadline, jobs), timeout_at(deadline, tasks)).await;
        if tasks.is_err() {
            log::warn!("the program's task has not ended within stop_timeout, and is abandoned");
        }
        let tells = &self.ring.link.tells;
        let flush = timeout_at(deadline + FLUSH_TIME, tells.drain());
        let _ = join(self.interrupt_jobs(), flush).await;
        tells.close();
        self.ring.release_singletons().await;
    }

    async fn send_notices(&self) -> ! {
        loop {
            self.node.broadcast.do_send(Broadcast(stop_notice()));
            sleep(NOTICE_INTERVAL).await;
        }
    }

    /// When all nodes stop together, the first ones must keep the quorums of the last.
    async fn await_stopping_peers(&self) {
        let notice = stop_notice();
        let mut notifications = self.node.notifications.subscribe();
        let mut next_notice = async || loop {
            match notifications.recv().await {
                Ok(news) if news.name == notice.name => return,
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => std::future::pending().await,
            }
        };
        if timeout(NOTICE_TIMEOUT, next_notice()).await.is_ok() {
            log::info!("this node waits for other nodes that are stopping");
            while timeout(NOTICE_TIMEOUT, next_notice()).await.is_ok() {}
        }
    }
}

impl NodeProgram for RunningProgram {
    async fn failure(&self) -> String {
        let Some(tasks) = &self.tasks else { return std::future::pending().await };
        format!("the program's task {}", tasks.failure().await)
    }

    async fn stop(&self, stop_timeout: Duration) {
        if !self.has_code {
            return;
        }
        self.ring.link.tells.begin_stop();
        let deadline = Instant::now() + stop_timeout;
        tokio::select! {
            biased;
            () = self.finish_work(deadline) => {}
            never = self.send_notices() => match never {},
        }
        if self.node.ring.current.get().nodes().nth(1).is_some() {
            let _ = timeout_at(deadline + FLUSH_TIME, self.await_stopping_peers()).await;
        }
    }

    fn lost_tells(&self) -> usize {
        self.ring.link.tells.unhandled()
    }
}
