//! A minimal RESP2 client for the command line, backups and the process harness.
//!
//! Redis libraries add pools and automatic retries. A hidden retry could apply a write twice.

pub mod busy;
pub mod failover;
pub mod http;
pub mod ring;
pub mod supervision;

use crate::{
    Node,
    common::printable::printable,
    cookie::Cookie,
    tls::{self, MaybeTlsStream},
    users::CLUSTER_USER,
};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::value::database::Database;
use std::{io, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    time::timeout,
};

pub const WRONG_PASSWORD: &str =
    "authentication failed; set the cluster's password in DYNAMO_PASSWORD or in `password`";

/// Timeout for connecting and the first PING.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The length limit of a reply line. It is longer than any error message.
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// Pipelined commands are flushed when this many bytes are buffered.
const UNSENT_BYTES: usize = 64 * 1024;
/// The limit on array elements in a reply. No command that this client sends gets more.
const ELEMENTS_MAX: usize = 1_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Simple(String),
    Error(String),
    Integer(i64),
    /// `None` is the nil reply.
    Bulk(Option<Vec<u8>>),
    Array(Vec<Reply>),
}

/// Limit on nested arrays. Stream entries need three levels.
const DEPTH_MAX: usize = 8;

pub struct Client {
    stream: BufReader<MaybeTlsStream>,
    unsent: Vec<u8>,
    /// Whether the node answered the first PING with `-LOADING`.
    was_loading: bool,
}

impl Client {
    /// Connects, authenticates and sends PING. A node that replies `-LOADING` counts as connected.
    pub async fn connect(node: &Node, password: Option<&str>) -> io::Result<Client> {
        Client::connect_within(node, password, CONNECT_TIMEOUT).await
    }

