//! The planner: chooses the route of a client's next commands.
//!
//! Every route is linearizable and keeps the order of its commands, so the choice affects only the
//! cost.

use super::{Body, DataCommand, command::CommandKind};
use crate::transaction::limits::GROUP_BATCH_BYTES_MAX;
use simpledynamo_data::{
    dispatch::run,
    operation::{Command, Condition, Expiry},
    value::{Key, key_groups::KeyGroups},
};

/// Fewer commands take fewer round trips one by one.
const READS_MIN: usize = 3;
const WRITES_MIN: usize = 5;
/// This many consecutive commands on one key go to its coordinator, even if other keys follow.
const SAME_KEY_MIN: usize = 8;
/// A batch with writes ends before this many consecutive reads, whose keys would have to vote.
const SEPARATE_READS: usize = 16;
/// A shorter batch gains less than the wait for a contended key costs.
const CONTENDED_MIN: usize = 32;
/// Ordered reads fetch values of unknown size.
const ORDERED_READS_MAX: usize = 128;
/// A batch writes each value twice, which for a larger one costs more than a round trip.
const COMMAND_BYTES_MAX: usize = 16 * 1024;
/// An `MGET`, `MSET` or `DEL` of more keys runs alone, which saves its votes or its reads.
const SHARED_KEYS_MAX: usize = 16;
/// A message between nodes always has space for a key batch of this size.
const KEY_BATCH_BYTES_MAX: usize = 128 * 1024;

/// A way to execute commands. A number counts the commands that share the route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// A command without keys runs at this node.
    Local,
    /// A command on one key is one request to the router.
    Single,
    /// Commands on one key are [one request](super::key_batch).
    KeyBatch(usize),
    /// Two rounds of reads without locks serve [several `GET`s](super::read_in_order), or
    /// [one `MGET` or `EXISTS`](crate::transaction::snapshot()).
    Snapshot(usize),
    /// Commands of any kind enter the node's transaction queue together.
    Batch(usize),
    /// A batch whose commands [execute in their votes](crate::transaction::execute_run).
    Run(usize),
    /// Each key of `MGET`, `EXISTS`, `MSET` or `DEL` is a request of its own. That is not atomic,
    /// so the planner chooses it only for a single key.
    KeyByKey,
}

impl Route {
    #[must_use]
    #[inline]
    pub fn commands(self) -> usize {
        match self {
            Route::KeyBatch(count)
            | Route::Snapshot(count)
            | Route::Batch(count)
            | Route::Run(count) => count,
            Route::Local | Route::Single | Route::KeyByKey => 1,
        }
    }
}

/// The state of a node and a client, as far as it decides a route.
pub trait Conditions {
    fn groups(&self) -> &KeyGroups;
    /// The largest value that a record holds itself.
    fn inline_bytes(&self) -> usize;
    /// Whether a transaction has recently had a conflict at this key.
    fn is_contended(&self, key: &Key) -> bool;
    /// Whether a single-key write has the same effects and errors in a batch as alone.
    fn may_batch_writes(&self) -> bool;
    /// The [most commands](crate::overload::batch_limit) in a batch with writes outside key groups.
    fn batch_limit(&self) -> usize;
    /// Whether a run is likely to commit.
    fn may_run(&self) -> bool {
        false
    }
}

/// Chooses the route of `first`, which the commands that wait behind it may share.
#[inline]
pub fn plan(first: &DataCommand, behind: &[&DataCommand], node: &impl Conditions) -> Route {
    if !behind.is_empty()
        && let Some(route) = shared_route(&[&[first], behind].concat(), node)
    {
        return route;
    }
    match &first.body {
        Body::OnKey(..) => Route::Single,
        Body::Call { keys, .. } if keys.is_empty() => Route::Local,
        Body::Call { .. } => Route::Batch(1),
        _ if first.keys().len() < 2 => Route::KeyByKey,
        Body::GetAll(_) | Body::CountAll(_) => Route::Snapshot(1),
        Body::SetAll(..) | Body::DeleteAll(_) => Route::Batch(1),
    }
}

type Commands<'a> = &'a [&'a DataCommand];

fn leading<'a>(
    commands: Commands<'a>,
    mut is_wanted: impl FnMut(&DataCommand) -> bool,
) -> Commands<'a> {
    commands.split(|it| !is_wanted(it)).next().unwrap_or_default()
}

fn shared_route(commands: Commands<'_>, node: &impl Conditions) -> Option<Route> {
    let key = commands.first()?.single_key();
    let on_key = leading(commands, |it| key.is_some() && it.single_key() == key);
    let on_one_key = on_one_key(on_key, node);
    if on_one_key.is_some() && on_key.len() >= SAME_KEY_MIN.min(commands.len()) {
        return on_one_key;
    }
    // These commands need a transaction anyway.
    let calls = leading(commands, |it| matches!(it.body, Body::Call { .. }) && may_share(it)).len();
    let shared = on_any_keys(commands, calls, node).filter(|it| it.commands() >= calls);
    shared.or(on_one_key).or((calls > 1).then_some(Route::Batch(calls)))
}

