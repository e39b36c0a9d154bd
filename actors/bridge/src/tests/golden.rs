//! Golden bytes of every message. A change here breaks wire compatibility: a changed message needs
//! a new tag.

use super::super::codec::{Decoded, Decoder, HEADER_BYTES, encode, encode_stamped};
use crate::flow::{RecordId, Trace, WireCause};
use bytes::BytesMut;
use simpledynamo_protocol::{
    command::{self, Command, Expiry, Reply},
    message::{
        chain::*,
        status::{AskCondition, Condition, Disk},
        *,
    },
    pages::PageName,
    record::{
        Datum, Key, Record,
        ballot::{Ballot, Stamp},
        dedup::{DedupTable, OpId},
    },
    ring::{
        NodeId, RangeId, Ring,
        chain_config::Config,
        map::{Move, MovePhase, NodeAddresses, NodeState, RingNode, RunningChange},
        report::NodeReport,
    },
};

/// An example of every message, in order of the tags.
pub(super) fn examples() -> Vec<Message> {
    let key = Key::from("k");
    let op = OpId { router: NodeId(5554), incarnation: 2, seq: 300 };
    let rpc = RpcId { incarnation: 2, caller: 7, n: 300 };
    let ballot = Ballot { round: 3, node: NodeId(5554) };
    let stamp = Stamp { ballot, version: 9 };
    let range = RangeId(4);
    let page = PageName { stamp: stamp.into(), number: 1 };
    let mut dedup = DedupTable::default();
    dedup.record(op, 299, &Reply::Int(-1));
    let datum = Datum::Live { value: "v".into(), expires_at: Some(1_000) };
    let record = Record { stamp, datum, dedup, pages: None };
    let command = Command::Set {
        value: "v".into(),
        condition: command::Condition::IfEquals("w".into()),
        expiry: Expiry::At(1_000),
        get: true,
    };
    let outcome = Outcome::Done { reply: Reply::Bulk("v".into()), recorded: true };
    let answer = Answer { op, attempt: 1, outcome };
    let row = Row { key: key.clone(), stamp, expires_at: Some(1_000), deleted_at: None };
    let mut all = vec![
        Request {
            op,
            attempt: 1,
            done_below: 299,
            record: true,
            key: key.clone(),
            command,
            timeout_ms: 2_000,
            expires: 1_700_000_000_000,
        }
        .into(),
        answer.clone().into(),
        Prepare { key: key.clone(), ballot }.into(),
        Promise { key: key.clone(), ballot, record: Some(record.clone()) }.into(),
        Accept { key: key.clone(), record: record.clone() }.into(),
        Accepted { key: key.clone(), stamp }.into(),
        Refused { key: key.clone(), ballot: Ballot::ZERO, promised: ballot }.into(),
        Query { key: key.clone(), rpc, cached: Some(stamp) }.into(),
        State { key: key.clone(), rpc, stored: StoredRecord::Same(stamp) }.into(),
        NoVote { key: key.clone(), round: Round::Query(rpc), reason: Reason::Learning }.into(),
        Probe { rpc }.into(),
        Alive { rpc }.into(),
        Missed {}.into(),
        AskDigests { rpc, range }.into(),
        Digests { rpc, range, buckets: vec![0, u64::MAX], votes: true, live: 5 }.into(),
        AskList { rpc, range, from: 1, to: u64::MAX, rows: 1_000 }.into(),
        Listed { rpc, rows: vec![row], next: Some(2), votes: false, absent_floor: 6 }.into(),
        Fetch { rpc, keys: vec![key.clone(), "l".into()] }.into(),
        Records { rpc, records: vec![(key.clone(), record.clone())] }.into(),
        Collect { key: key.clone(), stamp }.into(),
        Greet { store: u64::MAX }.into(),
        Welcome { store: 1, known_store: 2, incarnation: 3, ceiling: 4 }.into(),
        Keep { key: key.clone(), op, ago: 1_000 }.into(),
        AskCondition { rpc }.into(),
        condition(rpc).into(),
        News { topic: Topic::Channel, name: "c".into(), body: "m".into() }.into(),
        Finished { incarnation: 2, routers: 1, below: 300 }.into(),
        AskLease { rpc, keys: vec![1, u64::MAX] }.into(),
        LeaseState { rpc, granted: true }.into(),
        EndLease { rpc }.into(),
        AskPages { rpc, key: key.clone(), names: vec![page], prefetch: true }.into(),
        Pages { rpc, pages: vec![(page, "p".into())], absent: vec![page] }.into(),
        PinPages { key: key.clone(), age: 2_000 }.into(),
        AcceptIf { key: key.clone(), base: Some(stamp), record: record.clone(), expires: 1_000 }
            .into(),
        Differs { key: key.clone(), ballot }.into(),
    ];
    all.extend(chain_examples(range, rpc, (key, record), answer));
    all.extend(client_examples(op, stamp));
    let cut = CutId { node: NodeId(5554), incarnation: 2, number: 300 };
    all.extend([
        HoldCommits { cut }.into(),
        CommitsHeld { cut, has_begun: true }.into(),
        ResumeCommits { cut, keep: true }.into(),
        CommitsResumed { cut, is_kept: false }.into(),
    ]);
    all.extend(ring_examples(RpcId { incarnation: 2, caller: 10, n: 300 }));
    all
}

