//! The Redis protocol server: RESP2 and RESP3 on the client port and on the optional cluster and
//! Sentinel ports. Any node accepts any key.
//!
//! Each module imports only the modules below it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `connection` | socket, parser, pipeline and output buffer of each client |
//! | `internal` | runs the commands of the web page, without a socket |
//! | `dispatch` | looks up, authorizes and calls a command |
//! | `commands` | the command table, and one file of handlers per command group |
//! | `execute` | the server's side of the executor; keyspace notifications; ACL checks |
//! | `state` | the state of the node and of each session, and the handler interface |
//!
//! A `SET`, like most commands, takes this path:
//!
//! ```text
//! connection::parser    bytes → arguments
//! dispatch              finds the command, checks its arity and the user's permissions
//! commands::data        arguments → DataCommand
//! connection::pipeline  hands it to the executor, which returns the outcomes in order
//! connection::output    reply frames → bytes
//! ```
//!
//! `KEYS`, `SCAN` and a large `SORT` work key by key, and are not atomic.
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![allow(missing_docs, reason = "only the other packages of the workspace use this one")]

mod commands;
mod connection;
mod dispatch;
mod execute;
mod internal;
#[cfg(test)]
#[path = "../../tests/seeds/mod.rs"]
mod seeds;
mod state;
#[cfg(test)]
mod tests;

pub use commands::{blocking::WATCH_TIMEOUT, info::resident_bytes, keyspace::scan_cursor};
pub use connection::parser::{count as requests, fuzz};
pub use state::backup::WRITE_BACKUP;
pub use state::{ClientSettings, FailoverSettings, internal::InternalClient};

use commands::{TABLE, blocking::drive, catalog::renewal};
use simpledynamo_actors::{common::clock::Clock, messages::NodeHandle};
use state::{Shared, session::Port};
use std::{io, net::SocketAddr, rc::Rc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

/// The pause after a failed accept, which nearly always means "too many open files".
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub struct OptionalPorts {
    pub cluster: Option<TcpListener>,
    pub sentinel: Option<TcpListener>,
}

/// Serves clients until `stop` becomes true or its sender is dropped, and then finishes the
/// commands in flight. Must run on a `LocalSet`, which every actix system provides.
///
/// # Errors
/// If the listener has no local address. A failed accept is logged and retried.
pub async fn serve(
    listener: TcpListener,
    optional: OptionalPorts,
    node: NodeHandle,
    settings: ClientSettings,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let address = listener.local_addr()?;
    let shared = Rc::new(Shared::new(node, settings, address, &TABLE, Clock::system()));
    let _services = start_services(&shared).await;
    let (mut connections, mut until_stop) = (JoinSet::new(), JoinSet::new());
    spawn(&mut until_stop, &shared, async |shared| shared.watch_users_file().await);
    spawn(&mut until_stop, &shared, async |shared| {
        shared.topology.watch_peers(&shared.clients, &shared.log_limits.closed).await
    });
    spawn(&mut until_stop, &shared, async |shared| {
        shared.idle_timeout.close_idle_connections(&shared.clients).await
    });
    if optional.sentinel.is_some() {
        spawn(&mut until_stop, &shared, async |shared| {
            shared.topology.publish_master_changes(&shared.clients).await
        });
    }
    spawn(&mut until_stop, &shared, internal::run);
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => {}
            (accepted, port) = accept(&listener, &optional) => match accepted {
                Ok(client) => connection::accept(&shared, client, port, &mut connections),
                Err(error) => {
                    shared.log_limits.accept.warn(|| format!("cannot accept a client: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop((listener, optional, until_stop));
    shared.clients.borrow().values().for_each(|session| session.inbox.close_gracefully());
    while connections.join_next().await.is_some() {}
    shared.node.expirations.drain().await;
    Ok(())
}

/// Starts the tasks that commands depend on. They run until the result is dropped.
async fn start_services(shared: &Rc<Shared>) -> JoinSet<()> {
    shared.transactions.set_front_end(commands::nested::RespFrontEnd(Rc::downgrade(shared)));
    let expired = shared.node.expirations.sender.subscribe();
    renewal::load_local(shared).await;
    let mut tasks = JoinSet::new();
    spawn(&mut tasks, shared, renewal::run);
    spawn(&mut tasks, shared, async |shared| shared.receive_peer_messages().await);
    spawn(&mut tasks, shared, async |shared| shared.send_filter().await);
    spawn(&mut tasks, shared, async |shared| shared.expire_tracked_keys().await);
    spawn(&mut tasks, shared, async |shared| shared.report_expirations(expired).await);
    spawn(&mut tasks, shared, drive);
    tasks
}

fn spawn(
    tasks: &mut JoinSet<()>,
    shared: &Rc<Shared>,
    task: impl AsyncFnOnce(Rc<Shared>) + 'static,
) {
    tasks.spawn_local(task(Rc::clone(shared)));
}

/// Waits for a connection at any port.
async fn accept(
    client: &TcpListener,
    optional: &OptionalPorts,
) -> (io::Result<(TcpStream, SocketAddr)>, Port) {
    let at = async |listener: &Option<TcpListener>| Some(listener.as_ref()?.accept().await);
    tokio::select! {
        accepted = client.accept() => (accepted, Port::Client),
        Some(accepted) = at(&optional.cluster) => (accepted, Port::Cluster),
        Some(accepted) = at(&optional.sentinel) => (accepted, Port::Sentinel),
    }
}
