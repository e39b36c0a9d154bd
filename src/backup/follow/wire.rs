//! The parser of Redis's replication protocol. Memory grows with the bytes received, not with the
//! lengths that they announce.

use bytes::Bytes;
use std::{io, time::Duration};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt},
    time::timeout,
};

/// Redis's default `repl-timeout`. An idle source sends a `PING` every 10 s.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: u64 = 4_096;
/// Redis's default `client-query-buffer-limit`.
const COMMAND_BYTES_MAX: u64 = 1 << 30;
const MARK_BYTES: usize = 40;

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the data is not a replication stream")
}

/// Reads a line with its terminator.
async fn line(from: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut line = String::new();
    let length = timeout(SILENCE_MAX, from.take(LINE_BYTES_MAX).read_line(&mut line)).await??;
    if line.ends_with('\n') {
        Ok(line)
    } else if length as u64 == LINE_BYTES_MAX {
        Err(invalid())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Skips the empty lines that the source sends while it prepares a snapshot.
pub(super) async fn reply_line(from: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    loop {
        let line = line(from).await?;
        if line != "\n" {
            return Ok(line);
        }
    }
}

fn length(line: &str, kind: char) -> io::Result<u64> {
    line.strip_prefix(kind).and_then(|it| it.strip_suffix("\r\n")?.parse().ok()).ok_or_else(invalid)
}

/// Appends between 1 and `max` bytes.
async fn append(
    from: &mut (impl AsyncBufRead + Unpin),
    to: &mut Vec<u8>,
    max: u64,
) -> io::Result<()> {
    let mut from = from.take(max);
    let bytes = timeout(SILENCE_MAX, from.fill_buf()).await??;
    let count = bytes.len();
    to.extend_from_slice(bytes);
    from.consume(count);
    if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

async fn exactly(from: &mut (impl AsyncBufRead + Unpin), length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let left @ 1.. = length - bytes.len() as u64 {
        append(from, &mut bytes, left).await?;
    }
    Ok(bytes)
}

/// Reads an RDB file, which has either a length or an end mark.
pub(super) async fn snapshot(from: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Bytes> {
    let header = reply_line(from).await?;
    let mark = header.trim_end().strip_prefix("$EOF:").filter(|it| it.len() == MARK_BYTES);
    let Some(mark) = mark else { return Ok(exactly(from, length(&header, '$')?).await?.into()) };
    // Nothing follows the mark until the replica has acknowledged it.
    let mut bytes = Vec::new();
    while !bytes.ends_with(mark.as_bytes()) {
        append(from, &mut bytes, u64::MAX).await?;
    }
    bytes.truncate(bytes.len() - MARK_BYTES);
    Ok(bytes.into())
}

/// Reads a command. Also returns its length in the stream.
pub(super) async fn command(
    from: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<(Vec<Bytes>, u64)> {
    let header = line(from).await?;
    let mut total = header.len() as u64;
    let mut args = Vec::new();
    for _ in 0..length(&header, '*')? {
        let header = line(from).await?;
        let bytes = length(&header, '$')?.min(COMMAND_BYTES_MAX) + 2;
        total += header.len() as u64 + bytes;
        if total > COMMAND_BYTES_MAX {
            return Err(invalid());
        }
        let mut arg = exactly(from, bytes).await?;
        arg.truncate(arg.strip_suffix(b"\r\n").ok_or_else(invalid)?.len());
        args.push(arg.into());
    }
    if args.is_empty() { Err(invalid()) } else { Ok((args, total)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};
    use tokio::{io::BufReader, runtime::Builder};

    fn run<T>(work: impl Future<Output = T>) -> T {
        Builder::new_current_thread().enable_time().build().unwrap().block_on(work)
    }

    proptest! {
        #[test]
        fn only_a_whole_command_is_read(args in vec(any::<Vec<u8>>(), 1..4), cut: usize) {
            let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
            for arg in &args {
                bytes.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
            }
            let twice = bytes.repeat(2);
            let (read, length) = run(command(&mut BufReader::with_capacity(7, &twice[..]))).unwrap();
            prop_assert_eq!(read, args);
            prop_assert_eq!(length, bytes.len() as u64);
            let error = run(command(&mut &bytes[..cut % bytes.len()])).unwrap_err();
            prop_assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }

        #[test]
        fn a_snapshot_is_read_in_any_chunks(file: Vec<u8>, chunk in 1..90_usize) {
            let mark = "m".repeat(MARK_BYTES - 1) + "n";
            for (head, tail) in [(format!("EOF:{mark}"), &mark[..]), (file.len().to_string(), "*1")] {
                let bytes = [format!("\n\n${head}\r\n").as_bytes(), &file, tail.as_bytes()].concat();
                let read = run(snapshot(&mut BufReader::with_capacity(chunk, &bytes[..])));
                prop_assert_eq!(&read.unwrap(), &file);
            }
        }

        #[test]
        fn any_input_is_read_or_refused(text in "([*$](EOF:|-)?([0-3]|[0-9]{0,21})\r?\n.?){0,6}") {
            let _ = run(snapshot(&mut text.as_bytes()));
            if let Ok((_, length)) = run(command(&mut text.as_bytes())) {
                prop_assert!(length <= text.len() as u64);
            }
        }
    }
}
