//! Command execution: an in-memory working set of keys that commands read and change.
//!
//! The caller loads the keys, or provides a [`KeySource`]. A command that needs another key stops
//! with [`Stop::Fetch`], and the caller fetches that key and starts over. [`Stop::Pages`] does the
//! same for the pages of a large collection. Nothing is stored here: [`Execution::changes`] returns
//! the writes at the end.
//!
//! An execution runs either *inline*, on a thread that also serves other requests, or *offloaded*
//! to a dedicated thread, where scripts get a larger budget.

use super::group_access::OpenGroups;
use super::interrupt::ScriptInterrupt;
use super::key_source::KeySource;
use super::{node_queries::NodeQueries, notifications::KeyspaceEvent};
use crate::{
    acl::ScriptUser,
    common::{args::Failure, splitmix},
    frame::Frame,
    operation::{self, Context, WRONG_TYPE},
    types::{
        self, Collection, KeyData, LiveKey, StoredEntity,
        tree::{PageSource, Pager, Paging, TreeError, TreeResult},
    },
    value::{
        CollectionType, Datum, Key, WallMillis, database::Database, field_expiry::Expiration,
        page::PageName,
    },
};
use bytes::Bytes;
use std::{
    borrow::Cow,
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

pub type CommandResult = Result<Frame, Stop>;

/// Why a command ended without a reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Stop {
    /// An error for the client. Earlier writes remain.
    Error(Failure),
    /// The caller must load these keys and start over. They include the database prefix if the
    /// execution has a selected database.
    Fetch(Vec<Key>),
    /// The caller must add these pages to its page source and start over. Each key is named as it
    /// was loaded. The list is empty if the source's memory budget is exceeded.
    Pages(Vec<(Key, PageName)>),
    /// This node does not know the entity type or message.
    Unsupported,
    /// The client's node must execute the command as a transaction of its own. The cause is a
    /// script or entity handler that exceeds its budget, or a command that publishes or needs to
    /// know its database.
    Standalone,
}

impl From<TreeError> for Stop {
    fn from(error: TreeError) -> Stop {
        match error {
            TreeError::Missing(pages) => Stop::Pages(pages.into_iter().collect()),
            TreeError::OverBudget => Stop::Pages(Vec::new()),
            TreeError::Corrupt => format!("ERR {error}").into(),
        }
    }
}

impl From<Failure> for Stop {
    fn from(text: Failure) -> Stop {
        Stop::Error(text)
    }
}

impl From<&'static str> for Stop {
    fn from(text: &'static str) -> Stop {
        Stop::Error(text.into())
    }
}

impl From<String> for Stop {
    fn from(text: String) -> Stop {
        Stop::Error(text.into())
    }
}

/// A pub/sub message that is sent after the execution commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    pub is_sharded: bool,
    pub channel: Bytes,
    pub message: Bytes,
}

/// The result of a key listing, for `KEYS` and `SCAN` in scripts and transactions.
#[derive(Debug)]
pub(crate) struct KeyListing {
    pub(crate) database: Database,
    /// `None` if `packed` has only the number of keys.
    pub(crate) pattern: Option<Bytes>,
    pub(crate) packed: Bytes,
    /// The listed keys, sorted by their `SCAN` cursors, which are hashes of the keys.
    pub(crate) sorted: OnceCell<BTreeSet<(u64, Bytes)>>,
}

