//! The load generator. It answers a request for a turn only after it has verified the effects.

use super::{
    entities::Operation,
    http::{Connection, Message},
    workload::{Call, Workload},
};
use crate::load::{Caller, Fallible, Turn, verify};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    io::{self, Write},
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::{TcpStream, UdpSocket},
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// The longest wait for a notification or a commit. It is below the time-out of the script.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The callers that set up a workload, and those that read its sums.
const UNMEASURED_CALLERS: usize = 64;

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// The sum that each entity of a workload must have, over all turns.
type ExpectedSums = Arc<Mutex<BTreeMap<String, u64>>>;

/// Connects the callers to the nodes in rotation, and runs until the standard input ends. A line
/// `ports PORT...` replaces the nodes, and gets no answer.
pub(crate) fn run() -> Fallible<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut ports = Vec::new();
    let mut sums = BTreeMap::new();
    for line in io::stdin().lines() {
        let line = line?;
        if let Some(list) = line.strip_prefix("ports ") {
            ports = list.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
            continue;
        }
        let turn = Turn::parse(&line)?;
        let workload = Workload::parse(&turn.workload)?;
        let entry = sums.entry(workload);
        let is_first = matches!(entry, Entry::Vacant(_));
        let generator = Generator { workload, ports: &ports, sums: entry.or_default() };
        let figures = runtime.block_on(async {
            if is_first {
                generator.set_up().await?;
            }
            let figures = generator.measure(&turn).await?;
            if workload == Workload::Keyed {
                generator.repeat_key().await?;
            }
            generator.verify_sums().await?;
            Fallible::Ok(figures)
        })?;
        writeln!(io::stdout(), "{figures}")?;
    }
    Ok(())
}

struct Generator<'a> {
    workload: Workload,
    ports: &'a [u16],
    sums: &'a ExpectedSums,
}

impl Generator<'_> {
    fn connect(&self, caller: usize) -> Fallible<Connection> {
        let port = self.ports.iter().cycle().nth(caller).ok_or("expected `ports PORT...` first")?;
        let stream = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, *port))?;
        stream.set_nonblocking(true)?;
        Connection::new(TcpStream::from_std(stream)?)
    }

    fn client(&self, index: usize) -> Fallible<Client> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_nonblocking(true)?;
        Ok(Client {
            index,
            workload: self.workload,
            connection: self.connect(index)?,
            port: socket.local_addr()?.port(),
            notifications: UdpSocket::from_std(socket)?,
            sums: Arc::clone(self.sums),
        })
    }

    async fn set_up(&self) -> Fallible<()> {
        let operations = self.workload.setup_operations();
        let mut tasks = JoinSet::new();
        for index in 0..UNMEASURED_CALLERS {
            let mut client = self.client(index)?;
            tasks.spawn(async move {
                for number in (index..operations).step_by(UNMEASURED_CALLERS) {
                    client.call(number).await?;
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    }

    async fn measure(&self, turn: &Turn) -> Fallible<String> {
        let next_index = AtomicUsize::new(0);
        turn.measure(|| self.client(next_index.fetch_add(1, Ordering::Relaxed))).await
    }

    /// Sends one request through two nodes. It must get the same reply, and take effect once.
    async fn repeat_key(&self) -> Fallible<()> {
        let mut client = self.client(0)?;
        let (_, request) = client.next_request(0).await?;
        let reply = client.connection.request(&request).await?;
        verify(self.connect(1)?.request(&request).await?, reply)
    }

    async fn verify_sums(&self) -> Fallible<()> {
        let sums = Vec::from_iter(self.sums.lock().await.clone());
        let mut tasks = JoinSet::new();
        for (index, share) in sums.chunks(sums.len() / UNMEASURED_CALLERS + 1).enumerate() {
            let mut connection = self.connect(index)?;
            let share = share.to_vec();
            tasks.spawn(async move {
                for (entity, expected) in share {
                    verify_sum(&mut connection, &entity, expected).await?;
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    }
}

async fn verify_sum(connection: &mut Connection, entity: &str, expected: u64) -> Fallible<()> {
    let request = Message::post(&format!("{entity}/get"), "null".to_owned());
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let sum: u64 = connection.request(&request).await?.parse()?;
        // The last handler notifies the caller before it commits.
        if sum >= expected || Instant::now() > deadline {
            return verify(sum, expected).map_err(|error| format!("{entity}: {error}").into());
        }
        sleep(Duration::from_millis(10)).await;
    }
}

struct Client {
    index: usize,
    workload: Workload,
    connection: Connection,
    notifications: UdpSocket,
    /// The port of `notifications`.
    port: u16,
    sums: ExpectedSums,
}

impl Client {
    /// Returns a new operation's id and request, and adds its effects to the expected sums.
    async fn next_request(&self, number: usize) -> Fallible<(u64, Message)> {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let plan = self.workload.plan(Call { id, number, caller: self.index });
        let mut sums = self.sums.lock().await;
        for (entity, increase) in plan.effects {
            *sums.entry(entity).or_default() += increase;
        }
        let body = serde_json::to_string(&Operation { id, port: self.port })?;
        let idempotency_key = (self.workload == Workload::Keyed).then(|| id.to_string());
        Ok((id, Message { idempotency_key, ..Message::post(&plan.path, body) }))
    }

    /// Skips the duplicates of earlier notifications.
    async fn notification(&self, id: u64) -> Fallible<()> {
        let expected = id.to_string();
        let mut datagram = Vec::with_capacity(32);
        while datagram != expected.as_bytes() {
            datagram.clear();
            self.notifications.recv_buf(&mut datagram).await?;
        }
        Ok(())
    }
}

impl Caller for Client {
    async fn call(&mut self, number: usize) -> Fallible<()> {
        let (id, request) = self.next_request(number).await?;
        self.connection.request(&request).await?;
        if self.workload.notifies() {
            let late = |_| format!("{}: the last handler did not run in time", request.start_line);
            timeout(TIMEOUT, self.notification(id)).await.map_err(late)??;
        }
        Ok(())
    }
}
