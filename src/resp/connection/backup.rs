//! The reply to `SYNC`: a backup between two random marks, as in Redis's diskless replication.

use super::socket::ClientTransport;
use crate::state::backup::WRITE_BACKUP;
use std::{
    io,
    os::{fd::OwnedFd, unix::net},
    path::Path,
    thread,
    time::Duration,
};
use tokio::{
    io::AsyncReadExt,
    net::UnixStream,
    sync::{Semaphore, oneshot},
    time::timeout,
};

/// A client that reads nothing for this long must not keep the nodes' snapshots.
const STALL_MAX: Duration = Duration::from_secs(60);
const CHUNK_BYTES: usize = 64 * 1024;

/// One backup at a time bounds the node's memory.
static RUNNING: Semaphore = Semaphore::const_new(1);

/// The second mark is sent only after a complete backup.
pub(super) async fn send(socket: &mut impl ClientTransport, dir: &Path) -> io::Result<()> {
    let Some(write) = WRITE_BACKUP.get() else {
        return refuse(socket, "ERR a node inside a program sends no backup: use `dynamo backup`")
            .await;
    };
    let Ok(permit) = RUNNING.try_acquire() else {
        return refuse(socket, "BUSY this node is already sending a backup").await;
    };
    let (reader, writer) = net::UnixStream::pair()?;
    reader.set_nonblocking(true)?;
    let mut reader = UnixStream::from_std(reader)?;
    let (result, written) = oneshot::channel();
    let dir = dir.to_owned();
    thread::Builder::new().name("backup".to_owned()).spawn(move || {
        let outcome = write(OwnedFd::from(writer).into(), &dir);
        drop(permit);
        let _ = result.send(outcome);
    })?;
    let mut random = [0_u8; 20];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let mark = random.map(|byte| format!("{byte:02x}")).concat();
    let mut header = Some(format!("$EOF:{mark}\r\n"));
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    while reader.read_buf(&mut chunk).await? > 0 {
        if let Some(header) = header.take() {
            write_all(socket, header.as_bytes()).await?;
        }
        write_all(socket, &chunk).await?;
        chunk.clear();
    }
    match written.await.map_err(io::Error::other)? {
        Ok(()) => write_all(socket, mark.as_bytes()).await,
        Err(why) if header.is_some() => refuse(socket, &format!("ERR {why}")).await,
        Err(why) => Err(io::Error::other(why)),
    }
}

async fn refuse(socket: &mut impl ClientTransport, error: &str) -> io::Result<()> {
    write_all(socket, format!("-{}\r\n", error.replace(['\r', '\n'], " ")).as_bytes()).await
}

async fn write_all(socket: &mut impl ClientTransport, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() || socket.has_unsent() {
        timeout(STALL_MAX, socket.writable()).await??;
        if !bytes.is_empty() {
            match socket.write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => bytes = bytes.get(count..).unwrap_or_default(),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        socket.flush()?;
    }
    Ok(())
}
