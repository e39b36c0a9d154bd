//! A node of a ractor cluster for `bench/large/actors`. It runs until its input ends.
//!
//! `ractor-calls PORT` runs the actor, and `ractor-calls PORT ECHO_PORT` runs its callers.

#[path = "../../load.rs"]
mod load;

use load::{Caller, Fallible, Turn, payload, verify};
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort, pg};
use ractor_cluster::{NodeServer, RactorClusterMessage};
use std::{env, io, net::Ipv4Addr, time::Duration};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const GROUP: &str = "echo";
/// The default time-out of SimpleDynamo's remote calls.
const TIMEOUT_MS: u64 = 5000;

struct Echo;

#[derive(RactorClusterMessage)]
enum Request {
    #[rpc]
    Ping(String, RpcReplyPort<String>),
}

impl Actor for Echo {
    type Msg = Request;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, me: ActorRef<Request>, (): ()) -> Result<(), ActorProcessingErr> {
        pg::join(GROUP.to_owned(), vec![me.get_cell()]);
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Request>,
        Request::Ping(text, reply): Request,
        _: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(reply.send(text)?)
    }
}

struct EchoCaller(ActorRef<Request>);

impl Caller for EchoCaller {
    async fn call(&mut self, number: usize) -> Fallible<()> {
        let text = payload(number);
        let reply = ractor::call_t!(self.0, Request::Ping, TIMEOUT_MS, text.clone())?;
        verify(reply, text)
    }
}

/// Starts the node, and returns the local actor or the one at `echo_port`.
async fn start(port: u16, echo_port: Option<u16>) -> Fallible<ActorRef<Request>> {
    let name = format!("node-{port}");
    let node = NodeServer::new(port, "cookie".into(), name, "localhost".into(), None, None);
    let node = Actor::spawn(None, node.with_listen_addr(Ipv4Addr::LOCALHOST.into()), ()).await?.0;
    let Some(echo_port) = echo_port else { return Ok(Actor::spawn(None, Echo, ()).await?.0) };
    let address = (Ipv4Addr::LOCALHOST, echo_port);
    let mut is_connected = false;
    for _ in 0..600 {
        is_connected = is_connected || ractor_cluster::client_connect(&node, address).await.is_ok();
        if let Some(echo) = pg::get_members(&GROUP.to_owned()).pop() {
            return Ok(echo.into());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(format!("found no actor at port {echo_port}").into())
}

fn main() -> Fallible<()> {
    let mut ports = env::args().skip(1).map(|port| port.parse::<u16>());
    let port = ports.next().ok_or("usage: ractor-calls PORT [ECHO_PORT]")??;
    let runtime = tokio::runtime::Runtime::new()?;
    let echo = runtime.block_on(start(port, ports.next().transpose()?))?;
    for line in io::stdin().lines() {
        let turn = Turn::parse(&line?)?;
        match turn.workload.as_str() {
            "echo" => runtime.block_on(turn.run(|| Ok(EchoCaller(echo.clone()))))?,
            other => return Err(format!("unknown workload {other:?}").into()),
        }
    }
    Ok(())
}
