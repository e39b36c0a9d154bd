//! etcd clients: one HTTP/2 connection each, with the pipeline depth as the number of concurrent
//! calls.
//!
//! After a timeout or a broken connection the client moves to the next address, as etcd's own
//! client does. The operation counts as failed and is not retried.

use crate::{
    drive::{Clients, Run, connect_with_retries},
    grpc::{
        CallError, Channel, Empty, PUT, PutRequest, RANGE, RangeRequest, RangeResponse, STATUS,
        StatusResponse,
    },
    meter::MISSING_KEY,
    plan::{Dataset, Generator, Operation, key},
};
use bytes::{Bytes, BytesMut};
use prost::Message;
use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};
use tokio::{
    sync::Mutex,
    task::spawn_local,
    time::{sleep, timeout},
};

/// Pause after a failed connection attempt.
const RETRY: Duration = Duration::from_millis(5);

/// A client's connection. `index` counts its connection attempts.
#[derive(Clone)]
struct Current {
    channel: Channel,
    address: SocketAddr,
    index: usize,
}

struct Client {
    run: Rc<Run>,
    number: usize,
    current: RefCell<Option<Current>>,
    /// Index of the next address. Locked while a task connects.
    next: Mutex<usize>,
    generator: RefCell<Generator>,
    in_flight: Cell<usize>,
    /// The due times of the operations in flight, to report those that never finish.
    due: RefCell<std::collections::BTreeMap<u64, Instant>>,
    numbers: Cell<u64>,
}

pub struct Etcd {
    clients: Vec<Rc<Client>>,
}

/// Connects all clients, or fails at the first connection error.
pub async fn connect(run: &Rc<Run>) -> io::Result<Etcd> {
    let mut clients = Vec::new();
    for index in 0..run.plan.connections {
        let client = Client {
            run: Rc::clone(run),
            number: index,
            current: RefCell::new(None),
            next: Mutex::new(index),
            generator: RefCell::new(Generator::new(&run.dataset, index)),
            in_flight: Cell::new(0),
            due: RefCell::default(),
            numbers: Cell::new(0),
        };
        connect_with_retries(async || client.connect_next(&mut *client.next.lock().await).await)
            .await?;
        clients.push(Rc::new(client));
    }
    Ok(Etcd { clients })
}

impl Clients for Etcd {
    fn begin(&self) {
        for client in &self.clients {
            for _ in 0..client.run.plan.pipeline {
                let client = Rc::clone(client);
                spawn_local(async move {
                    while !client.run.over.get() {
                        client.operate(Instant::now()).await;
                    }
                });
            }
        }
    }

    fn issue(&self, client: usize, due: Instant) {
        if let Some(client) = self.clients.get(client).cloned() {
            spawn_local(async move { client.operate(due).await });
        }
    }

    /// Does nothing, because every call has its own timeout.
    fn sweep(&self, _now: Instant) {}

    fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.in_flight.get() == 0)
    }

    fn give_up(&self, now: Instant) {
        for client in &self.clients {
            for due in std::mem::take(&mut *client.due.borrow_mut()).into_values() {
                client.run.failed(due, now, true, "no answer at the end of the run");
            }
        }
    }
}

impl Client {
    async fn operate(&self, due: Instant) {
        let number = self.numbers.replace(self.numbers.get() + 1);
        self.in_flight.set(self.in_flight.get() + 1);
        self.due.borrow_mut().insert(number, due);
        let op = self.generator.borrow_mut().next();
        let limit = self.run.plan.timeout();
        let connected = self.connected(due + limit).await;
        let (ended, live) = match connected {
            None => (Err("no connection".to_owned()), true),
            Some(current) => {
                let ended = timeout(limit, self.call(&current.channel, &op)).await;
                let late = || Err(CallError::Broken(format!("no answer in {limit:?}")));
                let ended = ended.unwrap_or_else(|_| late());
                if matches!(ended, Err(CallError::Broken(_))) {
                    self.leave(&current);
                }
                let message = |(CallError::Broken(why) | CallError::Refused(why)): CallError| why;
                (ended.map_err(message), self.run.is_live(current.address))
            }
        };
        self.in_flight.set(self.in_flight.get() - 1);
        self.run.release(self.number);
        // If the entry is gone, `give_up` has already counted this operation as failed.
        if self.due.borrow_mut().remove(&number).is_none() {
            return;
        }
        match ended {
            Ok(()) => self.run.done(due, Instant::now(), live),
            Err(why) => self.run.failed(due, Instant::now(), live, &why),
        }
    }

    async fn call(&self, channel: &Channel, op: &Operation) -> Result<(), CallError> {
        let dataset = &self.run.dataset;
        if op.write {
            return channel.call(PUT, &put(dataset, op.key, op.offset)).await.map(|_| ());
        }
        let key = Bytes::copy_from_slice(&key(op.key));
        let answer = channel.call(RANGE, &RangeRequest { key: key.clone() }).await?;
        let found = RangeResponse::decode(answer);
        let found = found.map_err(|error| CallError::Broken(error.to_string()))?;
        let refused = |why: &str| Err(CallError::Refused(why.to_owned()));
        match found.kvs.as_slice() {
            [pair] if pair.key == key && dataset.is_value(op.key, &pair.value) => Ok(()),
            [] => refused(MISSING_KEY),
            _ => refused("wrong value for this key"),
        }
    }

    /// Returns the connection, and reconnects if necessary. Returns `None` at the deadline.
    async fn connected(&self, until: Instant) -> Option<Current> {
        loop {
            if let Some(current) = self.current.borrow().clone() {
                return Some(current);
            }
            let mut next = self.next.lock().await;
            if self.current.borrow().is_some() {
                continue;
            }
            if self.connect_next(&mut next).await.is_err() {
                sleep(RETRY).await;
            }
            if Instant::now() >= until {
                return None;
            }
        }
    }

    async fn connect_next(&self, next: &mut usize) -> io::Result<()> {
        let index = *next;
        *next += 1;
        let address = self.run.plan.address[index % self.run.plan.address.len()];
        let channel = Channel::open(address).await?;
        *self.current.borrow_mut() = Some(Current { channel, address, index });
        Ok(())
    }

    /// Drops this connection, unless it has already been replaced.
    fn leave(&self, current: &Current) {
        let mut now = self.current.borrow_mut();
        if now.as_ref().is_some_and(|now| now.index == current.index) {
            *now = None;
        }
    }
}

pub fn put(dataset: &Dataset, number: u64, offset: usize) -> PutRequest {
    let mut value = BytesMut::with_capacity(dataset.value_bytes);
    dataset.put_value(&mut value, number, offset);
    PutRequest { key: Bytes::copy_from_slice(&key(number)), value: value.freeze() }
}

/// Returns the index of the leader's address.
pub async fn leader(addresses: &[SocketAddr]) -> io::Result<usize> {
    for (index, address) in addresses.iter().enumerate() {
        let channel = Channel::open(*address).await?;
        let answer = channel.call(STATUS, &Empty {}).await;
        let answer = answer.map_err(|error| io::Error::other(format!("{error:?}")))?;
        let status = StatusResponse::decode(answer).map_err(io::Error::other)?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(index);
        }
    }
    Err(io::Error::other("no server is the leader"))
}