    /// Like [`Client::connect`], with another timeout, for a node that may be paused.
    pub async fn connect_within(
        node: &Node,
        password: Option<&str>,
        limit: Duration,
    ) -> io::Result<Client> {
        let handshake = async {
            let mut client = Client::new(tls::connect(node.tls, node.client).await?);
            if let Some(password) = password {
                client.log_in(password.as_bytes()).await?;
            }
            client.ping().await
        };
        timeout(limit, handshake).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Like [`Client::connect_within`], but tries the cookie only as a password of `(ring)`.
    async fn connect_with_cookie(
        node: &Node,
        cookie: &Cookie,
        limit: Duration,
    ) -> io::Result<Client> {
        let handshake = async {
            let mut client = Client::new(tls::connect(node.tls, node.client).await?);
            client.expect(&[b"AUTH", &CLUSTER_USER, cookie.password.0.as_bytes()], "OK").await?;
            client.ping().await
        };
        timeout(limit, handshake).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Connects to any RESP server and authenticates. Sends no PING, which a read-only user may not
    /// be allowed to run.
    pub async fn connect_to(
        connect: impl Future<Output = io::Result<MaybeTlsStream>>,
        user: Option<&str>,
        password: Option<&str>,
        limit: Duration,
    ) -> io::Result<Client> {
        let handshake = async {
            let mut client = Client::new(connect.await?);
            let secret = password.unwrap_or_default().as_bytes();
            match (user, password) {
                (Some(user), _) => client.expect(&[b"AUTH", user.as_bytes(), secret], "OK").await?,
                (None, Some(_)) => client.expect(&[b"AUTH", secret], "OK").await?,
                (None, None) => {}
            }
            Ok(client)
        };
        timeout(limit, handshake).await.unwrap_or_else(|_| Err(timed_out()))
    }

    fn new(stream: MaybeTlsStream) -> Client {
        Client { stream: BufReader::new(stream), unsent: Vec::new(), was_loading: false }
    }

    /// Returns the connection, for a protocol other than request and reply.
    pub fn into_stream(self) -> BufReader<MaybeTlsStream> {
        self.stream
    }

    /// Authenticates as the cluster's own user, or else as `default`, whose password may come from
    /// the users file.
    async fn log_in(&mut self, password: &[u8]) -> io::Result<()> {
        if self.expect(&[b"AUTH", &CLUSTER_USER, password], "OK").await.is_ok() {
            return Ok(());
        }
        self.expect(&[b"AUTH", password], "OK").await
    }

    /// Ends a handshake, and records whether the node is starting.
    async fn ping(mut self) -> io::Result<Client> {
        match self.expect(&[b"PING"], "PONG").await {
            Err(error) if ErrorCode::Loading.matches(&error.to_string()) => {
                Ok(Client { was_loading: true, ..self })
            }
            other => other.map(|()| self),
        }
    }

    async fn expect(&mut self, command: &[&[u8]], answer: &str) -> io::Result<()> {
        match self.exchange(command).await? {
            Reply::Simple(text) if text == answer => Ok(()),
            Reply::Error(text) => Err(io::Error::other(text)),
            _ => Err(invalid_reply()),
        }
    }

    pub async fn select(&mut self, database: Database, limit: Duration) -> io::Result<()> {
        let number = database.to_string();
        let select = async { self.expect(&[b"SELECT", number.as_bytes()], "OK").await };
        timeout(limit, select).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Sends a command and waits for its reply. After an error the command's outcome is unknown,
    /// and the connection must not be reused.
    pub async fn call(&mut self, command: &[&[u8]], limit: Duration) -> io::Result<Reply> {
        timeout(limit, self.exchange(command)).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Pipelines commands. Call [`Client::read_reply`] once for each. Either the commands or their
    /// replies must be small, because a server may stop reading while its replies are unread.
    pub async fn send_all<'a, C: AsRef<[&'a [u8]]>>(
        &mut self,
        commands: impl Iterator<Item = C>,
        limit: Duration,
    ) -> io::Result<()> {
        for command in commands {
            self.put(command.as_ref());
            if self.unsent.len() >= UNSENT_BYTES {
                timeout(limit, self.flush()).await.unwrap_or_else(|_| Err(timed_out()))?;
            }
        }
        timeout(limit, self.flush()).await.unwrap_or_else(|_| Err(timed_out()))
    }

    pub async fn read_reply(&mut self, limit: Duration) -> io::Result<Reply> {
        timeout(limit, self.read_nested(DEPTH_MAX)).await.unwrap_or_else(|_| Err(timed_out()))
    }

    async fn exchange(&mut self, command: &[&[u8]]) -> io::Result<Reply> {
        self.put(command);
        self.flush().await?;
        self.read_nested(DEPTH_MAX).await
    }

    fn put(&mut self, command: &[&[u8]]) {
        self.unsent.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
        for arg in command {
            self.unsent.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            self.unsent.extend_from_slice(arg);
            self.unsent.extend_from_slice(b"\r\n");
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.unsent).await?;
        self.stream.get_mut().flush().await?;
        self.unsent.clear();
        self.unsent.shrink_to(UNSENT_BYTES);
        Ok(())
    }

    /// Reads a reply with at most `depth` levels of arrays.
    async fn read_nested(&mut self, depth: usize) -> io::Result<Reply> {
        let line = self.line().await?;
        let Some(count) = line.strip_prefix('*').filter(|count| *count != "-1") else {
            return self.read_scalar(&line).await;
        };
        let count = count.parse().ok().filter(|count| *count <= ELEMENTS_MAX && depth > 0);
        let mut elements = Vec::new();
        for _ in 0..count.ok_or_else(invalid_reply)? {
            elements.push(Box::pin(self.read_nested(depth - 1)).await?);
        }
        Ok(Reply::Array(elements))
    }

    /// Reads the non-array reply whose first line is `line`.
    async fn read_scalar(&mut self, line: &str) -> io::Result<Reply> {
        let mut characters = line.chars();
        let kind = characters.next();
        let rest = characters.as_str();
        match kind {
            Some('+') => Ok(Reply::Simple(rest.to_owned())),
            Some('-') => Ok(Reply::Error(rest.to_owned())),
            Some(':') => rest.parse().map(Reply::Integer).map_err(|_| invalid_reply()),
            Some('$' | '*') if rest == "-1" => Ok(Reply::Bulk(None)),
            Some('$') => {
                let length = rest.parse::<u64>().map_err(|_| invalid_reply())?;
                self.bulk(length).await.map(|bytes| Reply::Bulk(Some(bytes)))
            }
            _ => Err(invalid_reply()),
        }
    }

    /// Reads a line and escapes it, because error replies echo user input.
    async fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        (&mut self.stream).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
        if !line.ends_with(b"\r\n") {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the node closed the connection",
            ));
        }
        line.truncate(line.len() - 2);
        Ok(printable(&String::from_utf8_lossy(&line)).into_owned())
    }

    /// Reads `length` bytes and CRLF. Memory grows with the bytes received, not with `length`.
    async fn bulk(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let announced = length.checked_add(2).ok_or_else(invalid_reply)?;
        (&mut self.stream).take(announced).read_to_end(&mut bytes).await?;
        if bytes.len() as u64 != announced || !bytes.ends_with(b"\r\n") {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.truncate(bytes.len() - 2);
        Ok(bytes)
    }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no answer in time")
}

fn invalid_reply() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid or unexpected reply")
}
