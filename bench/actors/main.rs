//! A node for `bench/large/actors` and `tables`, with a remote actor, entity types and callers.
//!
//! `actor_calls ID ECHO_NODE CLIENT_PORT` reads `cluster.toml`, and runs until its input ends. The
//! subcommands `messages-node` and `messages-load` are the processes of `bench/large/messages`.

mod load;
mod messages;
mod room;

use actix::{Actor, Context, Handler, Message};
use load::{Caller, Fallible, Turn, payload, verify};
use room::Room;
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Ring, entity, remote::RemoteAddr, remote_actor};
use std::{
    env, io,
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str =
    "usage: actor_calls ID ECHO_NODE CLIENT_PORT | messages-node ID WEB_PORT | messages-load";

/// A multiple of the number of callers, so that each counter has one caller and known replies.
const COUNTERS: usize = 1024;

static ASK_COUNTS: ExpectedCounts = ExpectedCounts::new("ask");
static CALL_COUNTS: ExpectedCounts = ExpectedCounts::new("counter/call");
static INCR_COUNTS: ExpectedCounts = ExpectedCounts::new("integer/incr");

struct Echo;

impl Actor for Echo {
    type Context = Context<Self>;
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "String")]
struct Ping(String);

impl Handler<Ping> for Echo {
    type Result = String;
    fn handle(&mut self, Ping(text): Ping, _: &mut Context<Self>) -> String {
        text
    }
}

remote_actor!(Echo: Ping);

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

entity!(Counter as "counter": Add);

/// The values of one workload's counters, over all turns.
struct ExpectedCounts {
    prefix: &'static str,
    counts: [AtomicU64; COUNTERS],
}

impl ExpectedCounts {
    const fn new(prefix: &'static str) -> ExpectedCounts {
        ExpectedCounts { prefix, counts: [const { AtomicU64::new(0) }; COUNTERS] }
    }

    fn name(&self, number: usize) -> String {
        format!("{}/{}", self.prefix, number % COUNTERS)
    }

    fn verify_increment(&self, number: usize, reply: u64) -> Fallible<()> {
        let count = self.counts.get(number % COUNTERS).ok_or("no such counter")?;
        verify(reply, count.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

impl Caller for RemoteAddr<Echo> {
    async fn call(&mut self, number: usize) -> Fallible<()> {
        let text = payload(number);
        let reply = self.send(Ping(text.clone())).await?;
        verify(reply, text)
    }
}

impl Caller for Ring {
    async fn call(&mut self, number: usize) -> Fallible<()> {
        let reply = self.get::<Counter>(ASK_COUNTS.name(number)).ask(Add(1)).await?;
        ASK_COUNTS.verify_increment(number, reply)
    }
}

struct RedisClient {
    stream: BufReader<TcpStream>,
    counts: &'static ExpectedCounts,
    encode: fn(&str) -> String,
}

impl Caller for RedisClient {
    async fn call(&mut self, number: usize) -> Fallible<()> {
        let request = (self.encode)(&self.counts.name(number));
        self.stream.write_all(request.as_bytes()).await?;
        let mut line = String::new();
        self.stream.read_line(&mut line).await?;
        // An entity's reply is JSON in a bulk string.
        if line.starts_with('$') {
            line.clear();
            self.stream.read_line(&mut line).await?;
        }
        let Ok(reply) = line.trim_start_matches(':').trim_end().parse::<u64>() else {
            return Err(format!("expected a count, got {line:?}").into());
        };
        self.counts.verify_increment(number, reply)
    }
}

fn encode_call(key: &str) -> String {
    let length = key.len();
    format!("*5\r\n$6\r\nDYNAMO\r\n$4\r\nCALL\r\n${length}\r\n{key}\r\n$3\r\nAdd\r\n$1\r\n1\r\n")
}

fn encode_incr(key: &str) -> String {
    format!("*2\r\n$4\r\nINCR\r\n${}\r\n{key}\r\n", key.len())
}

fn connect(
    port: u16,
    counts: &'static ExpectedCounts,
    encode: fn(&str) -> String,
) -> Fallible<RedisClient> {
    let stream = std::net::TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    Ok(RedisClient { stream: BufReader::new(TcpStream::from_std(stream)?), counts, encode })
}

fn main() -> Fallible<()> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["messages-load"] => messages::generator::run(),
        ["messages-node", id, port] => messages::node::run(id.parse()?, port.parse()?),
        [id, echo_node, port] => run_node(id, echo_node, port),
        _ => Err(USAGE.into()),
    }
}

fn run_node(id: &str, echo_node: &str, port: &str) -> Fallible<()> {
    let port: u16 = port.parse()?;
    let node = Ring::open("cluster.toml")?.with::<Counter>().with::<Room>();
    let ring = node.actor("echo", |_, _| Echo).join(id.parse()?)?;
    let echo = ring.actor::<Echo>("echo", echo_node.parse()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for line in io::stdin().lines() {
        let turn = Turn::parse(&line?)?;
        if !COUNTERS.is_multiple_of(turn.callers) {
            return Err(format!("the number of callers must divide {COUNTERS}").into());
        }
        match turn.workload.as_str() {
            "echo" => runtime.block_on(turn.run(|| Ok(echo.clone())))?,
            "ask" => runtime.block_on(turn.run(|| Ok(ring.clone())))?,
            "call" => runtime.block_on(turn.run(|| connect(port, &CALL_COUNTS, encode_call)))?,
            "incr" => runtime.block_on(turn.run(|| connect(port, &INCR_COUNTS, encode_incr)))?,
            other => return Err(format!("unknown workload {other:?}").into()),
        }
    }
    Ok(())
}
