//! Transaction work: the execution of one transaction on the keys that its attempt has read.

use crate::pages::{PageError, PageName};
use bytes::Bytes;
use simpledynamo_data::commands::execution::STEPS_INLINE;
use simpledynamo_data::commands::node_queries::{NodeAnswers, NodeQueries, OpenQueries};
use simpledynamo_data::value::field_expiry::Expirations;
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_data::{
    commands::{
        execution::{Execution, Publication, Stop},
        interrupt::ScriptInterrupt,
        key_source::{KeyReads, KeySource},
    },
    common::args::Failure,
    dispatch::{events, script::ListingRequest, table},
    entity,
    frame::Frame,
    operation::{Command, Condition, Context, Expiry},
    types::tree::PageSource,
    value::{Datum, Key, Value, WallMillis, database::Database, root::PagedRoot},
};
use std::{rc::Rc, sync::Arc};

/// Larger arguments take too long to copy on a thread that also serves other requests.
const INLINE_ARGUMENT_BYTES: usize = 4 << 20;

/// A command that must take effect atomically.
#[derive(Clone, Debug)]
pub struct TxnRequest {
    pub body: TxnBody,
    /// The database that the command's keys refer to.
    pub database: Database,
    /// The stored keys that the command is known to need. It may discover more.
    pub keys: Vec<Key>,
    /// The size limits and entity types. The attempt sets the time.
    pub context: Context,
    /// The RNG seed, which is the same for all attempts.
    pub seed: u64,
    pub groups: KeyGroups,
}

#[derive(Clone, Debug)]
pub enum TxnBody {
    /// A command's name and arguments.
    Args(Vec<Bytes>),
    /// A string or expiry operation on a stored key.
    Operation(Key, Command),
    /// Sets the request's keys to these strings.
    SetAll(Vec<Value>),
    /// Deletes the request's keys, and replies with an array of the count, 0 or 1, for each.
    DeleteAll,
}

impl TxnRequest {
    /// See [`Command::needs_space`].
    #[must_use]
    pub fn needs_space(&self) -> bool {
        match &self.body {
            TxnBody::Args(args) => events::needs_space(|index| args.get(index).map(|it| &it[..])),
            TxnBody::Operation(_, command) => command.needs_space(),
            TxnBody::SetAll(_) => true,
            TxnBody::DeleteAll => false,
        }
    }

    /// Whether the command addresses an entity.
    #[must_use]
    pub fn is_for_entity(&self) -> bool {
        self.command_group() == Some("entity")
    }

    /// False for a delivery that finds its receivers in the outbox. Each round of reads for them
    /// would repeat the handlers of a whole batch.
    pub(super) fn declares_its_keys(&self) -> bool {
        !matches!(&self.body, TxnBody::Args(args) if entity::finds_receivers(args))
    }

    #[must_use]
    pub fn is_script(&self) -> bool {
        self.command_group() == Some("scripting")
    }

    fn argument_bytes(&self) -> usize {
        let TxnBody::Args(args) = &self.body else { return 0 };
        args.iter().map(Bytes::len).sum()
    }

    fn command_group(&self) -> Option<&'static str> {
        let TxnBody::Args(args) = &self.body else { return None };
        Some(table::find(args.first()?)?.group)
    }
}

#[derive(Clone, Debug)]
pub struct TxnWork {
    pub request: Arc<TxnRequest>,
    /// Whether the transaction has its batch to itself. A script needs that for a dedicated thread.
    pub is_alone: bool,
    /// Whether the step budget of scripts grows with their data.
    pub may_renew: bool,
    pub interrupt: Option<Arc<ScriptInterrupt>>,
    /// The node's answers to the queries of scripts.
    pub answers: Arc<NodeAnswers>,
    /// The keys' contents after the earlier transactions of the batch, with their versions.
    pub(super) keys: Arc<KeyReads>,
    /// A script guesses no key once it has this many.
    pub(super) guess_limit: usize,
    /// A script unloads absent keys once it has this many.
    pub(super) unload_from: usize,
    /// The time of the execution. The caller adds any wait for a thread.
    pub wall: WallMillis,
    /// See [`Context::micros`].
    pub(super) micros: u64,
}

#[derive(Clone, Debug)]
pub struct TxnOutput {
    /// The caller must answer these, and compute the work again unless all guesses were right.
    pub queries: OpenQueries,
    /// Whether the scripts have earned a renewal of their budget that they did not get.
    pub(super) is_renewal_due: bool,
    pub(super) wall: WallMillis,
    /// See [`Context::micros`]. It counts the scripts of this execution too.
    pub(super) micros: u64,
    pub(super) reply: Result<Frame, Stop>,
    /// The new contents of registers.
    pub(super) changes: Vec<(Key, Datum)>,
    /// The changed keys, as clients see them.
    pub(super) written: Vec<Key>,
    pub(super) published: Vec<Publication>,
    pub(super) expirations: Expirations,
    /// The keys on which the result depends, including the guessed ones.
    pub(super) used: Vec<Key>,
    /// Further such keys, which have no record and stay absent. They are sorted.
    pub(super) unloaded: Vec<Key>,
    /// The keys that were not read, and that a script has assumed not to exist.
    pub(super) guessed: Vec<Key>,
    /// The key of a page that the execution could not get, and the reason.
    pub(super) page_error: Option<(Key, PageError)>,
}

