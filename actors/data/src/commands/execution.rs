//! One execution of commands: the keys as they were found, and what the commands make of them.
//!
//! A run is given the contents of the keys it may use. Commands read and change them here; nothing is stored.
//! A command that needs a key which the run does not have stops with [`Stop::Look`]: whoever executes the run
//! looks that key up and starts again. Afterwards [`Execution::changes`] gives what the keys are to hold.

use crate::{
    acl::ScriptUser,
    common::{args::Failure, splitmix},
    dispatch::{
        script::KeyListing,
        table::{self, How},
    },
    frame::Frame,
    operation::{self, Command, Context},
    types::{Collection, KeyContent},
    value::{Datum, Key, Value, WallMillis, database::Database},
};
use bytes::Bytes;
use std::{borrow::Cow, collections::BTreeMap, rc::Rc};

/// What a command comes to.
pub type Done = Result<Frame, Stop>;

/// Why a command ends without a reply of its own.
#[derive(Clone, Debug, PartialEq)]
pub enum Stop {
    /// The client is told so. What the command did before stands.
    Error(Failure),
    /// These keys have to be looked up first, one at least. Where the run knows its database they are the stored ones.
    Look(Vec<Key>),
    /// This node does not know the type of an entity, or the message for it.
    Unsupported,
    /// The command has to be executed by itself: a script takes more steps than the run has left, a handler more time, the
    /// command publishes, or it needs to know databases.
    Alone,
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

/// A command for one type met a key of another.
pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// A message that is published once its run has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// Whether the channel is a shard channel.
    pub is_sharded: bool,
    /// The channel's name.
    pub channel: Bytes,
    /// The message.
    pub message: Bytes,
}

/// The keys of one execution.
#[derive(Debug)]
pub struct Execution {
    keys: BTreeMap<Key, KeySlot>,
    /// Whose keys the names in commands are; none where every name stands for itself: a coordinator has one key,
    /// under the name that the client used.
    database: Option<Database>,
    context: Context,
    /// State of the generator behind SPOP and its kin.
    dice: u64,
    /// Steps that scripts may still take.
    steps: u64,
    /// Whether the run has a thread of its own.
    alone: bool,
    /// Bytes that scripts may still write, publish or return.
    bytes: usize,
    /// Estimated memory of all keys, bytes.
    key_memory: usize,
    /// The listings for `KEYS` and `SCAN` in scripts.
    pub(crate) listings: Vec<Rc<KeyListing>>,
    /// Why none of the run may take effect.
    aborted: Option<Failure>,
    /// Channels and messages; none where nobody would send them.
    published: Option<Vec<Publication>>,
    /// Who calls commands from scripts; none: somebody who may do everything.
    user: Option<Rc<ScriptUser>>,
}

/// Steps of a script that is executed between other requests: some ten milliseconds.
pub const STEPS_BETWEEN: u64 = 2_000_000;
/// Steps of a script on a thread of its own: about a second.
pub const STEPS_ALONE: u64 = 200_000_000;
/// Keys that a run asks for at once, and the bytes of their names.
const LOOKS_MAX: (usize, usize) = (1_024, 256 * 1024);
/// Bytes that the scripts of a run may write, publish and return together.
pub(crate) const OUTPUT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Memory that the keys of a script may take, bytes.
pub(crate) const KEY_MEMORY_MAX: usize = 128 * 1024 * 1024;
/// Estimated memory of one element of an unpacked collection, without its text, bytes.
const ELEMENT_BYTES: usize = 48;

#[derive(Debug)]
struct KeySlot {
    version: u64,
    before: Option<Datum>,
    now: Option<LiveKey>,
    written: bool,
    /// A command has stored a whole value. `WATCH` must see that write even if nothing differs.
    replaced: bool,
    /// Whether a command has asked for the key.
    used: bool,
    /// The share of `now` in [`Execution::key_memory`].
    memory: usize,
}

