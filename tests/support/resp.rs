//! A blocking RESP connection to a node.

use super::WAIT_TIMEOUT;
use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

pub(crate) const NIL: &str = "$-1";

pub(crate) struct RespConnection(BufReader<TcpStream>);

impl RespConnection {
    pub(crate) fn to(port: u16) -> RespConnection {
        RespConnection::try_to(port).unwrap()
    }

    pub(crate) fn try_to(port: u16) -> io::Result<RespConnection> {
        RespConnection::over(TcpStream::connect(("127.0.0.1", port))?, WAIT_TIMEOUT)
    }

    pub(crate) fn over(stream: TcpStream, read_timeout: Duration) -> io::Result<RespConnection> {
        stream.set_read_timeout(Some(read_timeout))?;
        Ok(RespConnection(BufReader::new(stream)))
    }

    /// Connects if the node serves keys.
    pub(crate) fn if_serving(port: u16) -> Option<RespConnection> {
        let mut client = RespConnection::try_to(port).ok()?;
        (client.try_ask(&["GET", "-"]).ok()? == NIL).then_some(client)
    }

    /// Returns the bulk strings and the other lines of the reply, without its arrays' headers.
    pub(crate) fn call(&mut self, args: &[&[u8]]) -> Vec<Vec<u8>> {
        self.send(args).and_then(|()| self.receive()).unwrap()
    }

    pub(crate) fn send(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let mut request = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args.iter().map(AsRef::as_ref) {
            request.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
        }
        self.0.get_mut().write_all(&request)
    }

    /// Reads the next reply or message.
    pub(crate) fn receive(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let (mut parts, mut left) = (Vec::new(), 1);
        while left > 0 {
            left -= 1;
            let mut line = String::new();
            if self.0.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match (&line[..1], line[1..].trim_end().parse::<usize>()) {
                ("*" | ">", Ok(count)) => left += count,
                ("%", Ok(count)) => left += 2 * count,
                ("$", Ok(length)) => {
                    let mut bulk = vec![0; length + 2];
                    self.0.read_exact(&mut bulk)?;
                    parts.push(bulk[..length].to_vec());
                }
                _ => parts.push(line.trim_end().into()),
            }
        }
        Ok(parts)
    }

    /// Reads the next reply or message as text. It has no parts if the connection is closed.
    pub(crate) fn reply(&mut self) -> Vec<String> {
        texts(&self.receive().unwrap_or_default())
    }

    /// Sends inline commands, which may have quoted arguments, and returns the first reply.
    pub(crate) fn inline(&mut self, commands: &str) -> Vec<String> {
        // A rejected client may fail to write, but can still read the error.
        let _ = self.0.get_mut().write_all(format!("{commands}\r\n").as_bytes());
        self.reply()
    }

    /// Sends space-separated arguments.
    pub(crate) fn lines(&mut self, command: &str) -> Vec<String> {
        texts(&self.call(&Vec::from_iter(command.split(' ').map(str::as_bytes))))
    }

    /// Returns the parts of the reply, separated by spaces.
    pub(crate) fn try_ask(&mut self, args: &[&str]) -> io::Result<String> {
        self.send(args)?;
        Ok(texts(&self.receive()?).join(" "))
    }

    pub(crate) fn ask(&mut self, command: &str) -> String {
        self.lines(command).join(" ")
    }

    #[track_caller]
    pub(crate) fn ok(&mut self, command: &str) {
        let reply = self.ask(command);
        assert!(!reply.starts_with('-'), "{command:.60}: {reply}");
    }

    /// Runs `command` with the arguments of `count` elements, a few hundred at a time.
    pub(crate) fn fill(
        &mut self,
        command: &str,
        count: usize,
        arguments: impl Fn(usize) -> String,
    ) {
        for some in Vec::from_iter((0..count).map(arguments)).chunks(500) {
            self.ok(&format!("{command} {}", some.join(" ")));
        }
    }
}

fn texts(parts: &[Vec<u8>]) -> Vec<String> {
    parts.iter().map(|part| String::from_utf8_lossy(part).into_owned()).collect()
}
