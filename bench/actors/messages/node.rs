//! A node with a web server, which takes the same requests as Restate's ingress.

use super::{
    entities::{Add, Ask, Counter, Forward, Get, JOB, Order, step},
    http::{Connection, Message},
};
use crate::load::Fallible;
use serde_json::{from_str, to_string};
use simpledynamo::Ring;
use std::{io, net::Ipv4Addr};
use tokio::net::TcpListener;

/// Runs until the standard input ends.
pub(crate) fn run(id: u32, port: u16) -> Fallible<()> {
    let node = Ring::open("cluster.toml")?.with::<Counter>().workflow::<Order>().worker(JOB, step);
    let _ring = node.serve(move |ring, _, _| listen(ring, port)).join(id)?;
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

async fn listen(ring: Ring, port: u16) -> Fallible<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    loop {
        let connection = Connection::new(listener.accept().await?.0)?;
        tokio::task::spawn_local(serve(ring.clone(), connection));
    }
}

async fn serve(ring: Ring, mut connection: Connection) -> Fallible<()> {
    while let Some(request) = connection.read().await? {
        let (status, body) = match route(&ring, request).await {
            Ok(reply) => ("HTTP/1.1 200 OK", reply),
            Err(error) => ("HTTP/1.1 500 Internal Server Error", error.to_string()),
        };
        let response = Message { start_line: status.to_owned(), idempotency_key: None, body };
        connection.write(&response).await?;
    }
    Ok(())
}

async fn route(ring: &Ring, request: Message) -> Fallible<String> {
    let path = request.start_line.split(' ').nth(1).unwrap_or_default();
    let segments: Vec<_> = path.splitn(4, '/').collect();
    let ["", kind, name, handler] = segments[..] else {
        return Err(format!("expected /TYPE/NAME/HANDLER, got {path:?}").into());
    };
    let counter = || match &request.idempotency_key {
        Some(key) => ring.get::<Counter>(name).once(key),
        None => ring.get::<Counter>(name),
    };
    let order = || ring.workflow::<Order>(name);
    let operation = || from_str(&request.body);
    let reply = match (kind, handler) {
        ("Counter", "get") => to_string(&counter().look(Get).await?),
        ("Counter", "add") => to_string(&counter().ask(Add(operation()?)).await?),
        ("Counter", "forward") => to_string(&counter().ask(Forward(operation()?)).await?),
        ("Counter", "ask") => to_string(&counter().ask(Ask(operation()?)).await?),
        ("Order", "get") => to_string(&order().output().await??),
        ("Order", "run/send") => to_string(&order().start(operation()?).await?),
        _ => return Err(format!("{kind} has no handler {handler:?}").into()),
    };
    Ok(reply?)
}