impl KeySlot {
    /// Estimates the memory of the content again. Returns the change, bytes.
    fn reweigh(&mut self) -> isize {
        let memory = self.now.as_ref().map_or(0, |live| match &live.content {
            KeyContent::Text(value) | KeyContent::Packed(_, value) => value.len(),
            KeyContent::List(list) => list.len() * ELEMENT_BYTES,
            KeyContent::Set(set) => set.len() * ELEMENT_BYTES,
            KeyContent::SortedSet(set) => set.len() * 2 * ELEMENT_BYTES,
            KeyContent::Hash(hash) => hash.len() * 2 * ELEMENT_BYTES,
            KeyContent::Stream(stream) => stream.len() * 3 * ELEMENT_BYTES,
            KeyContent::Entity(_) => 0,
        });
        memory.cast_signed() - std::mem::replace(&mut self.memory, memory).cast_signed()
    }
}

/// What a key holds that is there.
#[derive(Clone, Debug)]
pub struct LiveKey {
    /// The content.
    pub content: KeyContent,
    /// When it ends.
    pub expires_at: Option<WallMillis>,
}

impl LiveKey {
    /// What a key with this datum holds; none where it was deleted.
    #[must_use]
    pub fn of(datum: &Datum) -> Option<LiveKey> {
        let (content, expires_at) = match datum {
            Datum::Live { value, expires_at } => (KeyContent::Text(value.clone()), *expires_at),
            Datum::Packed { kind, value, expires_at } => {
                (KeyContent::Packed(*kind, value.clone()), *expires_at)
            }
            Datum::Tombstone { .. } => return None,
            // A `Held` holds no other one.
            Datum::Held(held) => return LiveKey::of(&held.datum),
        };
        Some(LiveKey { content, expires_at })
    }
}

impl Execution {
    /// Without keys. Equal seeds give equal chance.
    #[must_use]
    pub fn new(context: Context, seed: u64) -> Execution {
        Execution {
            keys: BTreeMap::new(),
            database: None,
            context,
            dice: seed,
            steps: STEPS_BETWEEN,
            alone: false,
            bytes: OUTPUT_BYTES_MAX,
            key_memory: 0,
            listings: Vec::new(),
            aborted: None,
            published: None,
            user: None,
        }
    }

    /// For whoever sends what the run publishes, once the run has taken effect.
    #[must_use]
    pub fn publishing(self) -> Execution {
        Execution { published: Some(Vec::new()), ..self }
    }

    /// With stored keys, and commands that name keys of this database.
    #[must_use]
    pub fn in_database(self, database: Database) -> Execution {
        Execution { database: Some(database), ..self }
    }

    /// The database whose keys commands name.
    ///
    /// # Errors
    /// Where the run does not know it.
    pub fn database(&self) -> Result<Database, Stop> {
        self.database.ok_or(Stop::Alone)
    }

    /// Lets the commands that follow name keys of another database. Returns the one before.
    ///
    /// # Errors
    /// Where the run does not know its database.
    pub fn select(&mut self, database: Database) -> Result<Database, Stop> {
        let before = self.database()?;
        self.database = Some(database);
        Ok(before)
    }

    /// Does some work on keys of another database.
    ///
    /// # Errors
    /// Where the run does not know its database, and those of the work.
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

    /// Lets scripts call only what this user may do, or everything again. Returns who it was before.
    pub(crate) fn act_for(&mut self, user: Option<Rc<ScriptUser>>) -> Option<Rc<ScriptUser>> {
        std::mem::replace(&mut self.user, user)
    }

    /// Who calls commands from scripts; none: somebody who may do everything.
    pub(crate) fn user(&self) -> Option<&Rc<ScriptUser>> {
        self.user.as_ref()
    }

    /// Channels and messages that were published.
    pub fn published(&mut self) -> Vec<Publication> {
        self.published.replace(Vec::new()).unwrap_or_default()
    }

    /// Publishes a message once the run has taken effect.
    ///
    /// # Errors
    /// Where nobody would send it.
    pub fn publish(&mut self, publication: Publication) -> Result<(), Stop> {
        let published = self.published.as_mut().ok_or(Stop::Alone)?;
        published.push(publication);
        Ok(())
    }

