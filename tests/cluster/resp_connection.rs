//! A blocking RESP2 connection to a node.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

pub(crate) struct RespConnection(BufReader<TcpStream>);

impl RespConnection {
    pub(crate) fn to(port: u16) -> RespConnection {
        RespConnection::try_to(port).unwrap()
    }

    pub(crate) fn try_to(port: u16) -> io::Result<RespConnection> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        Ok(RespConnection(BufReader::new(stream)))
    }

    /// Returns the bulk strings and the other lines of the reply, without its arrays' headers.
    pub(crate) fn call(&mut self, args: &[&[u8]]) -> Vec<Vec<u8>> {
        self.try_call(args).unwrap()
    }

    pub(crate) fn try_call(&mut self, args: &[&[u8]]) -> io::Result<Vec<Vec<u8>>> {
        self.send(args)?;
        self.receive()
    }

    pub(crate) fn send(&mut self, args: &[&[u8]]) -> io::Result<()> {
        let mut request = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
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
                ("*", Ok(count)) => left += count,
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

    pub(crate) fn lines(&mut self, command: &str) -> Vec<String> {
        let parts = self.call(&Vec::from_iter(command.split(' ').map(str::as_bytes)));
        parts.iter().map(|part| String::from_utf8_lossy(part).into_owned()).collect()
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
