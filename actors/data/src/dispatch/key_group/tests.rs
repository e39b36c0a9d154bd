//! Tests of the rules that a group's coordinator follows.

use super::*;
use crate::{
    dispatch::apply,
    frame::Frame,
    value::{
        database::{Database, reserved_key},
        intent::{Intent, TxnId},
    },
};
use proptest::prelude::*;

#[derive(Default)]
struct Register(Option<Datum>, u64);

impl Register {
    fn apply(&mut self, command: &Command) -> Reply {
        let Applied { next, reply } = apply(
            command,
            self.0.as_ref(),
            Context { version: self.1, ..Context::new(9, 1 << 20) },
        );
        self.1 += u64::from(next.is_some());
        self.0 = next.or(self.0.take());
        reply
    }

    fn run(&mut self, operation: &GroupOperation) -> Reply {
        self.apply(&operation.command(&reserved_key("group:0:g"), 0))
    }

    fn on(&mut self, key: &str, command: Command) -> Reply {
        self.run(&GroupOperation::Member(key.into(), command))
    }
}

fn scripts(texts: &[&str], with_text: bool) -> GroupOperation {
    let txn = |text: &&str| {
        GroupTxn::call(
            Database::ZERO,
            &["EVAL".into(), (*text).to_owned().into(), "0".into()],
            0,
            with_text,
        )
    };
    GroupOperation::Batch(texts.iter().map(txn).collect())
}

const INCREMENT: &str = "return redis.call('incr', 'g1')";

#[test]
fn a_script_that_leaves_its_group_has_no_effect_and_ends_the_batch() {
    for outside in
        ["redis.pcall('get', 'other')", "redis.call('select', 1) redis.pcall('get', 'g1')"]
    {
        let mut register = Register::default();
        let leaving = format!("redis.call('incr', 'g1') {outside}");
        let reply = register.run(&scripts(&[INCREMENT, &leaving, INCREMENT], true));
        let results = decode_reply::<BatchReply>(&reply).unwrap().results;
        let results = Vec::from_iter(results.into_iter().map(GroupResult::into_parts));
        assert_eq!(results, [(Frame::Int(1), vec!["g1".into()], Vec::new())]);
        assert_eq!(register.on("g1", Command::Get), Reply::Bulk("1".into()));
    }
}

#[test]
fn an_unknown_script_runs_only_with_its_text() {
    for with_text in [false, true] {
        let mut register = Register::default();
        let reply = register.run(&scripts(&[&format!("{INCREMENT:99}")], with_text));
        assert_eq!(decode_reply::<BatchReply>(&reply).unwrap().lacks_script, !with_text);
        assert_eq!(register.0.is_some(), with_text);
    }
}

#[test]
fn a_vote_compares_the_whole_group_and_its_intent_blocks_all_members() {
    let mut register = Register::default();
    register.on("g1", Command::IncrBy(1));
    let (txn, primary) = (TxnId(1, 1), Key::from("other"));
    let intent = Intent {
        txn,
        primary: primary.clone(),
        keys: Vec::new(),
        write: register.0.clone(),
        finished: false,
    };
    let vote = |seen| TxnStep::Vote { intent: intent.clone(), seen }.into();
    register.on("g2", Command::IncrBy(1));
    assert_eq!(register.apply(&vote(1)), TxnReply::No.into());
    register.apply(&vote(2));
    let busy = Reply::from(TxnReply::Busy { txn, primary });
    assert_eq!(register.on("g3", Command::Get), busy);
    assert_eq!(register.run(&scripts(&[INCREMENT], true)), busy);
}

proptest! {
    #[test]
    fn a_damaged_operation_leaves_the_group_readable(at: prop::sample::Index, byte: u8) {
        let mut bytes = encode(&scripts(&["return 1", INCREMENT], true));
        *at.get_mut(&mut bytes) = byte;
        let mut register = Register::default();
        register.apply(&Command::Call(TypedCommand::new(&[WRITE.as_bytes(), b"", &reserved_key("group:0:g"), &bytes], 0)));
        prop_assert_eq!(register.on("g-new", Command::IncrBy(1)), Reply::Int(1));
    }
}
