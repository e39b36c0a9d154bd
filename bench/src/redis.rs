//! Redis clients, with one connection each.
//!
//! Each connection has a task that reads replies. In a closed loop that task also writes the
//! commands; in an open loop the rate timer does. A separate task writes any bytes that the socket
//! does not accept immediately.
//!
//! Operations in flight on a broken or silent connection have an unknown outcome. They count as
//! failed and are not retried. The client moves to the next address, or to the master that the
//! Sentinels report.

use crate::{
    drive::{Clients, Run, connect_with_retries},
    meter::MISSING_KEY,
    plan::Generator,
    resp::{self, Reply},
    slots::Slots,
};
use bytes::{Buf, BytesMut};
use std::{
    cell::RefCell,
    collections::VecDeque,
    io,
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream, lookup_host,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    task::spawn_local,
    time::{sleep, timeout},
};

/// Minimum free space in the read buffer.
const READ_BYTES: usize = 16 * 1024;
/// Pause after a failed connection attempt.
const RETRY: Duration = Duration::from_millis(5);
/// Timeout for connecting and for a Sentinel's reply.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// The command that a pending reply answers.
enum Expected {
    /// A write that completes with its reply.
    Write {
        due: Instant,
    },
    Read {
        due: Instant,
        key: u64,
    },
    /// A write that completes with the following WAIT.
    AwaitsWait {
        due: Instant,
    },
    Wait {
        since: Instant,
    },
}

impl Expected {
    fn since(&self) -> Instant {
        match self {
            Expected::Write { due } | Expected::Read { due, .. } | Expected::AwaitsWait { due } => {
                *due
            }
            Expected::Wait { since } => *since,
        }
    }
}

struct State {
    writer: Option<Rc<OwnedWriteHalf>>,
    address: SocketAddr,
    /// Bytes that the socket has not accepted yet.
    out: BytesMut,
    flushing: bool,
    expected: VecDeque<Expected>,
    /// Due times of answered writes whose WAIT is pending.
    unacked: Vec<Instant>,
    /// The due times of operations that cannot be sent until the client has reconnected.
    backlog: VecDeque<Instant>,
    generator: Generator,
    /// When the connection started to wait for its next reply.
    waiting_since: Option<Instant>,
}

struct Client {
    run: Rc<Run>,
    number: usize,
    state: RefCell<State>,
}

pub struct Redis {
    clients: Vec<Rc<Client>>,
    readers: RefCell<Vec<OwnedReadHalf>>,
}

/// Connects all clients. Fails at the first connection error, because a run with fewer clients is
/// not comparable.
pub async fn connect(run: &Rc<Run>) -> io::Result<Redis> {
    let (mut clients, mut readers) = (Vec::new(), Vec::new());
    for number in 0..run.plan.connections {
        let address = run.plan.address[number % run.plan.address.len()];
        let (reader, writer) = connect_with_retries(|| open(address)).await?.into_split();
        let slots = if run.plan.cluster { Some(Slots::of(address).await?) } else { None };
        let state = State {
            writer: Some(Rc::new(writer)),
            address,
            out: BytesMut::new(),
            flushing: false,
            expected: VecDeque::new(),
            unacked: Vec::new(),
            backlog: VecDeque::new(),
            generator: Generator::new(&run.dataset, number).within(slots),
            waiting_since: None,
        };
        let run = Rc::clone(run);
        clients.push(Rc::new(Client { run, number, state: RefCell::new(state) }));
        readers.push(reader);
    }
    let redis = Redis { clients, readers: RefCell::new(readers) };
    if run.plan.is_open() {
        redis.start();
    }
    Ok(redis)
}

/// Connects with `TCP_NODELAY`, because commands are already batched.
pub async fn open(address: SocketAddr) -> io::Result<TcpStream> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
    let stream = timeout(REPLY_TIMEOUT, TcpStream::connect(address)).await;
    let stream = stream.map_err(|late| named(late.into()))?.map_err(named)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Redis {
    fn start(&self) {
        for (client, reader) in self.clients.iter().zip(self.readers.take()) {
            spawn_local(Rc::clone(client).serve(reader));
        }
    }
}

impl Clients for Redis {
    fn begin(&self) {
        self.start();
    }

    fn issue(&self, client: usize, due: Instant) {
        if let Some(client) = self.clients.get(client) {
            let mut state = client.state.borrow_mut();
            state.backlog.push_back(due);
            client.send_backlog(&mut state);
        }
    }

    fn sweep(&self, now: Instant) {
        for client in &self.clients {
            client.sweep(now);
        }
    }

    fn is_idle(&self) -> bool {
        let idle = |state: &State| state.expected.is_empty() && state.backlog.is_empty();
        self.clients.iter().all(|client| idle(&client.state.borrow()))
    }