/// The map is also the stored form in `identity.toml`, and in its register.
fn ring_examples(rpc: RpcId) -> Vec<Message> {
    let (one, two) = (NodeId(5554), NodeId(5556));
    let mut map = Ring::new([one, two], 1).map().clone();
    (map.epoch, map.birth, map.data_format, map.removed) = (9, 300, 6, vec![NodeId(7)]);
    map.change = Some(RunningChange { title: "t".to_owned(), copies: 3, resumed: (1_000, 2) });
    let [peer, client, http, cluster] = ["p", "c", "h", "u"].map(str::to_owned);
    map.nodes[0] = RingNode {
        store: 4,
        addresses: NodeAddresses { peer, client, http, cluster },
        zone: "z".to_owned(),
        state: NodeState::Leaving { is_immediate: true },
        ..map.nodes[0].clone()
    };
    let range = &mut map.ranges[0];
    range.moving =
        Some(Move { phase: MovePhase::Joint, to: vec![one], began: 7, is_reverting: true });
    (range.goal, range.since, range.floor) = (Some(vec![one]), 8, 5);
    let report = NodeReport {
        epoch: 9,
        votes: true,
        ceiling: 300,
        rows: [(RangeId(1), 2)].into(),
        ready: vec![RangeId(0)],
        stored_bytes: 3,
        spare_bytes: 4,
        clients: 5,
        entity_types: vec!["e".to_owned()],
        paged_bytes: Default::default(),
    };
    vec![
        RingEpoch { epoch: 300 }.into(),
        NewRing { ring: Ring::of(map).unwrap() }.into(),
        AskRingReport { rpc }.into(),
        RingReport { rpc, report: Box::new(report) }.into(),
        AskCounts { requests: vec![(AskDigests { rpc, range: RangeId(4) }, 9)] }.into(),
        RangeCounts {
            responses: vec![Digests {
                rpc,
                range: RangeId(4),
                buckets: vec![1],
                votes: true,
                live: 3,
            }],
        }
        .into(),
        AskIncarnations { nodes: vec![NodeId(5554)] }.into(),
        KnownIncarnations {
            nodes: vec![(
                NodeId(5554),
                PeerIncarnations {
                    store: 1,
                    incarnation: 300,
                    latest_store: 2,
                    latest_incarnation: 299,
                    former: vec![1],
                },
            )],
        }
        .into(),
        remote_call(None),
        RemoteReply {
            rpc: RpcId::default(),
            target: "a/M".into(),
            result: Err(RemoteErrorKind::Interrupted),
        }
        .into(),
        AskRows { rpc: RpcId::default(), range: Default::default(), keys: vec!["k".into()] }.into(),
        AskGrid(AskDigests { rpc: RpcId::default(), range: Default::default() }).into(),
        Referral::Primaries([10, 0, 0, 1].into(), vec![NodeId(2)]).into(),
        AskLists {
            requests: vec![(AskList { rpc, range: RangeId(4), from: 1, to: 2, rows: 3 }, 9)],
        }
        .into(),
        RangeLists {
            responses: vec![Listed {
                rpc,
                rows: vec![],
                next: Some(2),
                votes: true,
                absent_floor: 6,
            }],
        }
        .into(),
        Backlog { is_growing: true }.into(),
        Holding { op: OpId { router: NodeId(5554), incarnation: 2, seq: 300 }, attempt: 2 }.into(),
        deliveries::Deliver {
            sender: "a/x".into(),
            rpc,
            receivers: vec!["b/y".into()],
            is_suspect: true,
        }
        .into(),
        deliveries::Delivered {
            sender: "a/x".into(),
            rpc,
            progress: Some(deliveries::DeliveryProgress::UnknownMessage),
        }
        .into(),
        delegations::Delegate {
            key: "a/x".into(),
            rpc,
            command: Some((
                delegations::Ticket { incarnation: 7, number: 8 },
                delegations::EntityCommand {
                    keys: vec!["a/x".into()],
                    command: Command::Get,
                    is_suspect: true,
                },
            )),
        }
        .into(),
        delegations::Delegated {
            key: "a/x".into(),
            rpc,
            result: delegations::DelegationResult::NotApplied("BUSY".to_owned()),
        }
        .into(),
        Returns { numbers: vec![(NodeId(2), 3)], absent: vec![NodeId(4)] }.into(),
        Suspected {}.into(),
        QueueDelay { peer: NodeId(2), millis: 300 }.into(),
    ]
}

