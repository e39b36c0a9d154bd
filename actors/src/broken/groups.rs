//! Negative controls for key groups. They alter the requests of a transaction, and their answers.

use super::{Rule, is_broken};
use simpledynamo_data::value::key_groups::is_group;
use simpledynamo_protocol::{
    command::{Command, TxnReply, TxnStep},
    record::Key,
    transaction::KeyAnswer,
};
use simpledynamo_protocol::{
    message::{Answer, Outcome},
    record::dedup::RESULTS_BYTES_MAX,
};

pub(crate) fn request(key: &Key, command: Command) -> Command {
    if is_broken(Rule::GroupVoteCompares)
        && is_group(key)
        && let Command::Step(step) = &command
        && let TxnStep::Vote { intent, .. } = &**step
        && intent.write.is_some()
    {
        return TxnStep::BlindVote(intent.clone()).into();
    }
    command
}

pub(crate) fn answer(key: &Key, answer: KeyAnswer) -> KeyAnswer {
    match answer {
        KeyAnswer::Reply(_) if is_broken(Rule::GroupRunsOnce) && is_group(key) => {
            KeyAnswer::Txn(TxnReply::Standalone)
        }
        answer => answer,
    }
}

/// `ResultsKept`: the answer to a retry lacks a reply that takes a quarter of a record's results.
pub(crate) fn without_large_result(answer: Answer) -> Answer {
    let is_large = matches!(&answer.outcome, Outcome::Done { reply, recorded: true } if reply.size() > RESULTS_BYTES_MAX / 4);
    if is_broken(Rule::ResultsKept) && is_large && answer.attempt > 1 {
        return Answer { outcome: Outcome::ResultLost, ..answer };
    }
    answer
}
