//! Rules of pages that random schedules rarely need: names, the page marker of a deletion, drafts,
//! and the acknowledgments for which a chain's head waits.

use crate::fixtures::{NODES, chain_key, chain_range, chain_settings, proposer_config, ring};
use simpledynamo_data::dispatch::key_group::GroupOperation;
use simpledynamo_data::value::database::reserved_key;
use simpledynamo_data::value::intent::{ANY_VERSION, Intent, TxnId};
use simpledynamo_protocol::{
    chain::{Chain, StoredChains},
    command::{Command, Context, Reply, TxnReply, TxnStep, TypedCommand, apply},
    effect::{Effect, Effects, Write},
    message::{Message, Request, RpcId, chain::Acked},
    pages::{PageAccess, PageName, PageStore, Paging, TreeNode, schedule::WalkSchedule},
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    register::{
        acceptor::{AcceptorState, VoterState},
        proposer::{CachedState, Proposer},
    },
    ring::NodeId,
    time::{Now, Time},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

const NOW: Now = Now { mono: Time(0), wall: 1_000, micros: 0, steady: 1_000 };
const BALLOT: Ballot = Ballot { round: 1, node: NODES[0] };

/// The pages of one key.
#[derive(Default)]
struct MemoryPages(Mutex<BTreeMap<PageName, Value>>);

impl PageStore for MemoryPages {
    fn paging(&self) -> &'static Paging {
        &Paging::TINY
    }

    fn cached(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        TreeNode::decode_page(self.0.lock().unwrap().get(&name)?).map(Arc::new)
    }

    fn load(&self, _: &Key, _: PageName) -> Option<Arc<TreeNode>> {
        None
    }

    fn cache(&self, _: &Key, pages: &[(PageName, Value)]) {
        self.0.lock().unwrap().extend(pages.iter().cloned());
    }
}

fn new_pages() -> PageAccess {
    PageAccess::new(Arc::new(MemoryPages::default()))
}

/// A push that fills several pages.
fn push() -> Command {
    let key = chain_key().to_string();
    Command::Call(TypedCommand::new(&[&["RPUSH", &key][..], &["an element"; 12]].concat(), 0))
}

fn request(seq: u64, command: Command) -> Request {
    let (op, key) = (OpId { router: NodeId(1), incarnation: 1, seq }, chain_key());
    let (timeout_ms, expires) = (2_000, u64::MAX);
    Request { op, attempt: 1, done_below: 1, record: false, key, command, timeout_ms, expires }
}

/// Returns the first record that the owner of `ballot` proposes for a command.
fn propose(ballot: Ballot, base: (Option<&Record>, bool), command: Command) -> Record {
    propose_at(chain_key(), ballot, base, command)
}

fn propose_at(
    key: Key,
    ballot: Ballot,
    (base, chosen): (Option<&Record>, bool),
    command: Command,
) -> Record {
    let cached = CachedState { owned: Some(ballot), record: base.cloned(), chosen };
    let config = proposer_config(ballot.node, &NODES);
    let proposer = Proposer::new(key.clone(), config, cached, RpcId::default(), 7);
    let (seq, mut out) = (base.map_or(1, |base| base.stamp.version + 1), Effects::new());
    proposer.with_pages(new_pages()).request(
        NOW,
        Request { key, ..request(seq, command) },
        &mut out,
    );
    let proposed = out.into_iter().find_map(|effect| match effect {
        Effect::Send { message: Message::Accept(accept), .. } => Some(accept.record),
        _ => None,
    });
    proposed.unwrap()
}

#[test]
fn owners_that_use_the_same_version_give_their_pages_different_names() {
    let ballots = [BALLOT, Ballot { node: NODES[1], ..BALLOT }, Ballot { round: 2, ..BALLOT }];
    let records = ballots.map(|ballot| propose(ballot, (None, true), push()));
    assert!(records.iter().all(|record| record.stamp.version == 1));
    // Garbage collection also relies on names having the order of their records.
    assert!(records.is_sorted_by(|a, b| a.new_pages().last().unwrap().0 < b.new_pages()[0].0));
}

/// A learner may hold a deletion that is never chosen. Only its marker makes the learner walk the
/// key, and copy the pages of the record that is chosen instead.
#[test]
fn the_page_marker_stays_until_a_record_without_pages_is_chosen() {
    let is_walked = |record: &Record| {
        let mut schedule = WalkSchedule::new(&Paging::TINY, false);
        schedule.replace(&chain_key(), None, Some(record));
        !schedule.has_passed(schedule.barrier(), |_| true)
    };
    let list = propose(BALLOT, (None, true), push());
    let deletion = propose(BALLOT, (Some(&list), true), Command::Del);
    assert!(deletion.datum.value().is_none() && is_walked(&deletion));
    assert!(is_walked(&propose(BALLOT, (Some(&deletion), false), Command::IncrBy(1))));
    assert!(!is_walked(&propose(BALLOT, (Some(&deletion), true), Command::IncrBy(1))));
}

/// The replica may have missed pieces of the reservation's draft, to which no root links yet.
#[test]
fn a_walk_that_meets_a_reservation_counts_only_once_that_reservation_is_gone() {
    let (key, first, second) = (chain_key(), Some(TxnId(1, 1)), Some(TxnId(1, 2)));
    for next in [None, second] {
        let mut schedule = WalkSchedule::new(&Paging::TINY, false);
        schedule.add_incomplete(&key);
        let barrier = schedule.barrier();
        for _ in 0..2 {
            schedule.completed(&key, schedule.barrier(), first);
            assert!(!schedule.has_passed(barrier, |_| true));
        }
        schedule.completed(&key, schedule.barrier(), next);
        assert!(schedule.has_passed(barrier, |_| true));
    }
}

