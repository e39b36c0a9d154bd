//! Commands on keys. A command on one key goes to the coordinator of that key. A command on several
//! keys is a transaction (`registers`), and one that names no key is executed here.

use super::{
    Shared,
    args::Failure,
    dispatch::{Action, Call},
    events,
    execute::{self, Asking, Shape},
    frame::Frame,
    sorting, waiting,
};
use bytes::Bytes;
use simpledynamo_actors::messages::{Completed, Verdict};
use simpledynamo_data::{
    commands::execution::{Execution, Stop},
    dispatch::table::{self, CommandSpec, How},
    operation::{self, Command, Context, Reply},
    value::{Key, database::Database, intent::TxnReply},
};
use simpledynamo_protocol::message::status::COLLECTIONS;
use std::rc::Rc;

pub(super) const OLD_NODES: Failure = Failure::Borrowed(
    "ERR collections, scripts, transactions and databases 1 to 15 are off until every node of the ring has been heard and reads them: update all nodes",
);

/// The action for a command of the table in `actors/data`.
pub(super) fn call(call: &mut Call<'_>) -> Result<Action, Failure> {
    let Some(spec) = call.spec.data else { return Err(call.wrong_arguments()) };
    if let Some(action) = sorting::sort(call) {
        return Ok(action);
    }
    if call.shared.watches_commands() && !spec.has("blocking") {
        let keys = events::written_keys(call.args);
        keys.iter().try_for_each(|key| call.key(key).map(drop))?;
        if !keys.is_empty() {
            return Ok(as_task(call));
        }
    }
    if let How::Alone(parse, shape) = spec.run {
        let key = call.args.get(1).ok_or_else(|| call.wrong_arguments())?;
        return call.single(key, parse(call.args, call.context())?, shape);
    }
    if spec.has("blocking") {
        return waiting::wait(call);
    }
    on_one_key(call, call.args).unwrap_or_else(|| Ok(as_task(call)))
}

fn as_task(call: &Call<'_>) -> Action {
    let (hands, args) = (Executor::of(call), owned(call.args));
    Action::Task(Box::pin(async move { hands.execute(&args).await }))
}

/// The action for a command that needs no more than one key. Such commands of one connection may
/// run side by side.
pub(super) fn on_one_key(call: &Call<'_>, args: &[Bytes]) -> Option<Result<Action, Failure>> {
    let spec = args.first().and_then(|name| table::find(name))?;
    let [key] = &distinct(spec, args)[..] else { return None };
    call.shared.node.peers.all_read(COLLECTIONS).then(|| {
        let whole = operation::TypedCommand::new(args, call.shared.roll());
        call.single(key, Command::Call(whole), Shape::Plain)
    })
}

/// The keys of a command, each once.
fn distinct(spec: &CommandSpec<How>, args: &[Bytes]) -> Vec<Bytes> {
    let mut keys = spec.keys_of(args);
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Copies of arguments that outlive their command: as slices they would keep the whole input alive.
pub(super) fn owned(args: &[Bytes]) -> Vec<Bytes> {
    args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()
}

/// What a task of a connection needs to execute commands.
#[derive(Clone)]
pub(super) struct Executor {
    pub(super) shared: Rc<Shared>,
    pub(super) asking: Asking,
    /// Whose keys the commands name.
    pub(super) database: Database,
}

impl Executor {
    pub(super) fn of(call: &Call<'_>) -> Executor {
        let database = call.database();
        Executor { shared: Rc::clone(call.shared), asking: call.asking(), database }
    }

    pub(super) fn context(&self) -> Context {
        self.shared.settings.context()
    }

    /// Executes a command of the table, its name first.
    pub(super) async fn execute(&self, args: &[Bytes]) -> Frame {
        if self.shared.watches_commands() && !events::written_keys(args).is_empty() {
            return self.execute_told(args).await;
        }
        self.execute_untold(args).await
    }

    /// The same where nobody is told what it does to its keys.
    pub(super) async fn execute_untold(&self, args: &[Bytes]) -> Frame {
        match self.try_execute(args).await {
            Ok(reply) => reply,
            Err(text) => Frame::Error(text),
        }
    }

    async fn try_execute(&self, args: &[Bytes]) -> Result<Frame, Failure> {
        let spec = args.first().and_then(|name| table::find(name));
        let spec = spec.ok_or("ERR unknown command")?;
        if let (How::Alone(parse, shape), Some(key)) = (spec.run, args.get(1)) {
            let command = parse(args, self.context())?;
            return Ok(self.ask(self.database.key(key), command, shape).await);
        }
        if !self.shared.node.peers.all_read(COLLECTIONS) {
            return Err(OLD_NODES);
        }
        let keys: Vec<Key> = spec.stored_keys(args, self.database).into_iter().collect();
        match &keys[..] {
            [] => self.alone(args).await,
            // A coordinator takes the names in a command for keys of its own key's database.
            [key] if Database::of(key).0 == self.database => {
                let whole = operation::TypedCommand::new(args, self.shared.roll());
                Ok(self.ask(key.clone(), Command::Call(whole), Shape::Plain).await)
            }
            _ => self.as_a_whole(args, keys).await,
        }
    }

    /// One command on one stored key.
    pub(super) async fn ask(&self, key: Key, command: Command, shape: Shape) -> Frame {
        if let Err(text) = execute::check_key(&key) {
            return Frame::Error(text);
        }
        let read = command.is_read();
        let end = self.asking.start(key.clone(), command.clone()).await.ok();
        self.asking.ended(end.as_ref());
        let reply = match end {
            Some(Completed { verdict: Verdict::Reply(Reply::Word(word)), .. }) => {
                self.clone().after(key.clone(), command.clone(), *word, shape).await
            }
            end => execute::ended(end, shape, read),
        };
        // Only now: a write that has met a transaction takes effect in a retry.
        if !read {
            self.shared.written(&key);
        }
        self.shared.account.looked_up(&command, &reply);
        if self.shared.watches_commands() {
            self.shared.tell_simple(&key, &command, &reply);
        }
        reply
    }

    /// The rest of a command for which the coordinator has sent a message to this node instead of a
    /// reply.
    pub(super) async fn after(
        self,
        key: Key,
        command: Command,
        word: TxnReply,
        shape: Shape,
    ) -> Frame {
        match self.go_on(&key, command, word).await {
            Ok(reply) => shape.of(reply.into()),
            Err(text) => Frame::Error(text),
        }
    }

    /// Executes a command that names no key. A script may find that it needs some.
    async fn alone(&self, args: &[Bytes]) -> Result<Frame, Failure> {
        let run = Execution::new(self.context(), self.shared.roll()).publishing();
        let mut run = run.in_database(self.database);
        // `changes` fails if a script inside the command has aborted the run.
        match run.execute(args).and_then(|reply| run.changes().map(|_| reply)) {
            Ok(reply) => {
                self.publish_all(&run.published());
                Ok(reply)
            }
            Err(Stop::Error(text)) => Err(text),
            Err(Stop::Look(keys)) => self.as_a_whole(args, keys).await,
            Err(Stop::Unsupported) => Err("ERR this node does not know the command".into()),
            Err(Stop::Alone) => self.as_a_whole(args, Vec::new()).await,
        }
    }
}
