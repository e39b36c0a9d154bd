//! What systemd is told of a node, for a unit of `Type=notify`: a datagram to the socket that `NOTIFY_SOCKET` names.
//!
//! Where nobody asked for it, nothing is sent. Own, because it is these few lines.

use actix::Recipient;
use simpledynamo_actors::messages::{AskStatus, Phase};
use std::{
    env,
    ffi::OsStr,
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
    time::Duration,
};
use tokio::time::sleep;

/// Names the socket; set by the service manager.
const SOCKET: &str = "NOTIFY_SOCKET";
/// How often a starting node is asked whether it lets clients in.
const LOOK: Duration = Duration::from_millis(50);

/// Says that the node is ready, once its clients no longer get `-LOADING`.
pub(crate) async fn ready(node: Recipient<AskStatus>) {
    if env::var_os(SOCKET).is_none() {
        return;
    }
    while node.send(AskStatus).await.is_ok_and(|status| status.phase == Phase::Starting) {
        sleep(LOOK).await;
    }
    tell("READY=1");
}

/// Says that the node ends in order.
pub(crate) fn stopping() {
    tell("STOPPING=1");
}

fn tell(state: &str) {
    let Some(socket) = env::var_os(SOCKET) else { return };
    if let Err(error) = send(&socket, state) {
        log::warn!("the service manager is not told {state}: {SOCKET}: {error}");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_files_or_abstract_names() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let name = format!("@{}", path.display());
        let of_name = SocketAddr::from_abstract_name(path.as_os_str().as_bytes()).unwrap();
        let sockets = [
            (path.as_os_str(), UnixDatagram::bind(&path).unwrap()),
            (OsStr::new(&name), UnixDatagram::bind_addr(&of_name).unwrap()),
        ];
        for (address, socket) in sockets {
            send(address, "READY=1").unwrap();
            let mut told = [0; 16];
            let length = socket.recv(&mut told).unwrap();
            assert_eq!(&told[..length], b"READY=1");
        }
    }
}