    fn give_up(&self, now: Instant) {
        for client in &self.clients {
            client.lost(now, "no answer at the end of the run");
            let mut state = client.state.borrow_mut();
            let live = client.run.is_live(state.address);
            for due in state.backlog.drain(..) {
                client.run.failed(due, now, live, "no connection at the end of the run");
            }
        }
    }
}

impl Client {
    /// Runs a client, with reconnects, until its task is dropped. The task outlives the
    /// measurement, because an open loop that is behind schedule still issues operations afterward.
    async fn serve(self: Rc<Client>, reader: OwnedReadHalf) {
        let mut reader = Some(reader);
        let mut index = self.number;
        loop {
            let Some(mut current) = reader.take() else {
                index += 1;
                match self.reconnect(index).await {
                    Ok(fresh) => reader = Some(fresh),
                    Err(_) => sleep(RETRY).await,
                }
                continue;
            };
            self.send();
            let why = self.read(&mut current).await;
            self.lost(Instant::now(), &why);
        }
    }

    async fn reconnect(&self, index: usize) -> io::Result<OwnedReadHalf> {
        let plan = &self.run.plan;
        let address = if plan.sentinel.is_empty() {
            plan.address[index % plan.address.len()]
        } else {
            master(plan.sentinel[index % plan.sentinel.len()]).await?
        };
        let (reader, writer) = open(address).await?.into_split();
        let mut state = self.state.borrow_mut();
        state.writer = Some(Rc::new(writer));
        state.address = address;
        Ok(reader)
    }

    /// Sends the backlog in an open loop, or the next batch in a closed loop.
    fn send(self: &Rc<Client>) {
        let mut state = self.state.borrow_mut();
        if self.run.plan.is_open() {
            self.send_backlog(&mut state);
        } else if !self.run.over.get() {
            let now = Instant::now();
            let due = repeated(now, self.run.plan.pipeline);
            self.write(&mut state, due);
        }
    }

    fn send_backlog(self: &Rc<Client>, state: &mut State) {
        if state.writer.is_some() && !state.backlog.is_empty() {
            let due = std::mem::take(&mut state.backlog);
            self.write(state, due.into_iter());
        }
    }

    /// Writes a batch of operations with one system call.
    fn write(self: &Rc<Client>, state: &mut State, due: impl Iterator<Item = Instant>) {
        let wait = self.run.plan.wait;
        let (mut written, mut since) = (false, Instant::now());
        for due in due {
            let op = state.generator.next();
            resp::command(&mut state.out, &self.run.dataset, &op);
            since = due;
            state.expected.push_back(match op.write {
                true if wait > 0 => Expected::AwaitsWait { due },
                true => Expected::Write { due },
                false => Expected::Read { due, key: op.key },
            });
            written |= op.write && wait > 0;
        }
        if written {
            resp::wait(&mut state.out, wait);
            state.expected.push_back(Expected::Wait { since });
        }
        state.waiting_since.get_or_insert_with(Instant::now);
        self.flush(state);
    }

    fn flush(self: &Rc<Client>, state: &mut State) {
        let Some(writer) = state.writer.clone() else { return };
        if state.flushing {
            return;
        }
        match writer.try_write(&state.out) {
            Ok(taken) => state.out.advance(taken),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // The reader gets the same error and handles it.
            Err(_) => return,
        }
        if !state.out.is_empty() {
            state.flushing = true;
            spawn_local(Rc::clone(self).flush_rest(writer));
        }
    }

    /// Writes the remaining bytes as the socket becomes writable.
    async fn flush_rest(self: Rc<Client>, writer: Rc<OwnedWriteHalf>) {
        while writer.writable().await.is_ok() {
            let mut state = self.state.borrow_mut();
            if !state.writer.as_ref().is_some_and(|now| Rc::ptr_eq(now, &writer)) {
                return;
            }
            match writer.try_write(&state.out) {
                Ok(taken) => state.out.advance(taken),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => break,
            }
            if state.out.is_empty() {
                state.flushing = false;
                return;
            }
        }
    }

    /// Reads replies until the connection fails, and returns the reason.
    async fn read(self: &Rc<Client>, reader: &mut OwnedReadHalf) -> String {
        let capacity = READ_BYTES.max(self.run.plan.value_bytes);
        let mut bytes = BytesMut::with_capacity(capacity);
        loop {
            bytes.reserve(capacity);
            match reader.read_buf(&mut bytes).await {
                Ok(0) => return "connection closed".to_owned(),
                Ok(_) => {}
                Err(error) => return error.to_string(),
            }
            if let Err(why) = self.take(&mut bytes) {
                return why;
            }
        }
    }

