//! The replication link: `PSYNC`, acknowledgments, reconnects, and a queue of received commands.

use super::{
    OUTAGE_MAX, START_AGAIN, checkpoint::StreamPosition, guard::ReplicaGuard, translate::SKIPPED,
    wire,
};
use crate::{
    backup::{REPLY_TIMEOUT, RETRY_DELAY, redis::RedisServer},
    client::Reply,
    common::out,
    local::failure::Failure,
    tls::MaybeTlsStream,
};
use bytes::Bytes;
use simpledynamo_data::common::args;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::pending,
    io,
    time::Duration,
};
use tokio::{
    io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, BufReader},
    sync::Notify,
    time::{Instant, sleep},
};

/// The memory of queued commands. Beyond it, the source buffers them.
const QUEUE_BYTES: usize = 512 << 20;
/// A batch ends at the first end of a source's transaction after this many bytes.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// A longer transaction of the source is split.
const TRANSACTION_BYTES: usize = 32 << 20;
const ACKNOWLEDGE_EVERY: Duration = Duration::from_millis(200);
const GUARD_EVERY: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 64 * 1_024;

pub(super) type SourceStream = BufReader<MaybeTlsStream>;

pub(super) struct StreamCommand {
    pub(super) args: Vec<Bytes>,
    pub(super) end: StreamPosition,
    /// Whether the next command belongs to the same transaction.
    pub(super) is_continued: bool,
}

impl StreamCommand {
    /// Whether the command proves that a client writes. A deletion may be an expiration.
    pub(super) fn is_client_write(&self) -> bool {
        !self.is_any_of(&SKIPPED) && !self.is_any_of(&["del", "unlink", "hdel"])
    }

    fn is_any_of(&self, names: &[&str]) -> bool {
        self.args.first().is_some_and(|own| names.iter().any(|name| args::is(own, name)))
    }

    fn memory(&self) -> usize {
        let args = self.args.iter().map(|arg| arg.len() + 2 * size_of::<Bytes>());
        size_of::<StreamCommand>() + self.end.replication_id.len() + args.sum::<usize>()
    }
}

pub(super) struct Link<'a> {
    server: &'a RedisServer<'a>,
    guard: ReplicaGuard<'a>,
    pub(super) received: RefCell<StreamPosition>,
    /// The offset up to which the cluster has the stream.
    pub(super) applied: Cell<u64>,
    /// The offset after the last received write of a client.
    pub(super) last_write: Cell<u64>,
    /// Whether no further command will arrive.
    pub(super) has_ended: Cell<bool>,
    in_transaction: Cell<bool>,
    queue: RefCell<VecDeque<StreamCommand>>,
    queued_bytes: Cell<usize>,
    has_commands: Notify,
    has_space: Notify,
}

