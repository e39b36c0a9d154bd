//! Micro-benchmarks: `cargo bench --manifest-path bench/Cargo.toml`
//!
//! Measures the steps of a 100 B write separately: parsing the command, encoding and decoding the
//! message, the acceptor's decision, and a hop between actors. No check depends on these times.

use actix::prelude::{Actor, Context, Handler, Message as ActorMessage};
use bytes::BytesMut;
use divan::{Bencher, black_box, counter::ItemsCount};
use simpledynamo::fuzz::requests;
use simpledynamo_actors::bridge::codec::{Decoder, encode};
use simpledynamo_protocol::{
    message::{Accept, Message, Prepare, Query, RpcId},
    record::{
        Datum, Key, Record,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    register::acceptor::{Acceptor, AcceptorState, VoterState},
    ring::NodeId,
};

const ME: NodeId = NodeId(5554);
const PEER: NodeId = NodeId(5556);
/// The frame limit of the default configuration.
const FRAME_BYTES: usize = 2 << 20;
/// The number of messages sent to an actor per iteration.
const HOPS: usize = 1_000;

fn main() {
    divan::main();
}

fn key() -> Key {
    Key::from("key:000000000042")
}

fn stamp(round: u64) -> Stamp {
    Stamp { ballot: Ballot { round, node: PEER }, version: round }
}

/// A record with a 100 B value.
fn record(round: u64) -> Record {
    let datum = Datum::Live { value: vec![b'v'; 100].into(), expires_at: None };
    Record { stamp: stamp(round), datum, dedup: DedupTable::default(), pages: None }
}

fn accept() -> Message {
    Accept { key: key(), record: record(1) }.into()
}

#[divan::bench]
fn codec_encode_accept(bencher: Bencher) {
    let (message, mut out) = (accept(), BytesMut::with_capacity(4_096));
    bencher.counter(ItemsCount::new(1usize)).bench_local(|| {
        out.clear();
        encode(black_box(&message), None, &mut out, FRAME_BYTES)
    });
}

#[divan::bench]
fn codec_decode_accept(bencher: Bencher) {
    let (decoder, mut frame) = (Decoder::new(FRAME_BYTES), BytesMut::new());
    encode(&accept(), None, &mut frame, FRAME_BYTES).expect("it fits");
    let input = || frame.clone();
    bencher.with_inputs(input).bench_local_values(|mut frame| decoder.decode(&mut frame));
}

/// Measures Paxos phase two at a replica, for a new version of an existing key.
#[divan::bench]
fn acceptor_accept(bencher: Bencher) {
    let mut acceptor = Acceptor::new(ME, AcceptorState::default(), VoterState::Voter);
    let (stored, mut effects) = (record(1), Vec::new());
    let request = Accept { key: key(), record: record(2) };
    bencher.with_inputs(|| request.clone()).bench_local_values(|request| {
        effects.clear();
        acceptor.accept(PEER, request, Some(&stored), &mut effects);
        black_box(effects.len())
    });
}

/// Measures Paxos phase one at a replica, with a higher ballot each time.
#[divan::bench]
fn acceptor_prepare(bencher: Bencher) {
    let mut acceptor = Acceptor::new(ME, AcceptorState::default(), VoterState::Voter);
    let (stored, mut effects, mut round) = (record(1), Vec::new(), 1);
    let key = key();
    bencher.bench_local(|| {
        effects.clear();
        round += 1;
        let ballot = Ballot { round, node: PEER };
        acceptor.prepare(PEER, &Prepare { key: key.clone(), ballot }, Some(&stored), &mut effects);
        black_box(effects.len())
    });
}

/// Measures a read at a replica when the caller already has the same version of the record.
#[divan::bench]
fn acceptor_query(bencher: Bencher) {
    let acceptor = Acceptor::new(ME, AcceptorState::default(), VoterState::Voter);
    let (stored, mut effects) = (record(1), Vec::new());
    let rpc = RpcId { incarnation: 1, caller: 1, n: 1 };
    let query = Query { key: key(), rpc, cached: Some(stored.stamp) };
    bencher.bench_local(|| {
        effects.clear();
        acceptor.query(PEER, black_box(&query), Some(&stored), &mut effects);
        black_box(effects.len())
    });
}

fn commands(one: &[u8]) -> BytesMut {
    let bytes = one.repeat(16);
    bytes.as_slice().into()
}

#[divan::bench]
fn parse_16_gets(bencher: Bencher) {
    let input = commands(b"*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000042\r\n");
    bencher
        .counter(ItemsCount::new(16usize))
        .with_inputs(|| input.clone())
        .bench_local_values(|mut input| assert_eq!(requests(&mut input), 16));
}

#[divan::bench]
fn parse_16_sets_of_100_bytes(bencher: Bencher) {
    let mut one = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000042\r\n$100\r\n".to_vec();
    one.extend([b'v'; 100]);
    one.extend(b"\r\n");
    let input = commands(&one);
    bencher
        .counter(ItemsCount::new(16usize))
        .with_inputs(|| input.clone())
        .bench_local_values(|mut input| assert_eq!(requests(&mut input), 16));
}

/// An actor that counts down its messages and signals after the last one.
struct Counter {
    left: usize,
    done: Option<tokio::sync::oneshot::Sender<()>>,
}

impl Actor for Counter {
    type Context = Context<Self>;
}

/// A message with the size of a key and a record.
#[derive(ActorMessage)]
#[rtype(result = "()")]
struct Hop(#[expect(dead_code, reason = "only its size matters")] Accept);

impl Handler<Hop> for Counter {
    type Result = ();

    fn handle(&mut self, _: Hop, _: &mut Context<Self>) {
        self.left -= 1;
        if self.left == 0
            && let Some(done) = self.done.take()
        {
            // The receiver waits for this signal, so the send cannot fail.
            let _ = done.send(());
        }
    }
}

/// Measures the time from `do_send` to the handler, for a thousand consecutive messages.
#[divan::bench]
fn mailbox_1000_hops(bencher: Bencher) {
    let system = actix_rt::System::new();
    let hop = Accept { key: key(), record: record(1) };
    bencher.counter(ItemsCount::new(HOPS)).bench_local(|| {
        system.block_on(async {
            let (done, ended) = tokio::sync::oneshot::channel();
            let counter = Counter { left: HOPS, done: Some(done) }.start();
            for _ in 0..HOPS {
                counter.do_send(Hop(hop.clone()));
            }
            ended.await
        })
    });
}