/// Garbage collection may remove a draft as soon as its reservation has ended.
#[test]
fn a_piece_and_a_vote_on_a_draft_need_the_reservation() {
    let (txn, write) = (TxnId(1, 4), Some(Datum::Tombstone { at: 1 }));
    let reservation = txn.reservation();
    let intent =
        |txn, write| Intent { txn, primary: chain_key(), keys: Vec::new(), write, finished: false };
    let step = |step: TxnStep, current: Option<&Datum>, version| {
        apply(&step.into(), current, Context { version, ..Context::new(0, 1 << 20) })
    };
    let reserve = TxnStep::Vote { intent: intent(reservation, None), seen: ANY_VERSION };
    let reserved = step(reserve, None, 0).next;
    let release = TxnStep::Finish { txn: reservation, committed: false };
    let released = step(release, reserved.as_ref(), 1).next;
    let is_yes = |command, current: &Option<Datum>| {
        let reply = step(command, current.as_ref(), 2).reply;
        matches!(reply, Reply::Txn(reply) if matches!(*reply, TxnReply::Yes { .. }))
    };
    let intent = intent(txn, write);
    assert!(is_yes(TxnStep::Vote { intent: intent.clone(), seen: 0 }, &released), "key unchanged");
    let piece = TxnStep::Piece { reservation, pages: Vec::new() };
    for command in [piece, TxnStep::VoteOnDraft { intent, seen: 0 }] {
        assert!(is_yes(command.clone(), &reserved) && !is_yes(command, &released));
    }
}

/// The head of a chain, with its row of one key.
struct ChainHead {
    chain: Chain,
    row: Option<Record>,
}

impl ChainHead {
    fn start(pages: PageAccess, row: Option<Record>) -> ChainHead {
        let (settings, stored) =
            (chain_settings(NODES[0], ring()), StoredChains::first(&ring(), NODES[0]));
        let chain =
            Chain::new(settings, 1, AcceptorState::default(), &stored, VoterState::Voter, NOW.mono);
        ChainHead { chain: chain.with_pages(pages), row }
    }

    /// Delivers a message from the successor. Returns the versions of the forwarded records.
    fn deliver(&mut self, message: impl Into<Message>) -> Vec<u64> {
        let (mut out, mut forwarded) = (Effects::new(), Vec::new());
        self.chain.message(NOW, NODES[1], message.into(), &mut |_| self.row.clone(), &mut out);
        for effect in out {
            match effect {
                Effect::Persist(Write::Put(_, record)) => self.row = Some(record),
                Effect::Send { message: Message::Forward(forward), .. } => {
                    let record = forward.record.unwrap();
                    assert!(!record.new_pages().is_empty());
                    forwarded.push(record.stamp.version);
                }
                _ => {}
            }
        }
        forwarded
    }

    fn acknowledge(&mut self, version: u64) -> Vec<u64> {
        let entries = vec![(chain_key(), Some(Stamp { ballot: BALLOT, version }))];
        self.deliver(Acked { range: chain_range(), epoch: 1, entries })
    }
}

#[test]
fn a_head_builds_on_new_pages_only_after_their_acknowledgment() {
    let mut head = ChainHead::start(new_pages(), None);
    assert_eq!(head.deliver(request(1, push())), [1]);
    assert_eq!(head.deliver(request(2, push())), [0; 0]);
    assert_eq!(head.deliver(request(3, push())), [0; 0]);
    assert_eq!(head.acknowledge(1), [3], "the held requests share a record");
    assert_eq!(head.deliver(request(4, push())), [0; 0]);
    assert_eq!(head.acknowledge(1), [0; 0], "an old acknowledgment does not count");
    assert_eq!(head.acknowledge(3), [4]);
    assert_eq!(head.acknowledge(4), [0; 0]);
    assert_eq!(head.deliver(request(5, push())), [5], "the acknowledgment is remembered");
}

#[test]
fn a_restarted_head_forwards_its_record_again_before_it_builds_on_it() {
    let pages = new_pages();
    let mut head = ChainHead::start(pages.clone(), None);
    assert_eq!(head.deliver(request(1, push())), [1]);
    let mut head = ChainHead::start(pages, head.row);
    assert_eq!(head.deliver(request(2, push())), [1]);
    assert_eq!(head.acknowledge(1), [2]);
}

#[test]
fn the_sweep_of_a_group_is_proposed_even_if_its_pages_would_need_a_draft() {
    let register = reserved_key("group:0:q:");
    let mut group = None;
    for number in 0..200 {
        let key = format!("q:{number}");
        let expiry = if number == 0 { "10" } else { "9000" };
        let set = Command::Call(TypedCommand::new(&["SET", &key, "v", "PX", expiry], 0));
        let command = GroupOperation::Member(key.as_str().into(), set).command(&register, 0);
        group = apply(&command, group.as_ref(), Context::new(0, 1 << 20)).next;
    }
    // No page is sealed, so all of them count as new.
    let base = Record { datum: group.unwrap(), ..propose(BALLOT, (None, true), push()) };
    assert!(Paging::TINY.needs_draft(base.datum.root().unwrap()));
    let sweep = GroupOperation::Sweep.command(&register, 0);
    let swept = propose_at(register, BALLOT, (Some(&base), true), sweep);
    assert_eq!(swept.datum.member_counts(), Some((199, 199)));
}
