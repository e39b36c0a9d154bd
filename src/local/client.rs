//! A small RESP2 client: what `get`, `set`, `del` and the wait for a starting node need.
//!
//! Own, because it is one page and a Redis library brings pools, clusters and retries: a retry that
//! nobody asked for is what must not happen here.

use crate::{
    common::printable::printable,
    config::Node,
    tls::{self, MaybeTlsStream},
    users::RING,
};
use simpledynamo_data::value::database::Database;
use std::{io, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    time::timeout,
};

/// How long a live node may take to accept a connection and to answer PING.
pub(crate) const GREETING_TIME: Duration = Duration::from_millis(500);
/// Bytes of a line: longer than any error message.
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// Commands are sent together until they take so much.
const UNSENT_BYTES: usize = 64 * 1024;
/// Elements of an array: more than any reply has that is asked for here.
const ELEMENTS_MAX: usize = 1_000_000;

/// A reply; arrays lie in each other as SCAN's do, and no deeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// `+OK`
    Simple(String),
    /// `-ERR …`
    Error(String),
    /// `:1`
    Integer(i64),
    /// `$5 …`, none for a key that does not exist.
    Bulk(Option<Vec<u8>>),
    /// `*3 …`
    Array(Vec<Reply>),
}

/// Arrays within each other that a reply may have: the entries of a stream have three.
const DEPTH_MAX: usize = 8;

/// A connection to a node that has answered PING.
pub(crate) struct Client {
    stream: BufReader<MaybeTlsStream>,
    /// Commands that are not sent yet.
    unsent: Vec<u8>,
}

impl Client {
    /// Connects, gives the password and hears PONG, or that the node is still starting.
    pub(crate) async fn connect(node: &Node, password: Option<&str>) -> io::Result<Client> {
        Client::connect_patiently(node, password, GREETING_TIME).await
    }

    /// As [`Client::connect`], from a node that may be paused: `patience` at most.
    pub(crate) async fn connect_patiently(
        node: &Node,
        password: Option<&str>,
        patience: Duration,
    ) -> io::Result<Client> {
        let greet = async {
            let mut client = Client::new(tls::connect(node.tls, node.client).await?);
            if let Some(password) = password {
                client.log_in(password.as_bytes()).await?;
            }
            match client.expect(&[b"PING"], "PONG").await {
                Err(error) if error.to_string().starts_with("LOADING") => Ok(client),
                other => other.map(|()| client),
            }
        };
        timeout(patience, greet).await.unwrap_or_else(|_| Err(silent()))
    }

    /// Connects to any server that speaks the protocol, and logs in. It sends no PING, which a
    /// user with read permissions may not run.
    pub(crate) async fn connect_to(
        connect: impl Future<Output = io::Result<MaybeTlsStream>>,
        user: Option<&str>,
        password: Option<&str>,
        patience: Duration,
    ) -> io::Result<Client> {
        let greet = async {
            let mut client = Client::new(connect.await?);
            let secret = password.unwrap_or_default().as_bytes();
            match (user, password) {
                (Some(user), _) => client.expect(&[b"AUTH", user.as_bytes(), secret], "OK").await?,
                (None, Some(_)) => client.expect(&[b"AUTH", secret], "OK").await?,
                (None, None) => {}
            }
            Ok(client)
        };
        timeout(patience, greet).await.unwrap_or_else(|_| Err(silent()))
    }

    fn new(stream: MaybeTlsStream) -> Client {
        Client { stream: BufReader::new(stream), unsent: Vec::new() }
    }

    /// Nodes of older versions know no name for the ring: there its password is enough.
    async fn log_in(&mut self, password: &[u8]) -> io::Result<()> {
        if self.expect(&[b"AUTH", &RING, password], "OK").await.is_ok() {
            return Ok(());
        }
        self.expect(&[b"AUTH", password], "OK").await
    }

    async fn expect(&mut self, command: &[&[u8]], answer: &str) -> io::Result<()> {
        match self.exchange(command).await? {
            Reply::Simple(text) if text == answer => Ok(()),
            Reply::Error(text) => Err(io::Error::other(text)),
            _ => Err(strange()),
        }
    }