/// An error that a reconnect does not fix.
pub(super) fn permanent(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

fn refusal(command: &str, reply: &str) -> io::Error {
    let why = format!("{command} was refused: {:.200}", reply.trim_end());
    let is_transient = ["LOADING", "NOMASTERLINK", "BUSY", "max number of clients"];
    if is_transient.iter().any(|it| reply.contains(it)) {
        io::Error::other(why)
    } else {
        permanent(why)
    }
}

impl<'a> Link<'a> {
    pub(super) fn new(server: &'a RedisServer<'a>, from: StreamPosition) -> Link<'a> {
        Link {
            server,
            guard: ReplicaGuard::new(server),
            applied: Cell::new(from.offset),
            received: RefCell::new(from),
            last_write: Cell::default(),
            has_ended: Cell::default(),
            in_transaction: Cell::default(),
            queue: RefCell::default(),
            queued_bytes: Cell::default(),
            has_commands: Notify::new(),
            has_space: Notify::new(),
        }
    }

    async fn psync(&self, id: &str, offset: &str) -> io::Result<(SourceStream, String)> {
        self.guard.check(u64::MAX).await?;
        let mut client = self.server.connect().await?;
        let capabilities: [&[u8]; 5] = [b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"];
        if let Reply::Error(text) = client.call(&capabilities, REPLY_TIMEOUT).await? {
            return Err(refusal("REPLCONF", &text));
        }
        // Valkey sends field expiries only to a replica of this version. Redis refuses the option.
        client.call(&[b"REPLCONF", b"version", b"9.1.0"], REPLY_TIMEOUT).await?;
        let psync = [b"PSYNC", id.as_bytes(), offset.as_bytes()];
        client.send_all([psync].into_iter(), REPLY_TIMEOUT).await?;
        let mut stream = client.into_stream();
        let reply = wire::reply_line(&mut stream).await?;
        Ok((stream, reply))
    }

    /// Receives a snapshot, and moves the link to its position.
    pub(super) async fn full_sync(&self) -> Result<(SourceStream, Bytes), Failure> {
        self.with_retries(async || {
            let (mut stream, reply) = self.psync("?", "-1").await?;
            let ["+FULLRESYNC", id, offset] = Vec::from_iter(reply.split_whitespace())[..] else {
                return Err(refusal("PSYNC", &reply));
            };
            let offset = offset.parse().map_err(|_| refusal("PSYNC", &reply))?;
            self.received.replace(StreamPosition {
                replication_id: id.into(),
                offset,
                database: 0,
            });
            let snapshot = wire::snapshot(&mut stream).await?;
            Ok((stream, snapshot))
        })
        .await
    }

    pub(super) async fn resume(&self) -> Result<SourceStream, Failure> {
        let StreamPosition { replication_id, offset, .. } = self.received.borrow().clone();
        let next = offset.saturating_add(1).to_string();
        self.with_retries(async || {
            let (stream, reply) = self.psync(&replication_id, &next).await?;
            match Vec::from_iter(reply.split_whitespace())[..] {
                // A promoted replica continues the stream under a new id.
                ["+CONTINUE", id] => self.received.borrow_mut().replication_id = id.into(),
                ["+FULLRESYNC", id, _] if id == replication_id => {
                    return Err(permanent(format!(
                        "its backlog no longer has offset {offset}; raise repl-backlog-size. \
                         {START_AGAIN}"
                    )));
                }
                ["+FULLRESYNC", ..] => {
                    return Err(permanent(format!(
                        "its backlog is not that of this import: it has restarted, has reached \
                         repl-backlog-ttl, or is another server. {START_AGAIN}"
                    )));
                }
                _ => return Err(refusal("PSYNC", &reply)),
            }
            Ok(stream)
        })
        .await
    }

    async fn with_retries<T>(
        &self,
        attempt: impl AsyncFn() -> io::Result<T>,
    ) -> Result<T, Failure> {
        let mut failing_since = None;
        loop {
            match attempt().await {
                Ok(result) => return Ok(result),
                Err(error) => self.back_off(&error, &mut failing_since).await?,
            }
        }
    }

    async fn back_off(
        &self,
        error: &io::Error,
        since: &mut Option<Instant>,
    ) -> Result<(), Failure> {
        let server = self.server;
        let is_over = since.is_some_and(|it| it.elapsed() > OUTAGE_MAX);
        if is_over || error.kind() == io::ErrorKind::InvalidData {
            return Err(Failure::new(format!("cannot follow {server}: {error}")));
        }
        if since.is_none() {
            out::progress("");
            out::note(format!("reconnecting to {server}: {}", error.to_string().escape_debug()));
        }
        sleep(RETRY_DELAY + since.get_or_insert_with(Instant::now).elapsed() / 10).await;
        Ok(())
    }

    /// Fills the queue until the stream cannot be resumed.
    pub(super) async fn run(&self, mut stream: SourceStream) -> Result<!, Failure> {
        loop {
            let (reader, writer) = tokio::io::split(stream);
            let Err(error) = tokio::select! {
                ended = self.receive(BufReader::with_capacity(READ_BYTES, reader)) => ended,
                ended = self.stay_attached(writer) => ended,
            };
            self.back_off(&error, &mut None).await?;
            stream = self.resume().await?;
        }
    }

    /// Sends acknowledgments until a check of the guard fails. Returns only a permanent error.
    async fn stay_attached(&self, mut to: impl AsyncWrite + Unpin) -> io::Result<!> {
        let acknowledge = async {
            loop {
                // With a true offset, `FAILOVER` would promote the importer, and no stream ends
                // at 1. The reader reports a broken connection, after its last commands.
                let _ = to.write_all(b"REPLCONF ACK 1\r\n").await;
                let _ = to.flush().await;
                sleep(ACKNOWLEDGE_EVERY).await;
            }
        };
        let Err(error) = tokio::select! {
            ended = self.repeat_checks() => ended,
            never = acknowledge => never,
        };
        if error.kind() == io::ErrorKind::InvalidData {
            return Err(error);
        }
        // The source drops a replica that stops sending. The reader continues to the end of the
        // stream, because a source that has died cannot send its last commands again.
        let _ = to.shutdown().await;
        pending().await
    }

    async fn repeat_checks(&self) -> io::Result<!> {
        loop {
            sleep(GUARD_EVERY).await;
            let received = self.received.borrow().offset;
            self.guard.check(received).await?;
        }
    }

    async fn receive(&self, mut from: impl AsyncBufRead + Unpin) -> io::Result<!> {
        loop {
            while self.queued_bytes.get() > QUEUE_BYTES {
                self.has_space.notified().await;
            }
            let (args, length) = wire::command(&mut from).await?;
            let mut end = self.received.borrow_mut();
            end.offset = end.offset.saturating_add(length);
            match &args[..] {
                [name, number] if args::is(name, "SELECT") => {
                    let invalid = |_| permanent("it sent an invalid SELECT".into());
                    end.database = args::text(number).parse().map_err(invalid)?;
                }
                [name] if args::is(name, "MULTI") => self.in_transaction.set(true),
                [name] if args::is(name, "EXEC") => self.in_transaction.set(false),
                _ => {}
            }
            let is_continued = self.in_transaction.get();
            let command = StreamCommand { args, end: end.clone(), is_continued };
            if command.is_client_write() {
                self.last_write.set(end.offset);
            }
            self.queued_bytes.update(|bytes| bytes + command.memory());
            self.queue.borrow_mut().push_back(command);
            self.has_commands.notify_one();
        }
    }

    /// Takes the next whole transactions, if any have arrived.
    pub(super) fn take_batch(&self, writes_max: usize) -> Vec<StreamCommand> {
        let mut queue = self.queue.borrow_mut();
        let mut count = 0;
        let mut writes = 0;
        let mut bytes = 0;
        for (index, command) in queue.iter().enumerate() {
            bytes += command.memory();
            writes += usize::from(!command.is_any_of(&SKIPPED));
            if !command.is_continued || bytes > TRANSACTION_BYTES {
                count = index + 1;
                if writes >= writes_max || bytes >= BATCH_BYTES {
                    break;
                }
            }
        }
        let batch = Vec::from_iter(queue.drain(..count));
        self.queued_bytes
            .update(|all| all - batch.iter().map(StreamCommand::memory).sum::<usize>());
        self.has_space.notify_one();
        batch
    }

    /// Waits for a command. It may return early.
    pub(super) async fn changed(&self) {
        self.has_commands.notified().await;
    }
}
