//! Driver of one benchmark run: connect, warm up, measure, drain.
//!
//! In a closed loop each connection sends its next batch when the previous one is answered. In an
//! open loop a timer issues operations at the offered rate, round-robin over the clients,
//! regardless of outstanding replies.

use crate::{
    etcd,
    host::{Timer, processor_time, processor_times, send_signal},
    meter::{Meter, Record},
    plan::{Dataset, Fault, Plan, Protocol},
    redis,
};
use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    time::{Duration, Instant},
};
use tokio::{task::spawn_local, time::sleep};

/// How often connections are checked for timeouts.
const SWEEP: Duration = Duration::from_millis(20);
/// How long a run waits for its last replies, in addition to the clients' timeout.
const GRACE: Duration = Duration::from_millis(500);

/// State shared by all clients of a run.
pub struct Run {
    pub plan: Plan,
    pub dataset: Rc<Dataset>,
    pub meter: RefCell<Option<Meter>>,
    /// Set at the end of the run, after which no operation may start.
    pub over: Cell<bool>,
}

impl Run {
    pub fn done(&self, due: Instant, now: Instant, live: bool) {
        if let Some(meter) = self.meter.borrow_mut().as_mut() {
            meter.done(due, now, live);
        }
    }

    pub fn failed(&self, due: Instant, now: Instant, live: bool, why: &str) {
        if let Some(meter) = self.meter.borrow_mut().as_mut() {
            meter.failed(due, now, live, why);
        }
    }

    /// Whether the server at `address` is not the target of the injected fault.
    pub fn is_live(&self, address: std::net::SocketAddr) -> bool {
        self.plan.victim != Some(address)
    }
}

/// All clients of one protocol.
pub trait Clients {
    /// Starts the closed loop.
    fn begin(&self);
    /// Sends one open-loop operation from client number `client`.
    fn issue(&self, client: usize, due: Instant);
    /// Closes connections that have timed out.
    fn sweep(&self, now: Instant);
    fn is_idle(&self) -> bool;
    /// Counts all operations in flight as failed.
    fn give_up(&self, now: Instant);
}

pub async fn run(plan: Plan) -> io::Result<Record> {
    plan.check()?;
    raise_open_files();
    let dataset = Dataset::new(plan.keys, plan.value_bytes, plan.workload)?;
    let dataset = Rc::new(dataset.of_round(plan.round));
    let run = Rc::new(Run { plan, dataset, meter: RefCell::new(None), over: Cell::new(false) });
    let clients: Rc<dyn Clients> = match run.plan.protocol {
        Protocol::Redis => Rc::new(redis::connect(&run).await?),
        Protocol::Etcd => Rc::new(etcd::connect(&run).await?),
    };
    let begin = Instant::now();
    let from = begin + Duration::from_secs_f64(run.plan.warmup);
    let until = from + Duration::from_secs_f64(run.plan.seconds);
    *run.meter.borrow_mut() = Some(Meter::new(from, until, run.plan.is_open())?);
    let offered = if run.plan.is_open() {
        Some(spawn_local(offer(Rc::clone(&run), Rc::clone(&clients), begin, until)))
    } else {
        clients.begin();
        None
    };
    let sweeper = spawn_local(sweep(Rc::clone(&clients)));
    if let (Some(fault), Some(pid)) = (run.plan.fault, run.plan.victim_pid) {
        let at = from + Duration::from_secs_f64(run.plan.fault_after);
        spawn_local(async move {
            sleep(at.saturating_duration_since(Instant::now())).await;
            if let Err(error) = send_signal(pid, fault == Fault::Kill) {
                eprintln!("load: cannot signal process {pid}: {error}");
            }
        });
    }
    sleep(from.saturating_duration_since(Instant::now())).await;
    let before = cpu_times(&run);
    sleep(until.saturating_duration_since(Instant::now())).await;
    let after = cpu_times(&run);
    run.over.set(true);
    let deadline = Instant::now() + run.plan.timeout() + GRACE;
    let is_late = || offered.as_ref().is_some_and(|offered| !offered.is_finished());
    while (is_late() || !clients.is_idle()) && Instant::now() < deadline {
        sleep(SWEEP).await;
    }
    sweeper.abort();
    clients.give_up(Instant::now());
    let meter = run.meter.borrow_mut().take();
    let meter = meter.ok_or_else(|| io::Error::other("the run was measured twice"))?;
    let between =
        |before: Option<Duration>, after: Option<Duration>| Some(after?.saturating_sub(before?));
    Ok(meter.record(&run.plan, between(before.0, after.0), between(before.1, after.1)))
}

/// Returns the CPU time of the servers and of this process.
fn cpu_times(run: &Run) -> (Option<Duration>, Option<Duration>) {
    (processor_times(&run.plan.server_pid), processor_time(std::process::id()))
}

async fn offer(run: Rc<Run>, clients: Rc<dyn Clients>, begin: Instant, until: Instant) {
    let timer = match Timer::new() {
        Ok(timer) => timer,
        Err(error) => return eprintln!("load: cannot create the timer: {error}"),
    };
    for number in 0u64.. {
        let due = begin + Duration::from_secs_f64(number as f64 / run.plan.rate);
        if due >= until {
            return;
        }
        // Yield regularly even when behind schedule, so that replies are read.
        let pause = due > Instant::now() || number.is_multiple_of(64);
        if pause && let Err(error) = timer.until(due).await {
            return eprintln!("load: the timer failed: {error}");
        }
        clients.issue((number % run.plan.connections as u64) as usize, due);
    }
}

async fn sweep(clients: Rc<dyn Clients>) {
    loop {
        sleep(SWEEP).await;
        clients.sweep(Instant::now());
    }
}

/// Raises the file descriptor limit. A failure is ignored, because a later connect reports it.
fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}