#[derive(Debug)]
pub struct Execution {
    keys: BTreeMap<Key, KeySlot>,
    pub(super) source: Option<KeySource>,
    /// `None` without key groups.
    pub(super) groups: Option<Box<OpenGroups>>,
    /// The selected database. `None` when a key's coordinator executes a single-key command: it
    /// loads that key without a database prefix.
    database: Option<Database>,
    context: Context,
    /// RNG state for commands such as `SPOP`.
    rng: u64,
    /// The remaining step budget of scripts.
    steps: u64,
    pub(super) offloaded: bool,
    /// The steps of all scripts, also those before a renewal of the budget.
    spent: u64,
    /// The number of keys that were loaded, without absent members of groups.
    loads: usize,
    /// The number of times that the budget was granted again.
    renewals: usize,
    /// Whether the caller allows renewals, with which a script may keep its thread for minutes.
    pub may_renew: bool,
    pub interrupt: Option<Arc<ScriptInterrupt>>,
    /// The interpreter that the scripts of an offloaded execution share.
    #[cfg(feature = "lua")]
    pub(crate) interpreter: Option<Box<dyn std::any::Any>>,
    /// The estimated time of costly commands outside scripts.
    pub(crate) work_nanos: usize,
    /// Whether `TIME` was called.
    pub(crate) has_told_time: bool,
    /// The earliest future expiry that a command has given to a key, even if a later one removed it.
    pub(crate) earliest_expiry: WallMillis,
    /// A further limit on the steps of scripts, which is independent of their CPU time.
    pub(crate) counted_steps: u64,
    /// Bytes that scripts may still write, publish or return.
    bytes: usize,
    key_memory: usize,
    pub(crate) listings: Vec<Rc<KeyListing>>,
    /// The keyspace events so far. `None` unless they are wanted.
    pub(crate) events: Option<Vec<KeyspaceEvent>>,
    /// `None` if the caller cannot answer a script's queries.
    pub queries: Option<NodeQueries>,
    /// Set if the execution was aborted: this error is returned, and all effects are discarded.
    aborted: Option<Failure>,
    /// The messages to publish after the commit. `None` if the caller cannot publish.
    published: Option<Vec<Publication>>,
    /// The ACL user of scripts. `None` allows everything.
    user: Option<Rc<ScriptUser>>,
    pub(super) pages: Option<Rc<dyn PageSource>>,
}

/// The script budget on a thread that also serves other requests, in steps: about 10 ms.
pub const STEPS_INLINE: u64 = 2_000_000;
/// The script budget on a dedicated thread, in steps: about a second.
pub const STEPS_OFFLOADED: u64 = 200_000_000;

thread_local!(pub(crate) static STEPS_ON_THREAD: std::cell::Cell<u64> = const { std::cell::Cell::new(0) });

/// A counter of the steps of the scripts that have completed on this thread. The difference of two
/// readings is the cost of the commands between them, and unlike a time is the same in every run.
#[must_use]
pub fn steps_on_thread() -> u64 {
    STEPS_ON_THREAD.get()
}

thread_local!(static SCRIPTS_ON_THREAD: std::cell::Cell<u64> = const { std::cell::Cell::new(0) });

/// Like [`steps_on_thread`], for the number of scripts.
#[must_use]
pub fn scripts_on_thread() -> u64 {
    SCRIPTS_ON_THREAD.get()
}

/// The budget of a dedicated thread is granted again for each so many bytes of data in use, whose
/// memory has limits of its own. A key counts with its value and [`KEY_BYTES`].
const RENEWAL_BYTES: usize = 1024 * 1024;
const KEY_BYTES: usize = 512;
/// The limits of one [`Stop::Fetch`]: the number of keys, and their total length in bytes. Both
/// grow with the keys that are loaded, so that a command with many keys restarts only a few times.
const FETCH_MAX: (usize, usize) = (1_024, 256 * 1024);
/// Bytes that the scripts of one execution may write, publish and return in total.
pub(crate) const OUTPUT_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The memory limit for the keys of a script, in bytes.
pub(crate) const KEY_MEMORY_MAX: usize = 128 * 1024 * 1024;
/// Estimated memory overhead of one element of a decoded collection, in bytes.
const ELEMENT_BYTES: usize = 48;
/// Estimated memory of unsealed tree nodes, per byte of their encoding.
const NODE_OVERHEAD: usize = 4;

