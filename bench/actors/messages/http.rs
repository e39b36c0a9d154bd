//! HTTP/1.1 messages with a `Content-Length`, for both ends of a connection.
//!
//! The server's libraries include axum, but the profile `release` leaves it unoptimized.

use crate::load::Fallible;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

/// A body is a number, an operation or an error's text.
const BODY_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Default)]
pub(super) struct Message {
    /// The request line or the status line.
    pub(super) start_line: String,
    pub(super) idempotency_key: Option<String>,
    pub(super) body: String,
}

impl Message {
    pub(super) fn post(path: &str, body: String) -> Message {
        Message { start_line: format!("POST {path} HTTP/1.1"), idempotency_key: None, body }
    }
}

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) fn new(stream: TcpStream) -> Fallible<Connection> {
        stream.set_nodelay(true)?;
        Ok(Connection(BufReader::new(stream)))
    }

    pub(super) async fn write(&mut self, message: &Message) -> Fallible<()> {
        let Message { start_line, idempotency_key, body } = message;
        let mut text = format!("{start_line}\r\nhost: localhost\r\n");
        if let Some(key) = idempotency_key {
            text += &format!("idempotency-key: {key}\r\n");
        }
        text += "content-type: application/json\r\n";
        text += &format!("content-length: {}\r\n\r\n{body}", body.len());
        Ok(self.0.write_all(text.as_bytes()).await?)
    }

    /// Returns `None` if the other end has closed the connection.
    pub(super) async fn read(&mut self) -> Fallible<Option<Message>> {
        let mut message = Message::default();
        if self.0.read_line(&mut message.start_line).await? == 0 {
            return Ok(None);
        }
        let mut length = 0;
        let mut line = String::new();
        loop {
            line.clear();
            self.0.read_line(&mut line).await?;
            let Some((name, value)) = line.split_once(':') else { break };
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse()?;
            } else if name.eq_ignore_ascii_case("idempotency-key") {
                message.idempotency_key = Some(value.trim().to_owned());
            }
        }
        if length > BODY_BYTES_MAX {
            return Err(format!("a body has {length} bytes; the limit is {BODY_BYTES_MAX}").into());
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await?;
        message.body = String::from_utf8(body)?;
        Ok(Some(message))
    }

    /// Returns the body of the response, which must have a status of 2xx.
    pub(super) async fn request(&mut self, request: &Message) -> Fallible<String> {
        self.write(request).await?;
        let response = self.read().await?.ok_or("a node has closed the connection")?;
        if !response.start_line.starts_with("HTTP/1.1 2") {
            let status = response.start_line.trim_end();
            return Err(format!("{}: {status}: {}", request.start_line, response.body).into());
        }
        Ok(response.body)
    }
}