    /// Lets the commands that follow concern another database.
    pub(crate) async fn select(
        &mut self,
        database: Database,
        patience: Duration,
    ) -> io::Result<()> {
        let number = database.to_string();
        let select = async { self.expect(&[b"SELECT", number.as_bytes()], "OK").await };
        timeout(patience, select).await.unwrap_or_else(|_| Err(silent()))
    }

    /// Sends a command and waits for its answer, `patience` at most. After an error the connection
    /// must not be used again, and whether the command took place is not known.
    pub(crate) async fn call(
        &mut self,
        command: &[&[u8]],
        patience: Duration,
    ) -> io::Result<Reply> {
        timeout(patience, self.exchange(command)).await.unwrap_or_else(|_| Err(silent()))
    }

    /// Sends several commands before the first answer is read. [`Client::answer`] must then be asked once for each.
    /// The commands or their answers must be small: a server may stop reading from a client that does not read.
    pub(crate) async fn send_all<'a, C: AsRef<[&'a [u8]]>>(
        &mut self,
        commands: impl Iterator<Item = C>,
        patience: Duration,
    ) -> io::Result<()> {
        for command in commands {
            self.put(command.as_ref());
            if self.unsent.len() >= UNSENT_BYTES {
                timeout(patience, self.flush()).await.unwrap_or_else(|_| Err(silent()))?;
            }
        }
        timeout(patience, self.flush()).await.unwrap_or_else(|_| Err(silent()))
    }

    /// The next answer to what was sent, after `patience` at most.
    pub(crate) async fn answer(&mut self, patience: Duration) -> io::Result<Reply> {
        timeout(patience, self.part(DEPTH_MAX)).await.unwrap_or_else(|_| Err(silent()))
    }

    async fn exchange(&mut self, command: &[&[u8]]) -> io::Result<Reply> {
        self.put(command);
        self.flush().await?;
        self.part(DEPTH_MAX).await
    }

    fn put(&mut self, command: &[&[u8]]) {
        self.unsent.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
        for word in command {
            self.unsent.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            self.unsent.extend_from_slice(word);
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

    /// A reply, with at most so many arrays within each other.
    async fn part(&mut self, depth: usize) -> io::Result<Reply> {
        let line = self.line().await?;
        let Some(count) = line.strip_prefix('*').filter(|count| *count != "-1") else {
            return self.plain(&line).await;
        };
        let count = count.parse().ok().filter(|count| *count <= ELEMENTS_MAX && depth > 0);
        let mut elements = Vec::new();
        for _ in 0..count.ok_or_else(strange)? {
            elements.push(Box::pin(self.part(depth - 1)).await?);
        }
        Ok(Reply::Array(elements))
    }

    /// What begins with `line`, unless it is an array.
    async fn plain(&mut self, line: &str) -> io::Result<Reply> {
        let mut characters = line.chars();
        let kind = characters.next();
        let rest = characters.as_str();
        match kind {
            Some('+') => Ok(Reply::Simple(rest.to_owned())),
            Some('-') => Ok(Reply::Error(rest.to_owned())),
            Some(':') => rest.parse().map(Reply::Integer).map_err(|_| strange()),
            Some('$' | '*') if rest == "-1" => Ok(Reply::Bulk(None)),
            Some('$') => {
                let length = rest.parse::<u64>().map_err(|_| strange())?;
                self.bulk(length).await.map(|bytes| Reply::Bulk(Some(bytes)))
            }
            _ => Err(strange()),
        }
    }

    /// A line that can be shown: errors repeat what users sent.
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

    /// `length` bytes and a line end; memory grows with what arrives, not with what is announced.
    async fn bulk(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let announced = length.checked_add(2).ok_or_else(strange)?;
        (&mut self.stream).take(announced).read_to_end(&mut bytes).await?;
        if bytes.len() as u64 != announced || !bytes.ends_with(b"\r\n") {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.truncate(bytes.len() - 2);
        Ok(bytes)
    }
}

fn silent() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no answer in time")
}

fn strange() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an answer that a node does not give")
}
