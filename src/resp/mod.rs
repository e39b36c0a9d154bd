//! The Redis protocol server: RESP2 and RESP3 on the client port and on the optional cluster port.
//! Any node accepts any key.
//!
//! Each module imports only the modules below it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `connection` | socket, parser, pipeline and output buffer of each client |
//! | `internal` | runs the commands of the web page, without a socket |
//! | `dispatch` | looks up, authorizes and routes a command |
//! | `commands` | the command table, and one file of handlers per command group |
//! | `execute` | sends commands to the router; keyspace notifications; ACL checks |
//! | `state` | the state of the node and of each session, and the handler interface |
//!
//! A `SET`, like most commands, takes this path:
//!
//! ```text
//! connection::parser    bytes → arguments
//! dispatch              finds the command, checks its arity and the user's permissions
//! commands::data        arguments → Command, parsed by the data package
//! connection::pipeline  sends the Command to the router, and keeps the replies in order
//! connection::output    reply frames → bytes
//! ```
//!
//! `KEYS`, `SCAN` and a large `SORT` work key by key, and are not atomic.

mod commands;
mod connection;
mod dispatch;
mod execute;
mod internal;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use commands::{blocking::WATCH_TIMEOUT, info::resident_bytes, keyspace::scan_cursor};
pub(crate) use connection::parser::{count as requests, fuzz};
pub use state::{ClientSettings, FailoverSettings, internal::InternalClient};

use commands::{TABLE, blocking::drive, catalog::renewal};
use simpledynamo_actors::messages::NodeHandle;
use state::Shared;
use std::{io, net::SocketAddr, rc::Rc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

/// The pause after a failed accept, which nearly always means "too many open files".
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves clients until `stop` becomes true or its sender is dropped, and then finishes the
/// commands in flight. Must run on a `LocalSet`, which every actix system provides.
///
/// # Errors
/// If the listener has no local address. A failed accept is logged and retried.
pub async fn serve(
    listener: TcpListener,
    cluster_listener: Option<TcpListener>,
    node: NodeHandle,
    settings: ClientSettings,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let shared = Rc::new(Shared::new(node, settings, listener.local_addr()?, &TABLE));
    renewal::load_local(&shared).await;
    let renewer = tokio::task::spawn_local(renewal::run(Rc::clone(&shared)));
    let mut connections = JoinSet::new();
    let users_watcher = tokio::task::spawn_local({
        let shared = Rc::clone(&shared);
        async move { shared.watch_users_file().await }
    });
    let subscriber = tokio::task::spawn_local({
        let shared = Rc::clone(&shared);
        async move {
            tokio::select! {
                () = shared.receive_peer_messages() => {}
                () = shared.send_filter() => {}
            }
        }
    });
    let expirer = tokio::task::spawn_local({
        let shared = Rc::clone(&shared);
        async move { shared.expire_tracked_keys().await }
    });
    let peers_watcher = tokio::task::spawn_local({
        let shared = Rc::clone(&shared);
        async move { shared.watch_peers().await }
    });
    let driver = tokio::task::spawn_local(drive(Rc::clone(&shared)));
    let internal = tokio::task::spawn_local(internal::run(Rc::clone(&shared)));
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => {}
            (accepted, is_cluster) = accept(&listener, cluster_listener.as_ref()) => match accepted {
                Ok(client) => connection::accept(&shared, client, is_cluster, &mut connections),
                Err(error) => {
                    shared.log_limits.accept.warn(|| format!("cannot accept a client: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop((listener, cluster_listener));
    internal.abort();
    peers_watcher.abort();
    users_watcher.abort();
    shared.clients.borrow().values().for_each(|session| session.inbox.close_gracefully());
    while connections.join_next().await.is_some() {}
    driver.abort();
    expirer.abort();
    subscriber.abort();
    renewer.abort();
    Ok(())
}

/// Waits for a connection at either port. Also returns whether it came to the cluster port.
async fn accept(
    client: &TcpListener,
    cluster: Option<&TcpListener>,
) -> (io::Result<(TcpStream, SocketAddr)>, bool) {
    let Some(cluster) = cluster else { return (client.accept().await, false) };
    tokio::select! {
        accepted = client.accept() => (accepted, false),
        accepted = cluster.accept() => (accepted, true),
    }
}