#[test]
fn a_stamp_has_golden_bytes() {
    let (message, mut frame) = (Message::from(Missed {}), BytesMut::new());
    encode_stamped(&message, None, 300, &mut frame, 1024).unwrap();
    assert_eq!(hex(&frame), "080000000d4008038bd8ac02");
    let decoded = Decoder::new(1024).decode(&mut frame);
    assert_eq!(decoded, Ok(Some(Decoded::Stamped(message, None, 300))));
}

fn client_examples(op: OpId, stamp: Stamp) -> Vec<Message> {
    let id = QueryId { incarnation: 2, n: 300 };
    let filter = ClientFilter {
        ids: Some(vec![1, 300]),
        peer: Some("p".into()),
        local: Some("l".into()),
        user: Some("u".into()),
        is_subscribed: Some(true),
        age: Some(4),
    };
    let rows = vec![("c".into(), 5)];
    let result = QueryResult { count: 3, rows, has_more: true, error: Some("e".into()) };
    let position = FeedPosition { incarnation: 2, subscription: 3, sequence: 300 };
    let change = KeyChange { key: "k".into(), stamp, op: Some(op), expiry: Some(1_000) };
    vec![
        AskClients { id, query: ClientQuery::List { filter, after: 7 } }.into(),
        ClientsAnswer { id, result }.into(),
        SubscribeChanges {}.into(),
        Changes { position, changes: vec![change] }.into(),
    ]
}

fn condition(rpc: RpcId) -> Condition {
    Condition {
        rpc,
        wall: 1_700_000_000_000,
        steady: 1_700_000_000_001,
        store: 1,
        incarnation: 2,
        commits: 300,
        disk: Disk::Short,
        disk_free: 4,
        value_bytes: 5,
        key_bytes: 6,
        frame_bytes: 7,
        tombstone_grace: 8,
        ready: true,
        in_sync: false,
        data_format: 1,
        version: "0.1.0".to_owned(),
    }
}

fn chain_examples(
    range: RangeId,
    rpc: RpcId,
    (key, record): (Key, Record),
    answer: Answer,
) -> Vec<Message> {
    let config = Config::first(&[5554, 5556].map(NodeId)).joined_by(NodeId(5558));
    let (epoch, fitness) = (config.epoch, Fitness::Copying);
    let ballot = record.stamp.ballot;
    let body = RegisterMessage::Prepare(Prepare { key: key.clone(), ballot });
    let entries = vec![(key.clone(), Some(record.stamp)), ("l".into(), None)];
    vec![
        ConfigRound { range, body }.into(),
        Forward { range, config: config.clone(), key, record: Some(record), answers: vec![answer] }
            .into(),
        Acked { range, epoch, entries }.into(),
        Confirm { range, config: config.clone(), rpc }.into(),
        Confirmed { range, epoch, rpc }.into(),
        Survey { range, config: config.clone(), rpc }.into(),
        Present { range, epoch, rpc, fitness }.into(),
        Announce { range, config: config.clone() }.into(),
        Attach { range, config, rpc }.into(),
        Attached { range, epoch, rpc }.into(),
    ]
}