#[derive(Debug)]
struct KeySlot {
    version: u64,
    before: Option<Datum>,
    now: Option<LiveKey>,
    written: bool,
    /// Whether a command overwrote the whole value. `WATCH` must notice even an identical value.
    replaced: bool,
    updates: u64,
    /// The bytes that `now` contributes to [`Execution::key_memory`].
    memory: usize,
}

impl KeySlot {
    /// Updates the memory estimate. Returns the change in bytes.
    fn update_memory(&mut self) -> isize {
        let memory = self.now.as_ref().map_or(0, |live| match &live.content {
            KeyData::Text(value) | KeyData::Packed(_, value) => value.len(),
            KeyData::Paged(_, root, _) => root.unsealed_bytes() * NODE_OVERHEAD,
            KeyData::Entity(entity) => entity.changed_row_bytes() * NODE_OVERHEAD,
            // The pages of a collection are in the source, so only its changes count.
            opened if opened.is_paged() => opened.store(None).size() * NODE_OVERHEAD,
            KeyData::List(list) => list.len() * ELEMENT_BYTES,
            KeyData::Set(set) => set.len() * ELEMENT_BYTES,
            KeyData::SortedSet(set) => set.len() * 2 * ELEMENT_BYTES,
            KeyData::Hash(hash) => hash.len() * 2 * ELEMENT_BYTES,
            KeyData::Stream(stream) => stream.len() * 3 * ELEMENT_BYTES,
        });
        memory.cast_signed() - std::mem::replace(&mut self.memory, memory).cast_signed()
    }
}

impl Execution {
    /// Creates an execution for a shared thread, with no keys loaded. `seed` fixes random choices.
    #[must_use]
    pub fn new(context: Context, seed: u64) -> Execution {
        Execution {
            keys: BTreeMap::new(),
            source: None,
            groups: None,
            database: None,
            context,
            rng: seed,
            steps: STEPS_INLINE,
            offloaded: false,
            spent: 0,
            loads: 0,
            renewals: 0,
            may_renew: false,
            interrupt: None,
            #[cfg(feature = "lua")]
            interpreter: None,
            work_nanos: 0,
            has_told_time: false,
            earliest_expiry: WallMillis::MAX,
            counted_steps: u64::MAX,
            bytes: OUTPUT_BYTES_MAX,
            key_memory: 0,
            listings: Vec::new(),
            events: None,
            queries: None,
            aborted: None,
            published: None,
            user: None,
            pages: None,
        }
    }

    /// Takes keys from `source` when a command first uses them.
    #[must_use]
    pub fn reading(self, source: KeySource) -> Execution {
        Execution { source: Some(source), ..self }
    }

    /// Allows `PUBLISH`. The caller must send the messages after the commit.
    #[must_use]
    pub fn publishing(self) -> Execution {
        Execution { published: Some(Vec::new()), ..self }
    }

    /// Sets the source of pages for the keys that are loaded afterwards.
    #[must_use]
    pub fn with_pages(self, source: Rc<dyn PageSource>) -> Execution {
        Execution { pages: Some(source), ..self }
    }

    /// Selects a database. Keys must then be loaded under their stored names, with its prefix.
    #[must_use]
    pub fn in_database(self, database: Database) -> Execution {
        Execution { database: Some(database), ..self }
    }

    /// Returns the selected database. Fails with [`Stop::Standalone`] if there is none.
    pub fn database(&self) -> Result<Database, Stop> {
        self.database.ok_or(Stop::Standalone)
    }

    /// Selects another database and returns the previous one.
    pub fn select(&mut self, database: Database) -> Result<Database, Stop> {
        let before = self.database()?;
        self.database = Some(database);
        Ok(before)
    }

    pub fn within<T>(
        &mut self,
        database: Database,
        work: impl FnOnce(&mut Execution) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        let before = self.select(database)?;
        let result = work(self);
        self.database = Some(before);
        result
    }