    /// With so many steps for scripts.
    #[must_use]
    pub fn with_steps(self, steps: u64) -> Execution {
        Execution { steps, alone: steps > STEPS_BETWEEN, ..self }
    }

    /// Steps that scripts may still take.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Whether the run has a thread of its own, so that it holds nobody up.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.alone
    }

    /// Takes steps away.
    pub fn spend(&mut self, steps: u64) {
        self.steps = self.steps.saturating_sub(steps);
    }

    /// Counts bytes that a script writes, publishes or returns. False once they exceed [`OUTPUT_BYTES_MAX`].
    pub(crate) fn count_output(&mut self, bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_sub(bytes);
        self.bytes > 0
    }

    /// Estimated memory of all keys, bytes.
    pub(crate) fn key_memory(&self) -> usize {
        self.key_memory
    }

    /// How many keys the run has.
    pub(crate) fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// How many of its keys no command has asked for.
    pub(crate) fn unused_key_count(&self) -> usize {
        self.keys.values().filter(|slot| !slot.used).count()
    }

    /// The stored keys that commands have written, and whether each exists now.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = (&Key, bool)> {
        let written = self.keys.iter().filter(|(_, slot)| slot.written);
        written.map(|(key, slot)| (key, slot.now.is_some()))
    }

    /// Makes [`Execution::changes`] fail with this error, so that a transaction around the failed command has no effect
    /// either.
    pub(crate) fn abort(&mut self, why: Failure) -> Stop {
        Stop::Error(self.aborted.get_or_insert(why).clone())
    }

    /// Fails once the run is aborted.
    pub(crate) fn check_aborted(&self) -> Result<(), Stop> {
        self.aborted.clone().map_or(Ok(()), |why| Err(why.into()))
    }

    /// Adds a key as it was found, in this version.
    pub fn found(&mut self, key: Key, before: Option<Datum>, version: u64) {
        let live = before.as_ref().filter(|datum| !datum.expired(self.context.wall));
        let now = live.and_then(LiveKey::of);
        self.key_memory += before.as_ref().and_then(Datum::value).map_or(0, |value| value.len());
        self.keys.insert(
            key,
            KeySlot {
                version,
                before,
                now,
                written: false,
                replaced: false,
                used: false,
                memory: 0,
            },
        );
    }

    /// The time of the run.
    #[must_use]
    pub fn wall(&self) -> WallMillis {
        self.context.wall
    }

    /// Its time and bounds.
    #[must_use]
    pub fn context(&self) -> Context {
        self.context
    }

    /// The largest value, bytes.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.context.value_bytes_max
    }

    /// A number by chance.
    pub fn roll(&mut self) -> u64 {
        splitmix::next(&mut self.dice)
    }

    /// A place by chance among so many; 0 where there are none.
    pub fn roll_below(&mut self, places: usize) -> usize {
        let places = places.max(1) as u128;
        usize::try_from((u128::from(self.roll()) * places) >> 64).unwrap_or(0)
    }

    /// Executes one command of the table, its name first.
    ///
    /// # Errors
    /// The command's, and those for a command that is none or has too few or too many arguments.
    pub fn execute(&mut self, args: &[Bytes]) -> Done {
        let name = args.first().map_or(&b""[..], |name| name);
        let spec = table::find(name)
            .ok_or_else(|| format!("ERR unknown command '{}'", String::from_utf8_lossy(name)))?;
        if !spec.takes(args.len()) {
            return Err(crate::common::args::wrong_arguments(spec.name).into());
        }
        match spec.run {
            How::Function(run) => {
                let reply = run(self, args)?;
                // A transaction goes on after an error of one command, but not after an abort.
                self.check_aborted().map(|()| reply)
            }
            How::Alone(parse, shape) => {
                let key = args.get(1).ok_or(crate::common::args::SYNTAX)?;
                let command = parse(args, self.context)?;
                let reply = self.apply(key, &command)?;
                Ok(shape.of(reply))
            }
        }
    }

    fn stored<'a>(&self, name: &'a [u8]) -> Cow<'a, [u8]> {
        self.database.map_or(Cow::Borrowed(name), |database| database.stored(name))
    }

    fn slot(&mut self, name: &[u8]) -> Result<&mut KeySlot, Stop> {
        let key = self.stored(name);
        let slot = self.keys.get_mut(&*key).ok_or_else(|| Stop::Look(vec![Key::from(&*key)]))?;
        slot.used = true;
        Ok(slot)
    }

    /// Has these keys looked up together. A command that came to them one by one would be started again for each.
    ///
    /// # Errors
    /// Where some have to be looked up.
    pub fn need(&self, names: impl IntoIterator<Item = Vec<u8>>) -> Result<(), Stop> {
        let (keys_max, bytes_max) = LOOKS_MAX;
        let (mut missing, mut bytes) = (Vec::new(), 0);
        for name in names {
            let key = self.stored(&name);
            if self.keys.contains_key(&*key) {
                continue;
            }
            bytes += key.len();
            missing.push(Key::from(&*key));
            if missing.len() >= keys_max || bytes >= bytes_max {
                break;
            }
        }
        if missing.is_empty() { Ok(()) } else { Err(Stop::Look(missing)) }
    }

    /// What a key holds; none where it is not there.
    ///
    /// # Errors
    /// Where the key has to be looked up.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<&mut LiveKey>, Stop> {
        Ok(self.slot(key)?.now.as_mut())
    }

    /// The version in which a key was found. One that had expired has a version more: whoever finds it deletes it.
    ///
    /// # Errors
    /// Where the key has to be looked up.
    pub fn version(&mut self, key: &[u8]) -> Result<u64, Stop> {
        let wall = self.context.wall;
        let slot = self.slot(key)?;
        let expired = slot.before.as_ref().is_some_and(|datum| datum.expired(wall));
        Ok(slot.version + u64::from(expired))
    }

    /// Whether a key is there.
    ///
    /// # Errors
    /// Where the key has to be looked up.
    pub fn exists(&mut self, key: &[u8]) -> Result<bool, Stop> {
        Ok(self.get(key)?.is_some())
    }

    /// Gives a key a content, or removes it. Returns what it held.
    ///
    /// # Errors
    /// Where the key has to be looked up.
    pub fn put(&mut self, key: &[u8], next: Option<LiveKey>) -> Result<Option<LiveKey>, Stop> {
        let slot = self.slot(key)?;
        slot.written = true;
        let next = next.filter(|live| !live.content.is_gone());
        slot.replaced |= next.is_some();
        let before = std::mem::replace(&mut slot.now, next);
        let change = slot.reweigh();
        self.key_memory = self.key_memory.saturating_add_signed(change);
        Ok(before)
    }

    /// The string of a key; none where the key is not there.
    ///
    /// # Errors
    /// Where the key holds another type.
    pub fn text(&mut self, key: &[u8]) -> Result<Option<Value>, Stop> {
        match self.get(key)? {
            None => Ok(None),
            Some(LiveKey { content: KeyContent::Text(value), .. }) => Ok(Some(value.clone())),
            Some(_) => Err(WRONG_TYPE.into()),
        }
    }

    /// Gives a key a string; an expiry stays.
    ///
    /// # Errors
    /// Where the string is too long.
    pub fn set_text(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), Stop> {
        if value.len() > self.context.value_bytes_max {
            return Err(operation::TOO_LONG.into());
        }
        let live = self.get(key)?;
        if matches!(&live, Some(LiveKey { content: KeyContent::Text(old), .. }) if **old == *value)
        {
            return Ok(());
        }
        let expires_at = live.and_then(|live| live.expires_at);
        self.put(key, Some(LiveKey { content: KeyContent::Text(value.into()), expires_at }))?;
        Ok(())
    }

    /// The collection of a key, to be read; none where the key is not there.
    ///
    /// # Errors
    /// Where the key holds another type.
    pub fn read<T: Collection>(&mut self, key: &[u8]) -> Result<Option<Rc<T>>, Stop> {
        let slot = self.slot(key)?;
        let Some(live) = &mut slot.now else { return Ok(None) };
        let collection = Rc::clone(live.content.collection::<T>().ok_or(WRONG_TYPE)?);
        let change = slot.reweigh();
        self.key_memory = self.key_memory.saturating_add_signed(change);
        Ok(Some(collection))
    }

    /// As [`Execution::read`]; an empty one where the key is not there.
    ///
    /// # Errors
    /// Where the key holds another type.
    pub fn read_any<T: Collection>(&mut self, key: &[u8]) -> Result<Rc<T>, Stop> {
        Ok(self.read(key)?.unwrap_or_default())
    }

    /// Changes the collection of a key, which is made where it is not there and removed once it is empty.
    ///
    /// # Errors
    /// Where the key holds another type.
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
        if live.content.is_gone() {
            slot.now = None;
        }
        let change = slot.reweigh();
        self.key_memory = self.key_memory.saturating_add_signed(change);
        Ok(result)
    }

    /// Applies a command that has a form of its own. A collection's bytes are no concern of any of these.
    ///
    /// # Errors
    /// Where the key has to be looked up.
    pub fn apply(&mut self, key: &[u8], command: &Command) -> Done {
        let context = self.context;
        let slot = self.slot(key)?;
        let current = slot.now.as_ref().map(|LiveKey { content, expires_at }| {
            let expires_at = *expires_at;
            match (content, content.kind()) {
                (_, Some(kind)) => Datum::Packed { kind, value: Value::from(""), expires_at },
                (other, None) => other.store(expires_at),
            }
        });
        let applied = operation::apply(command, current.as_ref(), context);
        match applied.next {
            None => {}
            Some(Datum::Tombstone { .. }) => {
                self.put(key, None)?;
            }
            Some(Datum::Live { value, expires_at }) => {
                self.put(key, Some(LiveKey { content: KeyContent::Text(value), expires_at }))?;
            }
            Some(Datum::Held(_)) => {}
            Some(Datum::Packed { expires_at, .. }) => {
                if let Some(live) = &mut slot.now {
                    live.expires_at = expires_at;
                    slot.written = true;
                }
            }
        }
        match Frame::from(applied.reply) {
            Frame::Error(text) => Err(Stop::Error(text)),
            frame => Ok(frame),
        }
    }

    /// What the keys are to hold that the run changed. A key that had expired is deleted, even if the run
    /// only read it: so no other clock can find its value alive again.
    ///
    /// # Errors
    /// Where the run was aborted or a new content is too large. Nothing of the run may take place then.
    pub fn changes(&self) -> Result<Vec<(Key, Datum)>, Stop> {
        let most = self.context.value_bytes_max;
        self.check_aborted()?;
        let has_script = self.bytes < OUTPUT_BYTES_MAX;
        let (mut changes, mut total) = (Vec::new(), 0);
        for (key, slot) in &self.keys {
            let had = slot.replaced || slot.before.as_ref().and_then(Datum::value).is_some();
            let next = match &slot.now {
                None => had.then_some(Datum::Tombstone { at: self.context.wall }),
                Some(live) if slot.written => Some(live.content.store(live.expires_at)),
                Some(_) => None,
            };
            let is_write = |next: &Datum| slot.replaced || Some(next) != slot.before.as_ref();
            let Some(next) = next.filter(is_write) else { continue };
            let bytes = next.value().map_or(0, |value| value.len());
            if bytes > most {
                let kind = next.kind_name();
                return Err(format!(
                    "ERR the {kind} would have {bytes} bytes: the largest value has {most} (limits.value_bytes)"
                )
                .into());
            }
            // Copies of a collection share their elements until they are stored.
            total += bytes;
            if has_script && total > KEY_MEMORY_MAX {
                return Err(format!(
                    "ERR the script would store more than {} MiB; nothing of it has taken effect",
                    KEY_MEMORY_MAX >> 20
                )
                .into());
            }
            changes.push((key.clone(), next));
        }
        Ok(changes)
    }
}
