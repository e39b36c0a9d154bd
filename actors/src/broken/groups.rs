//! Negative controls for key groups. They alter the requests of a transaction, and their answers.

use super::{Rule, is_broken};
use simpledynamo_data::value::key_groups::is_group;
use simpledynamo_protocol::{
    command::{Command, TxnReply, TxnStep},
    record::Key,
    transaction::KeyAnswer,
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
