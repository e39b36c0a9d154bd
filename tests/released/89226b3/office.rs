//! The entities and jobs that wrote the archives of release 0.7.0 (89226b3). Each entity notes the
//! messages that it handles, so a repeated message adds a second note.

use crate::trips::{Plan, Trip};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Answer, Cx, Handle, Job, JobAnswer, JobId, Loaded, Look, Published, RunOutput, Table, Topic,
    entity,
};
use std::time::Duration;

pub(crate) const DAY: Duration = Duration::from_hours(24);
pub(crate) const YEAR: Duration = Duration::from_hours(24 * 365);
/// A timer with this delay fires in no test.
pub(crate) const CENTURY: Duration = Duration::from_hours(24 * 365 * 100);

// A job's name tells its state in the archives. Its input is the name of its entity or run.
/// No node had its function.
pub(crate) const WAITING: Job<String, String> = Job::new("waiting");
/// Its function never returned.
pub(crate) const RUNNING: Job<String, String> = Job::new("running");
/// Two tries have failed, and the next one was a day away.
pub(crate) const FAILING: Job<String, String> = Job::new("failing");
/// Its only try has failed.
pub(crate) const DOOMED: Job<String, String> = Job::new("doomed");
/// Its function has returned a permanent error.
pub(crate) const DECLINED: Job<String, String> = Job::new("declined");
/// The same for untyped jobs, except that the failing one has had only one try.
pub(crate) const UNTYPED: [&str; 4] =
    ["untyped-waiting", "untyped-running", "untyped-failing", "untyped-doomed"];

pub(crate) const NEWS: Topic<u64> = Topic::new("news");
const NOTES: Table<u64, String> = Table::new("notes");
const NOTES_MAX: usize = 1_000;

/// Returns the name of another entity in the group of the entity `GROUP-NAME`.
pub(crate) fn beside(key: &str, name: &str) -> String {
    format!("{}-{name}", key.split_once('-').unwrap().0)
}

/// Replies with the number of notes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Note(pub(crate) String);
#[derive(Serialize, Deserialize)]
pub(crate) struct Notes;
type News = Published<u64>;
type JobEnded = JobAnswer<String>;

fn note(text: &str) -> Note {
    Note(text.to_owned())
}

fn describe_news(news: News) -> String {
    format!("news {} at {}", news.message.unwrap(), news.position)
}

fn describe_job(answer: JobEnded) -> String {
    let name = answer.id.name();
    match answer.result {
        Ok(result) => format!("{name}: {result}"),
        Err(it) => format!("{name}: {:?} after {} tries: {}", it.kind, it.tries, it.reason),
    }
}

/// The last recording had this type, so only its timers and jobs were left waiting.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Desk {
    notes: u64,
    is_fixed: bool,
    job: Option<JobId>,
}

