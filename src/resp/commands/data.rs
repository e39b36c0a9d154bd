//! Data commands: routes the commands of the data package's table.
//!
//! A single-key command goes to the key's coordinator. A multi-key command is a transaction, and a
//! keyless command is executed locally.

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
    "ERR collections, scripts, transactions and databases 1 to 15 are disabled until every node has reported a version that supports them: upgrade all nodes",
);

/// The handler of every data command. `spec` is its entry in the data package's table.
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

/// Returns a pipelinable action if the command has exactly one distinct key.
pub(super) fn on_one_key(call: &Call<'_>, args: &[Bytes]) -> Option<Result<Action, Failure>> {
    let spec = args.first().and_then(|name| table::find(name))?;
    let [key] = &distinct(spec, args)[..] else { return None };
    call.shared.node.peers.all_read(COLLECTIONS).then(|| {
        let whole = operation::TypedCommand::new(args, call.shared.roll());
        call.single(key, Command::Call(whole), Shape::Plain)
    })
}

fn distinct(spec: &CommandSpec<How>, args: &[Bytes]) -> Vec<Bytes> {
    let mut keys = spec.keys_of(args);
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Copies arguments that outlive their command. As slices they would pin the whole input buffer.
pub(super) fn owned(args: &[Bytes]) -> Vec<Bytes> {
    args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()
}

/// Executes data commands on behalf of one connection.
#[derive(Clone)]
pub(super) struct Executor {
    pub(super) shared: Rc<Shared>,
    pub(super) asking: Asking,
    /// The database of the commands' keys.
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

    /// Executes a data command, with keyspace notifications if they are enabled.
    pub(super) async fn execute(&self, args: &[Bytes]) -> Frame {
        if self.shared.watches_commands() && !events::written_keys(args).is_empty() {
            return self.execute_told(args).await;
        }
        self.execute_untold(args).await
    }

    /// Executes a data command without keyspace notifications.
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
            // A coordinator resolves the key names of a command in the database of its own key.
            [key] if Database::of(key).0 == self.database => {
                let whole = operation::TypedCommand::new(args, self.shared.roll());
                Ok(self.ask(key.clone(), Command::Call(whole), Shape::Plain).await)
            }
            _ => self.as_a_whole(args, keys).await,
        }
    }

    /// Executes one command on one stored key.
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
        // Wake waiters only now: a write that hit a transaction takes effect in the retry above.
        if !read {
            self.shared.written(&key);
        }
        self.shared.account.looked_up(&command, &reply);
        if self.shared.watches_commands() {
            self.shared.tell_simple(&key, &command, &reply);
        }
        reply
    }

    /// Finishes a single-key command for which the coordinator returned a [`TxnReply`] instead of a
    /// result.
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

    /// Executes a command that declares no key. A script may still turn out to need keys.
    async fn alone(&self, args: &[Bytes]) -> Result<Frame, Failure> {
        let run = Execution::new(self.context(), self.shared.roll()).publishing();
        let mut run = run.in_database(self.database);
        // `changes` fails if a script inside the command has aborted the execution.
        match run.execute(args).and_then(|reply| run.changes().map(|_| reply)) {
            Ok(reply) => {
                self.publish_all(&run.published());
                Ok(reply)
            }
            Err(Stop::Error(text)) => Err(text),
            Err(Stop::Look(keys)) => self.as_a_whole(args, keys).await,
            Err(Stop::Unsupported) => Err("ERR this node does not support the command".into()),
            Err(Stop::Alone) => self.as_a_whole(args, Vec::new()).await,
        }
    }
}