/// Tag, name, frame.
const GOLDEN: &[(u16, &str, &str)] = &[
    (
        1,
        "Request",
        "23000000010063b5da34b22b02ac0201ab0201016b01017603017702e80701d00f80d095ffbc31",
    ),
    (2, "Answer", "1100000002005b1adc1bb22b02ac02010003017601"),
    (3, "Prepare", "0b0000000300a4fe00d0016b03b22b"),
    (4, "Promise", "220000000400459ae7d7016b03b22b0103b22b0900017601e80701b22b02ab0201ac02010201"),
    (5, "Accept", "1e0000000500496e033f016b03b22b0900017601e80701b22b02ab0201ac02010201"),
    (6, "Accepted", "0c0000000600cdd7cd46016b03b22b09"),
    (7, "Refused", "0d00000007003b347490016b000003b22b"),
    (8, "Query", "110000000800ca80c1e4016b0207ac020103b22b09"),
    (9, "State", "1100000009004f595739016b0207ac020103b22b09"),
    (10, "NoVote", "0e0000000a0077c99cee016b020207ac0202"),
    (11, "Probe", "0a0000000b00bb4495dd0207ac02"),
    (12, "Alive", "0a0000000c00037490c00207ac02"),
    (13, "Missed", "060000000d00f33c35d2"),
    (14, "AskDigests", "0b0000000e00b324b71a0207ac0204"),
    (15, "Digests", "190000000f00030c13a40207ac02040200ffffffffffffffffff010105"),
    (16, "AskList", "180000001000870e88820207ac020401ffffffffffffffffff01e807"),
    (17, "Listed", "1900000011005ac979ea0207ac0201016b03b22b0901e8070001020006"),
    (18, "Fetch", "0f00000012000888d0470207ac0202016b016c"),
    (
        19,
        "Records",
        "230000001300297c04200207ac0201016b03b22b0900017601e80701b22b02ab0201ac02010201",
    ),
    (20, "Collect", "0c00000014009be15378016b03b22b09"),
    (21, "Greet", "10000000150016eb4c28ffffffffffffffffff01"),
    (22, "Welcome", "0a0000001600e83d5fb601020304"),
    (23, "Keep", "0f000000170014dfd732016bb22b02ac02e807"),
    (24, "AskCondition", "0a00000018008e34d7580207ac02"),
    (
        25,
        "Condition",
        "290000001900ed52ac150207ac0280d095ffbc3181d095ffbc310102ac0201040506070801000105302e312e30",
    ),
    (26, "News", "0b0000001a0090cb3d53000163016d"),
    (27, "Finished", "0a0000001b00923aceda0201ac02"),
    (28, "AskLease", "160000001c007858b4c20207ac020201ffffffffffffffffff01"),
    (29, "LeaseState", "0b0000001d006f56eb3c0207ac0201"),
    (30, "EndLease", "0a0000001e0093d78e8e0207ac02"),
    (31, "AskPages", "130000001f00cf1440570207ac02016b0103b22b090101"),
    (32, "Pages", "180000002000669a200a0207ac020103b22b090101700103b22b0901"),
    (33, "PinPages", "0a000000210006b5e1d5016bd00f"),
    (
        34,
        "AcceptIf",
        "25000000220019f2597f016b0103b22b0903b22b0900017601e80701b22b02ab0201ac02010201e807",
    ),
    (35, "Differs", "0b000000230038c7bd1f016b03b22b"),
    (40, "ConfigRound", "0d0000002800c5f0702c0400016b03b22b"),
    (
        41,
        "Forward",
        "3700000029005cdda48b040203b22b01b42b01b62b02016b0103b22b0900017601e80701b22b02ab0201ac0201020101b22b02ac02010003017601",
    ),
    (42, "Acked", "130000002a00b5b91f69040202016b0103b22b09016c00"),
    (43, "Confirm", "160000002b009cc8ede0040203b22b01b42b01b62b020207ac02"),
    (44, "Confirmed", "0c0000002c0046a1ad7204020207ac02"),
    (45, "Survey", "160000002d00197491ee040203b22b01b42b01b62b020207ac02"),
    (46, "Present", "0d0000002e001c67a8c904020207ac0201"),
    (47, "Announce", "120000002f001ea663d5040203b22b01b42b01b62b02"),
    (48, "Attach", "160000003000eae79933040203b22b01b42b01b62b020207ac02"),
    (49, "Attached", "0c0000003100bc85139504020207ac02"),
    (50, "AskClients", "1d0000003200466e43a402ac0204010201ac0201017001016c0101750101010407"),
    (51, "ClientsAnswer", "1200000033003b931f0002ac02030101630501010165"),
    (52, "SubscribeChanges", "06000000340049b1b1dc"),
    (53, "Changes", "1a00000035004ba888c00203ac0201016b03b22b0901b22b02ac0201e807"),
    (60, "HoldCommits", "0b0000003c0062cc69d5b22b02ac02"),
    (61, "CommitsHeld", "0c0000003d00b25f5ebeb22b02ac0201"),
    (62, "ResumeCommits", "0c0000003e005158d130b22b02ac0201"),
    (63, "CommitsResumed", "0c0000003f0059687c8bb22b02ac0200"),
    (70, "RingEpoch", "080000004600f45104e4ac02"),
    (
        71,
        "NewRing",
        "7a0000004700bcbea9c009ac020000060102b42b00040170016301680175017a640201b22b01000000000000640101070200208f7f72b198dadd244e61801abe1ec3a4857bc901b42b010101b22b07010101b22b08050133d6357cfaaf0f72991b0ecd8c56da066613c08901b22b00000000808080100001017403e80702",
    ),
    (72, "AskRingReport", "0a00000048002aaf815c020aac02"),
    (73, "RingReport", "1900000049009b5304b5020aac020901ac020101020100030405010165"),
    (74, "AskCounts", "0d0000004a00081262bb01020aac020409"),
    (75, "RangeCounts", "100000004b003deab61a01020aac020401010103"),
    (76, "AskIncarnations", "090000004c00f04824ac01b22b"),
    (77, "KnownIncarnations", "110000004d00becacb6401b22b01ac0202ab020101"),
    (80, "RemoteCall", "110000005000d51b8d450a0100000003612f4d0162"),
    (81, "RemoteReply", "100000005100b97c42e40900000003612f4d0108"),
    (82, "AskRows", "0e00000052008d90bd6f070000000001016b"),
    (83, "AskGrid", "0b000000530042631baf0400000000"),
    (84, "Referral", "0f000000540066d5026b0801000a0000010102"),
    (85, "AskLists", "110000005500a8c66c2e0a01020aac020401020309"),
    (86, "RangeLists", "110000005600b573afc40a01020aac020001020106"),
    (87, "Backlog", "08000000570010f2018e0101"),
    (88, "Holding", "0d0000005800e23342a506b22b02ac0202"),
    (89, "Deliver", "1500000059001c3dcf9c0e03612f78020aac020103622f7901"),
    (90, "Delivered", "110000005a0080c1cf540a03612f78020aac020103"),
    (91, "Delegate", "190000005b0008e660071203612f78020aac020107080103612f780001"),
    (92, "Delegated", "150000005c00ddfb06640e03612f78020aac02030442555359"),
    (93, "Returns", "0c0000005d007056686b050102030104"),
    (94, "Suspected", "070000005e004ae2e93e00"),
    (95, "QueueDelay", "0a0000005f00d4abfdf40302ac02"),
];