    /// Sets the ACL user of scripts and returns the previous one.
    pub(crate) fn set_user(&mut self, user: Option<Rc<ScriptUser>>) -> Option<Rc<ScriptUser>> {
        std::mem::replace(&mut self.user, user)
    }

    pub(crate) fn user(&self) -> Option<&Rc<ScriptUser>> {
        self.user.as_ref()
    }

    pub fn published(&mut self) -> Vec<Publication> {
        self.published.replace(Vec::new()).unwrap_or_default()
    }

    /// Queues a message. Fails with [`Stop::Standalone`] if the caller cannot publish.
    pub fn publish(&mut self, publication: Publication) -> Result<(), Stop> {
        let published = self.published.as_mut().ok_or(Stop::Standalone)?;
        match &mut self.events {
            // The events are sent last, and a message must not overtake an earlier one.
            Some(events) if !events.is_empty() => events.push(publication.into()),
            _ => published.push(publication),
        }
        Ok(())
    }

    /// Sets the step budget of scripts. A budget above [`STEPS_INLINE`] means that the execution
    /// has a dedicated thread.
    #[must_use]
    pub fn with_steps(self, steps: u64) -> Execution {
        Execution { steps, offloaded: steps > STEPS_INLINE, ..self }
    }

    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Whether the execution has a dedicated thread, and so blocks no other request.
    #[must_use]
    pub fn is_offloaded(&self) -> bool {
        self.offloaded
    }

    pub fn spend(&mut self, steps: u64) {
        self.steps = self.steps.saturating_sub(steps);
        self.spent = self.spent.saturating_add(steps);
    }

    /// Gives the next script a later `TIME`, because scripts use it as a unique name.
    pub(crate) fn end_script(&mut self) {
        self.context.micros += 1;
        SCRIPTS_ON_THREAD.set(SCRIPTS_ON_THREAD.get() + 1);
    }

    #[must_use]
    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// The bytes of the keys and elements in use. Reading or writing the same data again adds none.
    pub(crate) fn data_in_use(&self) -> usize {
        let pages = self.pages.as_ref().map_or(0, |source| source.distinct_bytes());
        self.loads * KEY_BYTES + self.key_memory + pages
    }

    fn earned_renewals(&self) -> usize {
        self.data_in_use() / RENEWAL_BYTES
    }

    /// Whether the scripts have earned a larger budget. Work that rests on a guess earns none.
    #[must_use]
    pub fn is_renewal_due(&self) -> bool {
        self.offloaded && self.earned_renewals() > self.renewals && self.guessed_keys().is_empty()
    }

    pub fn renew_steps(&mut self) {
        let due = self.earned_renewals().saturating_sub(self.renewals);
        self.renewals += due;
        self.steps = self.steps.saturating_add(STEPS_OFFLOADED.saturating_mul(due as u64));
    }

    /// Counts bytes that a script writes, publishes or returns. Returns false once the total
    /// reaches [`OUTPUT_BYTES_MAX`].
    pub(crate) fn count_output(&mut self, bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_sub(bytes);
        self.bytes > 0
    }

    /// The memory limit for the elements of large collections, in bytes, if there is one.
    #[must_use]
    pub fn element_memory_max(&self) -> Option<usize> {
        Some(self.pages.as_ref()?.memory()?.limit()).filter(|limit| *limit < usize::MAX)
    }

    /// Estimated memory of all keys, in bytes.
    pub(crate) fn key_memory(&self) -> usize {
        self.key_memory
    }