fn on_one_key(commands: Commands<'_>, node: &impl Conditions) -> Option<Route> {
    let key = commands.get(1)?.single_key()?;
    // The coordinator refuses a key batch that could come close to the value size limit.
    let bytes_max = KEY_BATCH_BYTES_MAX.min(node.inline_bytes() / 8);
    let mut bytes = 0;
    let members = leading(commands, |it| {
        bytes += key.len() + it.size();
        bytes <= bytes_max
            && it.kind() == CommandKind::Plain
            && !it.has_events
            && !it.declined.key_batch
    });
    if members.len() > 1 && !members.iter().all(|it| it.is_read()) {
        return Some(Route::KeyBatch(members.len()));
    }
    // A batch reads its key once, and a single read needs no validation.
    let reads = leading(commands, |it| it.is_read() && may_share(it)).len();
    (reads > 1).then_some(Route::Batch(reads))
}

/// The batch limit spares the first `calls` commands, which need a transaction anyway.
fn on_any_keys(commands: Commands<'_>, calls: usize, node: &impl Conditions) -> Option<Route> {
    // A batch that leaves a key group would lock all of it.
    let first = commands.first()?;
    let groups = node.groups();
    let group = groups.only_group(first.keys());
    let members = leading(commands, |it| may_share(it) && groups.only_group(it.keys()) == group);
    let is_free = |it: &DataCommand| !it.keys().iter().any(|key| node.is_contended(key));
    let reads = leading(members, DataCommand::is_read);
    let is_limited = group.is_none() && members.len() >= WRITES_MIN && reads.len() < members.len();
    let limit = if is_limited { node.batch_limit().max(calls) } else { members.len() };
    let members = members.get(..limit).unwrap_or(members);
    // A run does not lock the keys that it only reads, so a long one need not end before reads.
    let may_be_long_run = group.is_none()
        && members.len() >= CONTENDED_MIN
        && members.iter().filter(|it| !it.is_read()).count() >= WRITES_MIN
        && node.may_run()
        && node.may_batch_writes();
    if may_be_long_run && suits_run(members, groups) {
        return Some(Route::Run(members.len()));
    }
    if group.is_none() && reads.len() >= READS_MIN {
        let is_get = |it: &DataCommand| matches!(it.body, Body::OnKey(_, Command::Get));
        let gets = leading(reads, is_get).len();
        // After repeated conflicts, even a read-only batch locks its keys.
        let free = leading(reads, is_free).len();
        return match gets >= free {
            true => (gets >= READS_MIN).then_some(Route::Snapshot(gets.min(ORDERED_READS_MAX))),
            false => (free >= READS_MIN).then_some(Route::Batch(free)),
        };
    }
    if !node.may_batch_writes() {
        return None;
    }
    if group.is_some() {
        return (members.len() > 1).then_some(Route::Batch(members.len()));
    }
    let only_reads = |run: Commands<'_>| run.iter().all(|it| it.is_read());
    let mut count = members.windows(SEPARATE_READS).position(only_reads).unwrap_or(members.len());
    if count < CONTENDED_MIN {
        count = count.min(leading(members, is_free).len());
    }
    if count < WRITES_MIN {
        return None;
    }
    let is_rejected = may_be_long_run && count == members.len();
    let is_run = !is_rejected && node.may_run() && suits_run(members.get(..count)?, groups);
    Some(if is_run { Route::Run(count) } else { Route::Batch(count) })
}

/// Whether each key can execute its share of the commands alone, and a run is their cheapest route.
fn suits_run(commands: Commands<'_>, groups: &KeyGroups) -> bool {
    let is_divisible = |it: &DataCommand| match (&it.body, it.kind()) {
        (_, CommandKind::OpenEnded) => false,
        (Body::Call { args, .. }, _) => run::divide(args).is_some(),
        (Body::OnKey(_, Command::Call(call)), CommandKind::Transaction) => {
            call.args().is_some_and(|args| run::divide(&args).is_some())
        }
        _ => true,
    };
    let is_blind_set = |it: &DataCommand| match &it.body {
        Body::OnKey(_, Command::Set { condition, expiry, get, .. }) => {
            *condition == Condition::Always && *expiry == Expiry::Clear && !*get
        }
        body => matches!(body, Body::SetAll(..)),
    };
    let keys = || commands.iter().flat_map(|it| it.keys());
    let first = keys().next();
    !commands.iter().all(|it| is_blind_set(it))
        && !commands.iter().all(|it| matches!(it.body, Body::DeleteAll(_)))
        && keys().any(|key| Some(key) != first)
        && keys().all(|key| groups.only_group(std::slice::from_ref(key)).is_none())
        && commands.iter().all(|it| is_divisible(it))
}

/// Whether a command may be in a batch with other commands of its client.
fn may_share(command: &DataCommand) -> bool {
    let keys = command.keys().len();
    let is_small = match command.body {
        Body::OnKey(..) => command.size() <= COMMAND_BYTES_MAX,
        Body::Call { .. } => keys > 0 && command.size() <= GROUP_BATCH_BYTES_MAX,
        _ => keys <= SHARED_KEYS_MAX,
    };
    is_small && !command.declined.batch && command.kind() != CommandKind::Entity
}
