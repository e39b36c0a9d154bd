//! Simulated front end: executes a client's command in its node, as a Redis connection does.
//!
//! A command with one key goes to that key's coordinator, and continues as a transaction if it
//! must. A command with several keys is a transaction from the start.

use crate::{
    common::clock::Clock,
    messages::{Completed, Execute, NodeHandle, Verdict},
    settings::Settings,
    transaction::{AtomicCommand, Initiator, NodeLinks, Transactions},
};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::value::database::Database;
use simpledynamo_protocol::{
    command::{Command, Context, Reply},
    message::Reason,
};
use std::time::Duration;

#[derive(Clone)]
pub(super) struct SimFrontEnd {
    transactions: Transactions,
    context: Context,
}

impl SimFrontEnd {
    pub(super) fn new(node: &NodeHandle, clock: Clock, settings: &Settings) -> SimFrontEnd {
        let mut links = NodeLinks::from(node);
        // A dedicated thread cannot wait for pages in simulated time.
        links.deps.pages.iter_mut().for_each(|pages| pages.inline_fetches = usize::MAX);
        let transactions = Transactions::new(settings.me, links, clock, Initiator::Clients);
        SimFrontEnd { transactions, context: Context::new(0, settings.limits.inline_bytes()) }
    }

    /// Executes a request and sends its verdict. The request id and the duration are not filled in.
    pub(super) async fn execute(self, Execute { key, command, keep, reply }: Execute) {
        let SimFrontEnd { transactions, context } = self;
        let result = match multi_key(&command, context) {
            Some(atomic) => transactions.execute(atomic, |_| {}).await,
            None => transactions.execute_on_key(&key, command, (context, keep), |_| {}).await,
        };
        let verdict = match result {
            Ok(result) => Verdict::Reply(result.reply.into()),
            Err(text) => match ErrorCode::of(&text) {
                Some(code) if code.may_have_applied() => Verdict::Unknown,
                Some(ErrorCode::NoQuorum | ErrorCode::Oom) => Verdict::NotApplied(Reason::NoQuorum),
                Some(ErrorCode::Busy) => Verdict::NotApplied(Reason::Overloaded),
                // No fault excuses another error, such as a lost page, so the checker must see it.
                _ => Verdict::Reply(Reply::Error(text.into_owned())),
            },
        };
        // The client may have vanished.
        let _ = reply.send(Completed { op: Default::default(), verdict, took: Duration::ZERO });
    }
}

fn multi_key(command: &Command, context: Context) -> Option<AtomicCommand> {
    let Command::Call(call) = command else { return None };
    let (args, database) = (call.args()?, Database::ZERO);
    let keys = Vec::from_iter(call.spec()?.stored_keys(&args, database));
    (keys.len() > 1).then_some(AtomicCommand { args, database, keys, context, keep: false })
}