    /// The keys that were loaded. With a [`KeySource`], these are the keys that commands have used.
    pub fn loaded_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys()
    }

    /// Lets the execution guess missing keys from now on, if its [`KeySource`] allows that.
    pub(crate) fn start_speculating(&mut self) {
        if let Some(source) = &mut self.source {
            source.has_script = true;
        }
    }

    /// The keys that were assumed not to exist. If one does exist, the execution is void.
    #[must_use]
    pub fn guessed_keys(&self) -> &[Key] {
        self.source.as_ref().map_or(&[], |source| &source.guessed)
    }

    /// Returns each written storage key, with `true` if the key exists now.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = (&Key, bool)> {
        let written = self.keys.iter().filter(|(_, slot)| slot.written);
        written.map(|(key, slot)| (key, slot.now.is_some()))
    }

    /// The number of keys that the execution has added to a database, minus those that it has removed.
    pub(crate) fn added_keys(&self, database: Database) -> i64 {
        let is_live = |datum: &Datum| datum.value().is_some() && !datum.expired(self.context.wall);
        let added = |slot: &KeySlot| {
            i64::from(slot.now.is_some()) - i64::from(slot.before.as_ref().is_some_and(is_live))
        };
        self.keys
            .iter()
            .filter(|(key, _)| Database::of(key).0 == database)
            .map(|it| added(it.1))
            .sum()
    }

    /// Marks the keys that have changed so far as overwritten, so that `WATCH` notices a change
    /// even if a later command undoes it.
    pub(crate) fn mark_changed_keys(&mut self) -> Result<(), Stop> {
        if self.keys.values().any(|slot| slot.written && !slot.replaced) {
            for (key, _) in self.changes()? {
                self.keys.entry(key).and_modify(|slot| slot.replaced = true);
            }
        }
        Ok(())
    }

    /// Makes a written key get a new version, even if it ends with its former contents.
    pub(crate) fn mark_overwritten(&mut self, key: &[u8]) -> Result<(), Stop> {
        self.slot(key).map(|slot| slot.replaced = true)
    }

    /// Makes [`Execution::changes`] fail with `reason`, so an enclosing transaction has no effect.
    pub(crate) fn abort(&mut self, reason: Failure) -> Stop {
        Stop::Error(self.aborted.get_or_insert(reason).clone())
    }

    pub(crate) fn check_aborted(&self) -> Result<(), Stop> {
        self.aborted.clone().map_or(Ok(()), |reason| Err(reason.into()))
    }

    pub fn load(&mut self, key: Key, before: Option<Datum>, version: u64) {
        let bytes = before.as_ref().map_or(0, Datum::size);
        self.key_memory += bytes;
        self.loads += 1;
        self.add_slot(key, before, version);
    }

    /// Unloads the absent keys that the last command has left absent. A queue deletes several such
    /// keys for each job, and their group or the [`KeySource`] answers for them again.
    pub fn unload_absent_keys(&mut self) {
        let is_absent = |slot: &KeySlot| slot.now.is_none() && !slot.replaced;
        if let Some(groups) = &mut self.groups {
            groups.unload(|key| {
                self.keys.get(key).is_some_and(is_absent) && self.keys.remove(key).is_some()
            });
        }
        if let Some(source) = &mut self.source {
            while let Some(key) = source.unloadable.pop() {
                if self.keys.get(&key).is_some_and(is_absent) && source.unload(&key) {
                    self.keys.remove(&key);
                }
            }
        }
    }

    /// Takes the sorted keys outside groups that were unloaded. The results depend on their absence.
    pub fn take_unloaded_keys(&mut self) -> Vec<Key> {
        let unloaded = self.source.as_mut().map(|source| std::mem::take(&mut source.unloaded));
        Vec::from_iter(unloaded.unwrap_or_default())
    }

    fn add_slot(&mut self, key: Key, before: Option<Datum>, version: u64) {
        let live = before.as_ref().filter(|datum| !datum.expired(self.context.wall));
        let pager = || {
            let paging = *self.context.paging.unwrap_or(&Paging::DEFAULT);
            let foreign = live.and_then(|datum| datum.root()?.copied_from.as_ref());
            let key = foreign.cloned().unwrap_or_else(|| self.page_owner(&key));
            let is_foreign = foreign.is_some();
            Rc::new(Pager { key, source: self.pages.clone(), paging, is_foreign })
        };
        let now = live.and_then(|datum| LiveKey::with_pager(datum, pager));
        self.keys.insert(
            key,
            KeySlot {
                version,
                before,
                now,
                written: false,
                replaced: false,
                updates: 0,
                memory: 0,
            },
        );
    }

    #[must_use]
    pub fn wall(&self) -> WallMillis {
        self.context.wall
    }

    #[must_use]
    pub fn context(&self) -> Context {
        self.context
    }

    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.context.value_bytes_max
    }

    /// The seed, as long as no random number was drawn.
    pub(crate) fn seed(&self) -> u64 {
        self.rng
    }

    pub fn random(&mut self) -> u64 {
        splitmix::next(&mut self.rng)
    }

    /// Returns a random index below `length`, or 0 if `length` is 0.
    pub fn random_below(&mut self, length: usize) -> usize {
        let length = length.max(1) as u128;
        usize::try_from((u128::from(self.random()) * length) >> 64).unwrap_or(0)
    }

    fn stored<'a>(&self, name: &'a [u8]) -> Cow<'a, [u8]> {
        self.database.map_or(Cow::Borrowed(name), |database| database.stored(name))
    }

    fn slot(&mut self, name: &[u8]) -> Result<&mut KeySlot, Stop> {
        let key = self.stored(name);
        self.load_from_source(&key)?;
        self.keys.get_mut(&*key).ok_or_else(|| Stop::Fetch(vec![Key::from(&*key)]))
    }

    fn load_from_source(&mut self, key: &[u8]) -> Result<(), Stop> {
        if (self.source.is_none() && self.groups.is_none()) || self.keys.contains_key(key) {
            return Ok(());
        }
        let loaded = self.keys.len();
        if let Some((datum, version)) = self.read_member(key, loaded)? {
            self.loads += usize::from(datum.is_some());
            self.add_slot(key.into(), datum, version);
        } else if let Some(key) = self.source.as_mut().and_then(|it| it.reload(key)) {
            self.add_slot(key, None, 0);
        } else if let Some((key, datum, version)) =
            self.source.as_mut().and_then(|it| it.get(key, loaded))
        {
            self.load(key, datum, version);
        }
        Ok(())
    }

    /// Stops with [`Stop::Fetch`] if any of these keys is not loaded. Requesting them together
    /// avoids one restart per key.
    pub fn need(&mut self, names: impl IntoIterator<Item = Vec<u8>>) -> Result<(), Stop> {
        let limits = |loaded: usize| {
            let scale = (loaded / FETCH_MAX.0).max(1);
            (scale * FETCH_MAX.0, scale * FETCH_MAX.1)
        };
        let (mut missing, mut bytes) = (Vec::new(), 0);
        for name in names {
            let key = self.stored(&name);
            self.load_from_source(&key)?;
            if self.keys.contains_key(&*key) {
                continue;
            }
            bytes += key.len();
            missing.push(Key::from(&*key));
            let (keys_max, bytes_max) = limits(self.keys.len());
            if missing.len() >= keys_max || bytes >= bytes_max {
                break;
            }
        }
        if missing.is_empty() { Ok(()) } else { Err(Stop::Fetch(missing)) }
    }

    /// Returns the key's value, if any. Stops with [`Stop::Fetch`] if the key is not loaded.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<&mut LiveKey>, Stop> {
        Ok(self.slot(key)?.now.as_mut())
    }

    /// Returns the version at which the key was loaded, plus one if the key has expired, because
    /// reading an expired key writes a tombstone.
    pub fn version(&mut self, key: &[u8]) -> Result<u64, Stop> {
        let wall = self.context.wall;
        let slot = self.slot(key)?;
        let expired = slot.before.as_ref().is_some_and(|datum| datum.expired(wall));
        Ok(slot.version + u64::from(expired))
    }

    pub fn exists(&mut self, key: &[u8]) -> Result<bool, Stop> {
        Ok(self.get(key)?.is_some())
    }

    /// Replaces or deletes a key. Returns the old value.
    pub fn put(&mut self, key: &[u8], mut next: Option<LiveKey>) -> Result<Option<LiveKey>, Stop> {
        let is_entity = |live: &LiveKey| live.content.kind() == Some(CollectionType::Entity);
        if next.as_ref().is_some_and(|next| !is_entity(next))
            && self.get(key)?.is_some_and(|live| is_entity(live))
        {
            // The command may have changed other keys already.
            return Err(self.abort(operation::HOLDS_ENTITY.into()));
        }
        if let Some(live) = next.as_mut().filter(|it| is_entity(it) || it.content.is_paged()) {
            self.move_to_register(&self.stored(key), &mut live.content)?;
        }
        self.note_expiry(next.as_ref().and_then(|live| live.expires_at));
        let slot = self.slot(key)?;
        slot.written = true;
        let next = next.filter(|live| !live.content.is_empty_collection());
        slot.replaced |= next.is_some();
        slot.updates += 1;
        let before = std::mem::replace(&mut slot.now, next);
        let change = slot.update_memory();
        self.key_memory = self.key_memory.saturating_add_signed(change);
        Ok(before)
    }

    /// Returns the key's collection. Fails if the key holds another type.
    pub fn read<T: Collection>(&mut self, key: &[u8]) -> Result<Option<Rc<T>>, Stop> {
        let slot = self.slot(key)?;
        let Some(live) = &mut slot.now else { return Ok(None) };
        let collection = Rc::clone(live.content.collection::<T>().ok_or(WRONG_TYPE)?);
        let change = slot.update_memory();
        self.key_memory = self.key_memory.saturating_add_signed(change);
        Ok(Some(collection))
    }

    pub fn read_or_empty<T: Collection>(&mut self, key: &[u8]) -> Result<Rc<T>, Stop> {
        Ok(self.read(key)?.unwrap_or_default())
    }

    /// Changes a collection. A missing key is created, and an emptied collection is deleted. Fails
    /// if the key holds another type.
    pub fn write<T: Collection, R>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<R, Stop> {
        let slot = self.slot(key)?;
        let live = slot.now.get_or_insert_with(|| LiveKey {
            content: T::into_content(Rc::default()),
            expires_at: None,
        });
        let Some(collection) = live.content.collection::<T>() else {
            return Err(WRONG_TYPE.into());
        };
        let result = change(Rc::make_mut(collection));
        slot.written = true;
        if live.content.is_empty_collection() {
            slot.now = None;
        }
        let change = slot.update_memory();
        self.key_memory = self.key_memory.saturating_add_signed(change);
        Ok(result)
    }

    /// Pages a collection now, if this execution has changed it and its commit would page it.
    pub(crate) fn page_if_large(&mut self, name: &[u8]) {
        let Context { paging: Some(paging), value_bytes_max, .. } = self.context else { return };
        let key = self.stored(name);
        let Some(slot) = self.keys.get_mut(&*key).filter(|slot| slot.written) else { return };
        let is_packed =
            |live: &&mut LiveKey| live.content.kind().is_some() && !live.content.is_paged();
        let Some(live) = slot.now.as_mut().filter(is_packed) else { return };
        if let Datum::Paged { kind, root, .. } =
            types::page_if_large(live.content.store(None), paging, value_bytes_max)
        {
            live.content = KeyData::Paged(kind, root, Pager::detached(*paging));
            let change = slot.update_memory();
            self.key_memory = self.key_memory.saturating_add_signed(change);
        }
    }

    /// Like [`Execution::write`], for a change that may read pages.
    pub fn try_write<T: Collection, R>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut T) -> TreeResult<R>,
    ) -> Result<R, Stop> {
        self.write(key, change)?.map_err(|error| match Stop::from(error) {
            // A transaction or script would continue after the error, and commit half a change.
            Stop::Error(reason) => self.abort(reason),
            stop => stop,
        })
    }

    fn note_expiry(&mut self, at: Option<WallMillis>) {
        if let Some(at) = at.filter(|at| *at > self.context.wall) {
            self.earliest_expiry = self.earliest_expiry.min(at);
        }
    }

    /// Changes the expiry of a key that exists.
    pub(super) fn set_expiry(&mut self, key: &[u8], at: Option<WallMillis>) -> Result<(), Stop> {
        self.note_expiry(at);
        let slot = self.slot(key)?;
        slot.now.iter_mut().for_each(|live| live.expires_at = at);
        slot.written = true;
        slot.updates += 1;
        Ok(())
    }

    /// How often the key was replaced or given an expiry.
    pub(super) fn updates(&mut self, key: &[u8]) -> Result<u64, Stop> {
        Ok(self.slot(key)?.updates)
    }

    /// Returns the writes of the execution. An expired key gets a tombstone even if it was only
    /// read, so that a node with a slower clock cannot see its value again.
    ///
    /// Fails if the execution was aborted or a value is too large. Nothing may be applied then.
    pub fn changes(&self) -> Result<Vec<(Key, Datum)>, Stop> {
        let max = self.context.value_bytes_max;
        self.check_aborted()?;
        let has_script = self.bytes < OUTPUT_BYTES_MAX;
        let (mut changes, mut total) = (Vec::new(), 0);
        for (key, slot) in &self.keys {
            let had_value = slot.replaced || slot.before.as_ref().and_then(Datum::value).is_some();
            let next = match &slot.now {
                None => had_value.then_some(Datum::Tombstone { at: self.context.wall }),
                Some(live) if slot.written => Some(live.content.store(live.expires_at)),
                Some(_) => None,
            };
            let is_write = |next: &Datum| slot.replaced || Some(next) != slot.before.as_ref();
            let Some(mut next) = next.filter(is_write) else { continue };
            if let Some(paging) = self.context.paging {
                next = types::page_if_large(next, paging, max);
            }
            match (next.entity_header(), self.context.chunking()) {
                (Some(header), _) => {
                    check_size(&next, StoredEntity::header_bytes_max(header, max))?
                }
                (None, Some(paging)) => {
                    check_size(&next, self.context.largest_value())?;
                    next = types::chunk_if_large(next, paging)?;
                }
                (None, None) => check_size(&next, max)?,
            }
            // Copies of a collection share memory until they are encoded here, so only now does
            // their total size show.
            total += next.size();
            if has_script && total > KEY_MEMORY_MAX {
                return Err(format!(
                    "ERR the script would store more than {} MiB, so it had no effect",
                    KEY_MEMORY_MAX >> 20
                )
                .into());
            }
            changes.push((key.clone(), next));
        }
        Ok(changes)
    }

    /// Returns the keys among the [changes](Execution::changes) that had expired, or had such fields.
    #[must_use]
    pub fn expirations(&self, changes: &[(Key, Datum)]) -> Vec<(Key, Expiration)> {
        let expiration = |(key, next): &(Key, Datum)| {
            let before = self.keys.get(key)?.before.as_ref()?;
            Expiration::at(self.context.wall, before, next).map(|it| (key.clone(), it))
        };
        changes.iter().filter_map(expiration).collect()
    }
}

/// Fails if a value, or one element of a paged collection, has more than `max` bytes.
fn check_size(datum: &Datum, max: usize) -> Result<(), Stop> {
    let (part, bytes) = match datum {
        // The commands check the length.
        Datum::Paged { kind: None, .. } => return Ok(()),
        Datum::Paged { root, .. } if datum.is_entity() && root.header.len() > max => {
            ("", root.header.len())
        }
        Datum::Paged { root, .. } => ("an element of ", root.largest_element()),
        other => ("", other.size()),
    };
    if bytes <= max {
        return Ok(());
    }
    let kind = datum.kind_name();
    Err(format!(
        "ERR {part}the {kind} would have {bytes} bytes: the largest value has {max} (limits.value_bytes)"
    )
    .into())
}