impl Desk {
    fn note(&mut self, text: String, cx: &mut Cx<Self>) -> u64 {
        self.notes += 1;
        cx.table(NOTES).put(self.notes, text);
        self.notes
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    StartJobs,
    StartOneJob,
    CancelThatJob,
    SetTimers,
    ClearTimers,
    EndInADay,
    SendAndEnd,
    FillOutbox,
    Subscribe,
    Publish(u64),
    AwaitRun,
    /// Starts a message, a timer and two jobs that all fail.
    CauseDeadLetters,
    Fix,
    /// Is refused until `Fix`.
    Fragile(String),
    Panic,
}
type Noted = Answer<Vault, Note>;
type RunEnded = RunOutput<Trip<1>>;

impl Handle<Task> for Desk {
    type Reply = ();
    fn handle(&mut self, task: Task, cx: &mut Cx<Self>) {
        let key = cx.key.clone();
        match task {
            Task::StartJobs => {
                for job in [WAITING, RUNNING, FAILING] {
                    cx.start_job(job, key.clone());
                }
                for name in &UNTYPED[..3] {
                    cx.job(name, &key);
                }
            }
            Task::StartOneJob => self.job = Some(cx.start_job(WAITING, key)),
            Task::CancelThatJob => cx.cancel_job(&self.job.take().unwrap()),
            Task::SetTimers => {
                cx.after(2 * DAY, note("later"));
                cx.after(DAY, note("plain"));
                cx.set_timer("named", DAY, note("named"));
                cx.after(DAY, note("plain again"));
                cx.repeat_timer("repeating", YEAR, note("repeating"));
                cx.set_timer("distant", CENTURY, note("distant"));
                cx.end_after(2 * CENTURY);
            }
            Task::ClearTimers => {
                cx.set_timer("distant", Duration::ZERO, note("replaced"));
                cx.cancel_timer("repeating");
                cx.cancel_end();
            }
            Task::EndInADay => {
                self.note("ending".to_owned(), cx);
                cx.end_after(DAY);
            }
            Task::SendAndEnd => {
                cx.send::<Vault, _>(&beside(&key, "heir"), note("last words"));
                cx.end();
            }
            Task::FillOutbox => {
                let receiver = beside(&key, "receiver");
                cx.send::<Vault, _>(&receiver, note("first"));
                cx.ask::<Vault, _>(&receiver, note("second"));
                cx.send::<Vault, _>(&receiver, note("third"));
                cx.ask::<Vault, _>(&receiver, note("fourth"));
            }
            Task::Subscribe => cx.subscribe(NEWS, &beside(&key, "topic")),
            Task::Publish(news) => cx.publish(NEWS, &beside(&key, "topic"), news),
            Task::AwaitRun => {
                let run = beside(&key, "awaited");
                cx.start_run::<Trip<1>>(&run, Plan::Signal);
                cx.await_run::<Trip<1>>(&run);
            }
            Task::CauseDeadLetters => {
                cx.send::<Desk, _>(&beside(&key, "fragile"), Task::Fragile("message".to_owned()));
                cx.after(Duration::ZERO, Task::Fragile("timer".to_owned()));
                cx.start_job(DOOMED, key.clone());
                cx.job(UNTYPED[3], key);
            }
            Task::Fix => self.is_fixed = true,
            Task::Fragile(text) if self.is_fixed => _ = self.note(text, cx),
            Task::Fragile(_) => cx.refuse("not fixed"),
            Task::Panic => panic!("a planned panic"),
        }
    }
}

impl Handle<Note> for Desk {
    type Reply = u64;
    fn handle(&mut self, Note(text): Note, cx: &mut Cx<Self>) -> u64 {
        self.note(text, cx)
    }
}

impl Handle<Noted> for Desk {
    type Reply = ();
    fn handle(&mut self, answer: Noted, cx: &mut Cx<Self>) {
        self.note(format!("{}: {:?}", answer.message.0, answer.reply), cx);
    }
}

impl Handle<News> for Desk {
    type Reply = ();
    fn handle(&mut self, news: News, cx: &mut Cx<Self>) {
        self.note(describe_news(news), cx);
    }
}

impl Handle<JobEnded> for Desk {
    type Reply = ();
    fn handle(&mut self, answer: JobEnded, cx: &mut Cx<Self>) {
        self.note(describe_job(answer), cx);
    }
}

impl Handle<RunEnded> for Desk {
    type Reply = ();
    fn handle(&mut self, ended: RunEnded, cx: &mut Cx<Self>) {
        self.note(format!("run: {}", ended.result.unwrap()), cx);
    }
}

impl Look<Notes> for Desk {
    type Reply = Vec<String>;
    fn try_look(&self, _: Notes, cx: &Cx<Self>) -> Loaded<Vec<String>> {
        Ok(cx.table(NOTES).range(.., NOTES_MAX)?.into_iter().map(|(_, text)| text).collect())
    }
}

entity!(Desk as "desk": Task, Note, Noted, News, JobEnded, RunEnded, Notes);

/// The last recording lacked this type, so all its messages, answers and news were left waiting.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Vault(Vec<String>);

#[derive(Serialize, Deserialize)]
pub(crate) enum Errand {
    Subscribe,
    /// Sends three asks: a desk handles one, refuses one, and panics at one.
    Ask,
    StartFailingJobs,
}
type TaskEnded = Answer<Desk, Task>;

impl Handle<Errand> for Vault {
    type Reply = ();
    fn handle(&mut self, errand: Errand, cx: &mut Cx<Self>) {
        let key = cx.key.clone();
        match errand {
            Errand::Subscribe => cx.subscribe(NEWS, &beside(&key, "topic")),
            Errand::Ask => {
                cx.ask::<Desk, _>(&beside(&key, "willing"), Task::Fix);
                cx.ask::<Desk, _>(&beside(&key, "refusing"), Task::Fragile("ask".to_owned()));
                cx.ask::<Desk, _>(&beside(&key, "panicking"), Task::Panic);
            }
            Errand::StartFailingJobs => {
                cx.start_job(DOOMED, key.clone());
                cx.start_job(DECLINED, key);
            }
        }
    }
}

impl Handle<Note> for Vault {
    type Reply = u64;
    fn handle(&mut self, Note(text): Note, _: &mut Cx<Self>) -> u64 {
        self.0.push(text);
        self.0.len() as u64
    }
}

impl Handle<TaskEnded> for Vault {
    type Reply = ();
    fn handle(&mut self, answer: TaskEnded, _: &mut Cx<Self>) {
        self.0.push(format!("{:?} {:?}", answer.failure_kind(), answer.refusal()));
    }
}

impl Handle<News> for Vault {
    type Reply = ();
    fn handle(&mut self, news: News, _: &mut Cx<Self>) {
        self.0.push(describe_news(news));
    }
}

impl Handle<JobEnded> for Vault {
    type Reply = ();
    fn handle(&mut self, answer: JobEnded, _: &mut Cx<Self>) {
        self.0.push(describe_job(answer));
    }
}

impl Look<Notes> for Vault {
    type Reply = Vec<String>;
    fn look(&self, _: Notes, _: &Cx<Self>) -> Vec<String> {
        self.0.clone()
    }
}

entity!(Vault as "vault": Errand, Note, TaskEnded, News, JobEnded, Notes);
