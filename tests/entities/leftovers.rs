//! The end of a simulation, for programs whose work never ends.

use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Handle, Job, JobAnswer, JobCx, JobId, entity,
    harness::{Config, Failure, Simulation, ms},
};

const WAIT: Job<(), ()> = Job::new("wait");

#[derive(Default, Serialize, Deserialize)]
struct Poller;

#[derive(Serialize, Deserialize)]
enum Do {
    /// Sends itself the same message.
    Loop,
    /// Starts a job that only a timer ends, and sets the timer for the next.
    Poll,
    Cancel(JobId),
}
type Done = JobAnswer<()>;

impl Handle<Do> for Poller {
    type Reply = ();
    fn handle(&mut self, action: Do, cx: &mut Cx<Self>) {
        match action {
            Do::Loop => cx.send::<Poller, _>(&cx.key.clone(), Do::Loop),
            Do::Poll => {
                let job = cx.start_job(WAIT, ());
                cx.after(ms(1_500), Do::Cancel(job));
                cx.after(ms(1_000), Do::Poll);
            }
            Do::Cancel(job) => cx.cancel_job(&job),
        }
    }
}

impl Handle<Done> for Poller {
    type Reply = ();
    fn handle(&mut self, _: Done, _: &mut Cx<Self>) {}
}

entity!(Poller as "poller": Do, Done);

fn finish_after(action: Do) -> Result<(), Failure> {
    let wait = async |(), cx: JobCx| {
        cx.cancelled().await;
        Ok(())
    };
    let simulation = Simulation::new().with::<Poller>().worker(WAIT, wait);
    // Slow disks keep the rounds of a loop few.
    let config = Config { sync: ms(40)..ms(41), ..Config::new(1) };
    let mut t = simulation.time_limit(ms(1_000)).start_cluster(config)?;
    let poller = t.ring(5554).get::<Poller>("a");
    t.block_on(poller.ask(action))?.unwrap();
    t.finish().map(drop)
}

#[test]
#[ignore = "long tier"]
fn messages_that_cause_each_other_for_ever_fail_the_run() {
    let Failure { text } = finish_after(Do::Loop).unwrap_err();
    assert!(text.contains("work is left") && text.contains("poller/a"), "{text}");
}

#[test]
#[ignore = "long tier"]
fn the_jobs_of_a_periodic_timer_may_need_timers_to_end() -> Result<(), Failure> {
    finish_after(Do::Poll)
}