/// Returns example traces, each with its hex frame around the empty message [`Missed`].
fn traces() -> [(Trace, &'static str); 3] {
    let other = RecordId { node: NodeId(5556), incarnation: 2, seq: 300 };
    [
        (Trace { seq: 1, keep: false, cause: WireCause::Nothing }, "090000000d8048baa15e010000"),
        (
            Trace { seq: 300, keep: true, cause: WireCause::Own(299) },
            "0c0000000d8064ff5163ac020101ab02",
        ),
        (
            Trace { seq: u64::MAX, keep: false, cause: WireCause::Other(other) },
            "170000000d80b596d1efffffffffffffffffff010002b42b02ac02",
        ),
    ]
}

#[test]
fn traces_have_golden_bytes() {
    let mut written = Vec::new();
    for (trace, _) in traces() {
        let mut frame = BytesMut::new();
        encode(&Missed {}.into(), Some(&trace), &mut frame, 1024).unwrap();
        written.push(hex(&frame));
        let decoded = Decoder::new(1024).decode(&mut frame);
        assert_eq!(decoded, Ok(Some(Decoded::Traced(Missed {}.into(), trace))));
    }
    assert_eq!(written, traces().map(|(_, golden)| golden));
}

proptest::proptest! {
    #[test]
    fn trace_encoding_matches_postcard(
        (seq, keep, which, node, incarnation, cause) in proptest::prelude::any::<(u64, bool, u8, u32, u64, u64)>(),
        shift in 0..64_u32,
    ) {
        let (seq, incarnation, cause) = (seq >> shift, incarnation >> shift, cause >> shift);
        let cause = match which % 3 {
            0 => WireCause::Nothing,
            1 => WireCause::Own(cause),
            _ => WireCause::Other(RecordId { node: NodeId(node), incarnation, seq: cause }),
        };
        let trace = Trace { seq, keep, cause };
        let mut frame = BytesMut::new();
        encode(&Missed {}.into(), Some(&trace), &mut frame, 1024).unwrap();
        proptest::prop_assert_eq!(&frame[HEADER_BYTES..], postcard::to_vec(&trace).unwrap());
        let decoded = Decoder::new(1024).decode(&mut frame);
        proptest::prop_assert_eq!(decoded, Ok(Some(Decoded::Traced(Missed {}.into(), trace))));
    }
}

fn remote_call(context: Option<CallContext>) -> Message {
    let rpc = Some(RpcId::default());
    RemoteCall { rpc, target: "a/M".into(), body: "b".into(), context }.into()
}

#[test]
fn the_context_of_a_remote_call_follows_its_body_within_the_length_prefix() {
    let call = remote_call(Some(CallContext { span: 300, parent: 2, sender: Some("s".into()) }));
    let mut body = Vec::new();
    call.put_body(&mut body);
    assert_eq!(hex(&body), "100100000003612f4d0162ac0202010173");
    assert_eq!(Message::from_body(call.tag(), &body), Some(call));
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn every_message_has_golden_bytes() {
    let examples = examples();
    let tags: Vec<_> = examples.iter().map(|message| (message.tag(), message.name())).collect();
    assert_eq!(tags, Message::TAGS, "an example of every message, in order");
    let written: Vec<_> = examples
        .iter()
        .map(|message| {
            let mut frame = BytesMut::new();
            encode(message, None, &mut frame, 1024).unwrap();
            (message.tag(), message.name(), hex(&frame))
        })
        .collect();
    let golden: Vec<_> =
        GOLDEN.iter().map(|(tag, name, frame)| (*tag, *name, (*frame).to_owned())).collect();
    let table = || written.iter().map(|row| format!("    {row:?},\n")).collect::<String>();
    assert!(written == golden, "the wire has changed; it is now\n{}", table());
}

#[test]
fn golden_bytes_are_read_as_the_examples() {
    for (message, (_, name, frame)) in examples().into_iter().zip(GOLDEN) {
        let bytes = (0..frame.len()).step_by(2);
        let mut received: BytesMut =
            bytes.map(|at| u8::from_str_radix(&frame[at..at + 2], 16).unwrap()).collect();
        let decoded = Decoder::new(1024).decode(&mut received);
        assert_eq!(decoded, Ok(Some(Decoded::Message(message))), "{name}");
        assert!(received.is_empty());
    }
}

/// The environment variable `CHANGES` sets the number of mutations per message.
#[test]
fn mutated_bodies_decode_as_in_postcard() {
    let changes = std::env::var("CHANGES").map_or(5_000, |count| count.parse().unwrap());
    for message in examples() {
        let mut body = Vec::new();
        for change in 0..changes {
            if change % 4 == 0 {
                body.clear();
                message.put_body(&mut body);
            }
            let [how, at, byte, shift, ..] =
                simpledynamo_data::common::splitmix::nth(7, change).to_le_bytes();
            let (at, byte) = (usize::from(at) % (body.len() + 1), byte >> (shift % 8));
            let removed = at..body.len().min(at + usize::from(how % 2));
            body.splice(removed, (how > 64).then_some(byte));
            simpledynamo_protocol::message::encoding::fuzz(message.tag(), &body);
        }
    }
}
