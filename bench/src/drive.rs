//! Driver of one benchmark run: connect, warm up, measure, drain.
//!
//! In a closed loop each connection sends its next batch when the previous one is answered. In an
//! open loop a timer issues operations at the offered rate, round-robin over the clients,
//! regardless of outstanding replies. With a [`Pool`], it uses only idle clients, and drops an
//! arrival if there is none.

use crate::{
    etcd,
    host::{Timer, processor_time, processor_times, send_signal},
    meter::{Meter, Record},
    plan::{Dataset, Fault, Plan, Protocol},
    pool::Pool,
    redis,
    threads::Sample,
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
/// The timer's shortest pause while the pool is exhausted. A wake-up for each dropped arrival would
/// take CPU time from the servers.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(1);
/// Attempts to open each connection before a run. Thousands of connections can overflow a server's
/// listen backlog, and an attempt then times out.
const CONNECT_ATTEMPTS: u32 = 20;

/// State shared by all clients of a run.
pub struct Run {
    pub plan: Plan,
    pub dataset: Rc<Dataset>,
    pub meter: RefCell<Option<Meter>>,
    /// Set at the end of the run, after which no operation may start.
    pub over: Cell<bool>,
    pool: Option<RefCell<Pool>>,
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

    /// Reports that a client has no operation in flight.
    pub fn release(&self, client: usize) {
        if let Some(pool) = &self.pool {
            pool.borrow_mut().release(client);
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
    let pool = plan.pool.then(|| RefCell::new(Pool::new(plan.connections)));
    let run =
        Rc::new(Run { plan, dataset, meter: RefCell::new(None), over: Cell::new(false), pool });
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
    let threads_before = sample_threads(&run.plan);
    sleep(until.saturating_duration_since(Instant::now())).await;
    let after = cpu_times(&run);
    let threads_after = sample_threads(&run.plan);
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
    let record = meter.record(&run.plan, between(before.0, after.0), between(before.1, after.1));
    let samples = threads_before.into_iter().zip(threads_after).zip(&run.plan.server_name);
    let operations = record.operations + record.errors;
    let servers: Option<_> =
        samples.map(|((before, after), name)| after?.since(&before?, name, operations)).collect();
    Ok(Record { servers: servers.unwrap_or_default(), ..record })
}

fn sample_threads(plan: &Plan) -> Vec<Option<Sample>> {
    plan.server_pid.iter().take(plan.server_name.len()).map(|pid| Sample::of(*pid)).collect()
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
    let mut woken = begin;
    for number in 0u64.. {
        let due = begin + Duration::from_secs_f64(number as f64 / run.plan.rate);
        if due >= until {
            return;
        }
        let pause_until = match &run.pool {
            // Yield regularly even when behind schedule, so that replies are read.
            None => (due > Instant::now() || number.is_multiple_of(64)).then_some(due),
            // Handle all overdue arrivals at once, or they would form an unbounded queue here.
            Some(_) if due <= woken => None,
            Some(pool) if pool.borrow().is_exhausted() => Some(due.max(woken + EXHAUSTED_PAUSE)),
            Some(_) => Some(due),
        };
        if let Some(then) = pause_until {
            if let Err(error) = timer.until(then).await {
                return eprintln!("load: the timer failed: {error}");
            }
            woken = Instant::now();
        }
        let client = match &run.pool {
            None => Some((number % run.plan.connections as u64) as usize),
            Some(pool) => pool.borrow_mut().acquire(),
        };
        if let Some(client) = client {
            clients.issue(client, due);
        } else if let Some(meter) = run.meter.borrow_mut().as_mut() {
            meter.dropped(due);
        }
    }
}

/// Opens a connection before a run, and repeats attempts that time out.
pub async fn connect_with_retries<T>(connect: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..CONNECT_ATTEMPTS {
        match connect().await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            ended => return ended,
        }
    }
    connect().await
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meter::ErrorKinds;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    const CONNECTIONS: u64 = 4;
    const ARRIVALS: u64 = 128;

    /// Offers writes for a second to a server that sends `reply` whenever it has read some bytes.
    /// With `None`, the server closes the connection instead.
    fn pooled_run(protocol: Protocol, reply: Option<&'static [u8]>) -> Record {
        let record = crate::block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let plan = Plan::new("test", protocol, &[listener.local_addr()?]);
            spawn_local(async move {
                while let Ok((mut stream, _)) = listener.accept().await {
                    spawn_local(async move {
                        while let (Ok(1..), Some(reply)) =
                            (stream.read(&mut [0; 1024]).await, reply)
                        {
                            stream.write_all(reply).await.unwrap();
                        }
                    });
                }
            });
            run(Plan {
                pool: true,
                connections: CONNECTIONS as usize,
                rate: ARRIVALS as f64,
                warmup: 0.0,
                seconds: 1.0,
                timeout: 2_000,
                server_pid: vec![std::process::id()],
                server_name: vec!["this".to_owned()],
                ..plan
            })
            .await
        });
        let record = record.unwrap();
        assert_eq!(record.operations + record.errors + record.dropped, ARRIVALS, "{record:?}");
        assert!(matches!(&record.servers[..], [cpu] if cpu.thread_us > 0.0), "{record:?}");
        record
    }

    #[test]
    fn a_silent_server_gets_one_operation_per_connection() {
        for protocol in [Protocol::Redis, Protocol::Etcd] {
            let record = pooled_run(protocol, Some(b""));
            assert_eq!(record.error_kinds, ErrorKinds { other: CONNECTIONS, ..Default::default() });
        }
    }

    #[test]
    fn a_reply_returns_the_connection_to_the_pool() {
        let record = pooled_run(Protocol::Redis, Some(b"-BUSY op 1\r\n"));
        assert!(record.error_kinds.busy > CONNECTIONS, "{record:?}");
    }

    #[test]
    fn a_broken_connection_returns_to_the_pool() {
        for protocol in [Protocol::Redis, Protocol::Etcd] {
            let record = pooled_run(protocol, None);
            assert!(record.error_kinds.other > CONNECTIONS, "{record:?}");
        }
    }

    #[test]
    fn only_a_timeout_repeats_an_attempt_to_connect() {
        let attempts = |kind: io::ErrorKind| {
            let count = Cell::new(0);
            let fail = async || {
                count.set(count.get() + 1);
                io::Result::<()>::Err(kind.into())
            };
            assert!(crate::block_on(connect_with_retries(fail)).is_err());
            count.get()
        };
        assert_eq!(attempts(io::ErrorKind::TimedOut), CONNECT_ATTEMPTS);
        assert_eq!(attempts(io::ErrorKind::ConnectionRefused), 1);
    }
}