    /// Processes all complete replies in the buffer.
    fn take(self: &Rc<Client>, bytes: &mut BytesMut) -> Result<(), String> {
        let now = Instant::now();
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let live = self.run.is_live(state.address);
        while let Some((reply, size)) = resp::reply(bytes) {
            let Some(expected) = state.expected.pop_front() else {
                return Err("a reply without a request".to_owned());
            };
            self.end(&mut state.unacked, expected, reply, now, live)?;
            bytes.advance(size);
            state.waiting_since = Some(now);
        }
        if state.expected.is_empty() {
            state.waiting_since = None;
            self.run.release(self.number);
            if !self.run.plan.is_open() && !self.run.over.get() {
                self.write(state, repeated(now, self.run.plan.pipeline));
            }
        }
        Ok(())
    }

    /// Completes the operations that a reply answers.
    fn end(
        &self,
        unacked: &mut Vec<Instant>,
        expected: Expected,
        reply: Reply<'_>,
        now: Instant,
        live: bool,
    ) -> Result<(), String> {
        match (expected, reply) {
            (Expected::Write { due }, Reply::Simple | Reply::Integer(_)) => {
                self.run.done(due, now, live)
            }
            (Expected::Read { due, key }, Reply::Bulk(value)) => {
                if self.run.dataset.is_value(key, value) {
                    self.run.done(due, now, live);
                } else {
                    self.run.failed(due, now, live, "wrong value for this key");
                }
            }
            (Expected::AwaitsWait { due }, Reply::Simple | Reply::Integer(_)) => unacked.push(due),
            (Expected::Wait { .. }, Reply::Integer(replicas)) => {
                for due in unacked.drain(..) {
                    if replicas >= i64::from(self.run.plan.wait) {
                        self.run.done(due, now, live);
                    } else {
                        self.run.failed(due, now, live, "too few replicas");
                    }
                }
            }
            (expected, reply) => {
                let why = describe(reply);
                if !matches!(expected, Expected::Wait { .. }) {
                    self.run.failed(expected.since(), now, live, &why);
                }
                // The master may have become a replica, so reconnect through the Sentinels.
                if !self.run.plan.sentinel.is_empty() {
                    return Err(why);
                }
                if matches!(expected, Expected::Wait { .. }) {
                    for due in unacked.drain(..) {
                        self.run.failed(due, now, live, &why);
                    }
                }
            }
        }
        Ok(())
    }

    /// Fails all operations in flight after the connection is lost.
    fn lost(&self, now: Instant, why: &str) {
        let mut state = self.state.borrow_mut();
        let live = self.run.is_live(state.address);
        let unacked = std::mem::take(&mut state.unacked);
        let expected = std::mem::take(&mut state.expected);
        let ended = expected.iter().filter(|it| !matches!(it, Expected::Wait { .. }));
        for due in unacked.into_iter().chain(ended.map(Expected::since)) {
            self.run.failed(due, now, live, why);
        }
        state.writer = None;
        state.out.clear();
        state.flushing = false;
        state.waiting_since = None;
        self.run.release(self.number);
    }

    /// Shuts down a connection that has timed out, which wakes its reader.
    fn sweep(&self, now: Instant) {
        let state = self.state.borrow();
        let waited = state.waiting_since.map(|since| now.saturating_duration_since(since));
        if let (Some(waited), Some(writer)) = (waited, &state.writer)
            && waited > self.run.plan.timeout()
        {
            let stream: &TcpStream = (**writer).as_ref();
            let _ = rustix::net::shutdown(stream, rustix::net::Shutdown::Both);
        }
    }
}

fn repeated(due: Instant, count: usize) -> impl Iterator<Item = Instant> {
    std::iter::repeat_n(due, count)
}

fn describe(reply: Reply<'_>) -> String {
    match reply {
        Reply::Error(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Nil => MISSING_KEY.to_owned(),
        other => format!("an unexpected reply: {other:?}"),
    }
}

/// Queries a Sentinel for the address of the master named `bench`.
async fn master(sentinel: SocketAddr) -> io::Result<SocketAddr> {
    let no_master = || io::Error::other("the Sentinel names no master");
    let mut stream = open(sentinel).await?;
    stream.write_all(b"SENTINEL GET-MASTER-ADDR-BY-NAME bench\r\n").await?;
    let mut bytes = BytesMut::new();
    // The reply has five lines: `*2`, `$length`, host, `$length`, port.
    loop {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let lines: Vec<_> = text.split("\r\n").collect();
        if let [_, _, host, _, port, ..] = lines.as_slice()
            && lines.len() > 5
        {
            let port: u16 = port.parse().map_err(|_| no_master())?;
            return lookup_host((*host, port)).await?.next().ok_or_else(no_master);
        }
        let read = timeout(REPLY_TIMEOUT, stream.read_buf(&mut bytes)).await??;
        if read == 0 || text.starts_with("*-1") {
            return Err(no_master());
        }
    }
}
