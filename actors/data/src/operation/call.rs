//! Generic commands: a command with the client's original arguments, as sent to the coordinator of
//! its key.

use super::{Applied, Context, Reply};
use crate::{
    commands::{
        entities,
        execution::{Execution, Stop},
    },
    dispatch::table::{self, CommandSpec, How},
    entity,
    frame::Frame,
    types::packed,
    value::{Datum, Key, Value, intent::TxnReply},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Any command of the command table, with its arguments.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TypedCommand {
    /// The RNG seed for commands such as `SPOP`, so that a retry makes the same choice.
    seed: u64,
    /// The packed arguments, starting with the name.
    args: Value,
}

impl TypedCommand {
    /// Packs `args`, which start with the command name.
    #[must_use]
    pub fn new<T: AsRef<[u8]>>(args: &[T], seed: u64) -> TypedCommand {
        TypedCommand { seed, args: packed::pack(args) }
    }

    /// The command's table entry. `None` if this version does not know the command.
    #[must_use]
    pub fn spec(&self) -> Option<&'static CommandSpec<How>> {
        packed::first(&self.args).and_then(table::find)
    }

    /// The name for logs and metrics: that of the command, or of the entity message.
    #[must_use]
    pub fn label(&self) -> &'static str {
        let Some(spec) = self.spec() else { return "CALL" };
        let message = || entity::known(packed::nth(&self.args, entities::MESSAGE)?);
        let message = if spec.group == entities::GROUP { message() } else { None };
        message.unwrap_or_else(|| table::label(spec))
    }

    /// The size of the arguments in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.args.len()
    }

    /// The arguments, starting with the name. `None` if they are malformed.
    #[must_use]
    pub fn args(&self) -> Option<Vec<Bytes>> {
        packed::unpack(&self.args)
    }

    /// Whether the result depends only on the key's contents, and not on the clock or the RNG.
    #[must_use]
    pub fn is_certain(&self) -> bool {
        let Some(spec) = self.spec() else { return false };
        match spec.group {
            "generic" => spec.name == "sort_ro",
            "entity" => {
                !matches!(spec.name, entities::WAKE | entities::DELIVER | entities::PUT_OFF)
            }
            "list" | "set" | "hash" | "sorted-set" => {
                !spec.has("blocking")
                    && !["spop", "srandmember", "hrandfield", "zrandmember"].contains(&spec.name)
            }
            "stream" => match spec.name {
                "xlen" | "xrange" | "xrevrange" | "xdel" | "xtrim" => true,
                // An automatic id comes from the clock.
                "xadd" => self.args().is_some_and(|args| !args.iter().any(|arg| arg == "*")),
                _ => false,
            },
            _ => false,
        }
    }

    /// Applies the command to its key. After an error, none of its writes take effect.
    pub(super) fn apply(&self, current: Option<&Datum>, context: Context) -> Applied {
        match self.run(current, context) {
            Ok(applied) => applied,
            Err(Stop::Error(text)) => {
                let expired = current.is_some_and(|datum| datum.expired(context.wall));
                let next = expired.then_some(Datum::Tombstone { at: context.wall });
                Applied { next, reply: Reply::Error(text.into_owned()) }
            }
            Err(Stop::Unsupported) => Applied { next: None, reply: TxnReply::Unsupported.into() },
            Err(Stop::Alone) => Applied { next: None, reply: TxnReply::Alone.into() },
            Err(Stop::Look(keys)) => {
                // One key is enough: the caller retries as a transaction, which fetches the rest
                // together.
                let other = keys.into_iter().next();
                Applied { next: None, reply: other.map_or(TxnReply::Alone, TxnReply::Needs).into() }
            }
        }
    }

    fn run(&self, current: Option<&Datum>, context: Context) -> Result<Applied, Stop> {
        let args = self.args().ok_or("ERR the arguments cannot be read")?;
        let spec = self.spec().ok_or("ERR this node does not know the command")?;
        let mut run = Execution::new(context, self.seed);
        if let Some(key) = spec.keys_of(&args).first() {
            run.found(Key::from(&key[..]), current.cloned(), context.version);
        }
        let reply: Frame = run.execute(&args)?;
        let next = run.changes()?.pop().map(|(_, next)| next);
        Ok(Applied { next, reply: reply.into() })
    }
}
