//! The entity that wrote the data of format 13.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Job, JobAnswer, JobId, Look, entity};

pub(crate) const DELIVER: Job<String, String> = Job::new("deliver");
pub(crate) const NOTIFY: &str = "notify";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Courier {
    job: Option<JobId>,
    answers: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    /// Starts a typed and an untyped job.
    Start,
    Cancel,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Answers;
type Delivered = JobAnswer<String>;

impl Handle<Task> for Courier {
    type Reply = ();
    fn handle(&mut self, task: Task, cx: &mut Cx<Self>) {
        match task {
            Task::Start => {
                self.job = Some(cx.start_job(DELIVER, cx.key.clone()));
                cx.job(NOTIFY, cx.key.clone());
            }
            Task::Cancel => self.job.iter().for_each(|job| cx.cancel_job(job)),
        }
    }
}

impl Handle<Delivered> for Courier {
    type Reply = ();
    fn handle(&mut self, answer: Delivered, _: &mut Cx<Self>) {
        let result = answer.result.map_err(|it| format!("{:?} after {} tries", it.kind, it.tries));
        self.answers.push(result.unwrap_or_else(|failure| failure));
    }
}

impl Look<Answers> for Courier {
    type Reply = Vec<String>;
    fn look(&self, _: Answers, _: &Cx<Self>) -> Vec<String> {
        self.answers.clone()
    }
}

entity!(Courier as "courier": Task, Delivered, Answers);