impl TxnOutput {
    /// The pages at which the execution has stopped, if it did.
    #[must_use]
    pub fn missing_pages(&self) -> Option<&[(Key, PageName)]> {
        match &self.reply {
            Err(Stop::Pages(pages)) => Some(pages),
            _ => None,
        }
    }

    fn stopped(self, stop: Stop) -> TxnOutput {
        TxnOutput {
            reply: Err(stop),
            changes: Vec::new(),
            written: Vec::new(),
            published: Vec::new(),
            expirations: Vec::new(),
            ..self
        }
    }

    /// Discards the effects, because the execution needs a dedicated thread.
    #[must_use]
    pub fn too_long(self) -> TxnOutput {
        self.stopped(Stop::Standalone)
    }

    /// Discards the effects, and replies with an error.
    #[must_use]
    pub fn refused(self, text: Failure) -> TxnOutput {
        self.stopped(Stop::Error(text))
    }

    /// Discards the effects, because a page of `key` could not be fetched.
    #[must_use]
    pub fn without_page(self, key: Key, error: PageError) -> TxnOutput {
        TxnOutput { page_error: Some((key, error)), ..self.stopped(Stop::Pages(Vec::new())) }
    }

    /// Whether a script exceeded its budget of steps. That is not known while it rests on guesses.
    #[must_use]
    pub fn exceeded_steps(&self) -> bool {
        self.reply == Err(Stop::Standalone) && self.guessed.is_empty()
    }

    /// Whether a script has called `KEYS` or `SCAN`. The caller must list the keys and execute the
    /// script again, before any later transaction of the same client.
    pub(super) fn needs_listing(&self) -> bool {
        let Err(Stop::Error(text)) = &self.reply else { return false };
        ListingRequest::of(&Frame::Error(text.clone())).is_some()
    }
}

impl TxnWork {
    /// Runs the computation on this thread. A script may take up to `steps` steps.
    #[must_use]
    pub fn compute(&self, steps: u64) -> TxnOutput {
        self.compute_with_pages(steps, None)
    }

    /// The paged collections among the keys that were read.
    pub fn roots(&self) -> impl Iterator<Item = (&Key, &PagedRoot)> {
        self.keys.iter().filter_map(|(key, (datum, _))| Some((key, datum.as_ref()?.root()?)))
    }

    /// Like [`TxnWork::compute`], with a source for the pages of large collections.
    #[must_use]
    pub fn compute_with_pages(&self, steps: u64, pages: Option<Rc<dyn PageSource>>) -> TxnOutput {
        let TxnRequest { body, database, keys, context, seed, groups } = &*self.request;
        let exec =
            Execution::new(Context { wall: self.wall, micros: self.micros, ..*context }, *seed);
        let source = KeySource::new(Arc::clone(&self.keys), self.guess_limit)
            .unloading_from(self.unload_from);
        let mut exec = exec.reading(source).in_database(*database).with_steps(steps).publishing();
        if let Some(pages) = pages {
            exec = exec.with_pages(pages);
        }
        exec.use_groups(groups);
        exec.may_renew = self.may_renew;
        exec.interrupt = self.interrupt.clone();
        exec.queries =
            Some(NodeQueries { answers: Arc::clone(&self.answers), open: OpenQueries::new() });
        let reply = match body {
            _ if self.request.argument_bytes() > INLINE_ARGUMENT_BYTES && steps == STEPS_INLINE => {
                Err(Stop::Standalone)
            }
            TxnBody::Args(args) => exec.execute(args),
            TxnBody::Operation(key, command) => exec.apply(Database::of(key).1, command),
            TxnBody::SetAll(values) => {
                keys.iter().zip(values.iter().cloned()).try_fold(Frame::Ok, |_, (key, value)| {
                    let (condition, expiry) = (Condition::Always, Expiry::Clear);
                    let set = Command::Set { value, condition, expiry, get: false };
                    exec.apply(Database::of(key).1, &set)
                })
            }
            TxnBody::DeleteAll => {
                let counts = keys.iter().map(|key| exec.apply(Database::of(key).1, &Command::Del));
                counts.collect::<Result<_, _>>().map(Frame::Array)
            }
        };
        let (used, guessed) = (exec.used_registers(), exec.guessed_keys().to_vec());
        let done = reply.and_then(|reply| {
            let changes = exec.changes()?;
            let written = changes.iter().map(|(key, _)| key.clone()).collect();
            let expirations = exec.expirations(&changes);
            Ok((reply, (exec.close_groups(changes)?, written, exec.published(), expirations)))
        });
        // A command that fails has no effect.
        let (reply, (changes, written, published, expirations)) = match done {
            Ok((reply, effects)) => (Ok(reply), effects),
            Err(stop) => (Err(stop), Default::default()),
        };
        let queries = exec.queries.take().unwrap_or_default().open;
        TxnOutput {
            queries,
            is_renewal_due: exec.is_renewal_due(),
            wall: self.wall,
            micros: exec.context().micros,
            reply,
            changes,
            written,
            published,
            expirations,
            used,
            unloaded: exec.take_unloaded_keys(),
            guessed,
            page_error: None,
        }
    }
}
