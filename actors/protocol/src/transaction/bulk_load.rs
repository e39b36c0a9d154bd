//! Bulk loads: replace a key by a collection of any size, atomically and with bounded memory.
//!
//! The caller supplies only elements, tree by tree and in order. The load builds the trees itself,
//! so they link to no page outside its [draft](super::draft). It keeps the rightmost path of the
//! current tree in memory, and sends all other nodes ahead. One vote then commits the roots.

use super::{
    CommittedTxn, ConflictTracker, DraftError, DraftWriter, Registers, TIMED_OUT,
    absence::AbsentKeys, release, reserve, voting::vote,
};
use super::{group_reads::register_with, read_client_keys};
use crate::outcome::{Outcome, Refusal, RefusalCause};
use crate::pages::Paging;
use bytes::Bytes;
use simpledynamo_data::types::tree::spill;
use simpledynamo_data::value::key_groups::{ENTITY_IN_GROUP, KeyGroups};
use simpledynamo_data::{
    types::{
        Hash, KeyData, List, Set, SortedSet, StoredEntity, Stream,
        tables::{TABLES_MAX, row_counts, table_of},
        tree::{Element, Pager, Tree},
    },
    value::{CollectionType, Datum, Key, Value, WallMillis, intent::TxnId, root::PagedRoot},
};
use std::{collections::BTreeMap, rc::Rc, slice, sync::Arc};

/// Limits that keep the root small. Every data type is within them, except the header of an entity.
const TREES_MAX: usize = 4;
const HEADER_BYTES_MAX: usize = 256;

const EXISTS: Refusal =
    Refusal::new(RefusalCause::Invalid, "BUSYKEY Target key name already exists.");
pub(super) const INTERRUPTED: Refusal = Refusal::new(
    RefusalCause::Busy,
    "BUSY - not applied: the load of the key was interrupted, try again",
);
const INVALID: Refusal = Refusal::new(
    RefusalCause::Invalid,
    "ERR the header and the trees do not form a collection of this type",
);

#[derive(Clone, Debug)]
pub struct LoadTarget {
    pub key: Key,
    pub groups: KeyGroups,
    pub kind: CollectionType,
    /// Whether an existing key is overwritten.
    pub replace: bool,
    /// The size limit of one element, and of an entity's header.
    pub value_bytes_max: usize,
    pub paging: &'static Paging,
}

#[derive(Clone, Debug)]
pub enum LoadStep {
    /// Starts the next tree, whose separators are cut at this length.
    Tree { separator_bytes: usize },
    /// Appends elements to the current tree.
    Append(Vec<Element>),
    /// `elements` is the total of all trees, so that a step that was lost is noticed.
    Commit { header: Value, elements: usize, expires_at: Option<WallMillis> },
}

/// Loads a key. `next_step` is first called once the key is reserved, and again whenever a step has
/// succeeded. It returns `None` to abandon the load. Pass the result to [`finish`](super::finish).
pub async fn bulk_load(
    registers: &impl Registers,
    target: &LoadTarget,
    next_step: impl AsyncFnMut() -> Option<LoadStep>,
) -> Outcome<CommittedTxn> {
    let register = target.groups.register_of(&target.key);
    if target.kind == CollectionType::Entity && register != target.key {
        return Err(ENTITY_IN_GROUP.into());
    }
    let keys = slice::from_ref(&register);
    // An import skips many existing keys, whose writers need not wait for that.
    check_key(registers, target).await?;
    // Other writers wait for the lease, instead of ending the reservation.
    registers.acquire_lease(keys).await;
    let txn = reserve_key(registers, &register).await.ok_or(TIMED_OUT)?;
    let committed = load_reserved(registers, target, txn, next_step).await;
    if committed.is_err() {
        release(registers, txn.reservation(), keys).await;
    }
    committed
}

/// Reserves the key. [`reserve`] yields to an older reservation, whose node may have died. This
/// function recovers such a reservation.
async fn reserve_key(registers: &impl Registers, key: &Key) -> Option<TxnId> {
    let (keys, mut tracker, mut tries) = (slice::from_ref(key), ConflictTracker::default(), 0);
    loop {
        let conflicts = match reserve(registers, keys).await {
            Ok(txn) => return Some(txn),
            Err(conflicts) => conflicts,
        };
        tries += 1;
        if !tracker.wait(registers, tries, conflicts).await {
            return None;
        }
    }
}

/// Returns the key's version, unless the key exists and must not be replaced.
async fn check_key(registers: &impl Registers, target: &LoadTarget) -> Result<u64, Refusal> {
    let mut reads = read_client_keys(registers, &target.groups, vec![target.key.clone()]).await?;
    let (datum, version) = reads.remove(&target.key).ok_or(INTERRUPTED)?;
    let wall = registers.now().wall;
    let exists = datum.is_some_and(|datum| datum.value().is_some() && !datum.expired(wall));
    if exists && !target.replace { Err(EXISTS) } else { Ok(version) }
}

async fn load_reserved(
    registers: &impl Registers,
    target: &LoadTarget,
    txn: TxnId,
    mut next_step: impl AsyncFnMut() -> Option<LoadStep>,
) -> Outcome<CommittedTxn> {
    let LoadTarget { kind, paging, .. } = target;
    let key = &target.groups.register_of(&target.key);
    // The version cannot change during the reservation, and the vote requires the reservation. So
    // this read may be of any age.
    let version = check_key(registers, target).await?;
    let draft = DraftWriter::open(registers, key.clone(), txn.reservation(), paging.piece_bytes);
    let mut draft = draft.await.map_err(draft_failure)?;
    let mut builder = TreeBuilder::new(target);
    let (root, expires_at) = loop {
        match next_step().await.ok_or(INTERRUPTED)? {
            LoadStep::Tree { separator_bytes } => builder.start_tree(separator_bytes)?,
            LoadStep::Append(elements) => builder.append(elements, &mut draft).await?,
            LoadStep::Commit { header, elements, expires_at } => {
                break (builder.finish(header, elements)?, expires_at);
            }
        }
    };
    let loaded = Datum::Paged { kind: Some(*kind), root: Arc::new(root), expires_at };
    let (mut datum, version) = register_with(registers, target, loaded, version).await?;
    if let Datum::Paged { root, .. } = &mut datum {
        *root = Arc::new(draft.write(root).await.map_err(draft_failure)?);
    }
    let writes = BTreeMap::from([(key.clone(), datum)]);
    let (seen, drafts) = ([(key.clone(), version)], [key.clone()].into());
    match vote(registers, txn, &seen, (writes, &drafts), &AbsentKeys::default()).await? {
        Ok(keys) => Ok(CommittedTxn::new(txn, keys.clone(), keys)),
        Err(mut aborted) => {
            Err(aborted.refusals.pop().map_or(INTERRUPTED, |(_, text)| text).into())
        }
    }
}

fn draft_failure(error: DraftError) -> Refusal {
    match error {
        DraftError::Refused(text) => text,
        DraftError::Interrupted | DraftError::Page(..) => INTERRUPTED,
    }
}

/// Validates elements, and appends them to the last of a collection's trees.
struct TreeBuilder<'a> {
    target: &'a LoadTarget,
    pager: Rc<Pager>,
    trees: Vec<Tree>,
    separator_bytes: usize,
    last_key: Option<Bytes>,
    /// For an entity, the number of rows in each table.
    table_rows: BTreeMap<String, usize>,
}

impl<'a> TreeBuilder<'a> {
    fn new(target: &'a LoadTarget) -> TreeBuilder<'a> {
        let pager = Pager::detached(*target.paging);
        TreeBuilder {
            target,
            pager,
            trees: Vec::new(),
            separator_bytes: 0,
            last_key: None,
            table_rows: BTreeMap::new(),
        }
    }

    fn start_tree(&mut self, separator_bytes: usize) -> Result<(), Refusal> {
        if self.trees.len() == TREES_MAX {
            return Err(INVALID);
        }
        self.trees.push(Tree::empty(&self.pager).with_short_separators(separator_bytes));
        (self.separator_bytes, self.last_key) = (separator_bytes, None);
        Ok(())
    }

    fn check(&mut self, element: &Element) -> Result<(), Refusal> {
        let (bytes, max) = (element.size(), self.target.value_bytes_max);
        if bytes > max {
            let text = format!(
                "ERR an element has {bytes} bytes: the limit is {max} (limits.value_bytes)"
            );
            return Err(text.into());
        }
        if self.target.kind == CollectionType::Entity {
            // The idempotency tables are far fewer than the user's may be.
            let table = table_of(&element.key).filter(|_| self.table_rows.len() <= 2 * TABLES_MAX);
            *self.table_rows.entry(table.ok_or(INVALID)?.to_owned()).or_default() += 1;
        }
        let is_in_order = match self.target.kind {
            CollectionType::List => element.key.is_empty(),
            _ => self.last_key.replace(element.key.clone()).is_none_or(|last| last < element.key),
        };
        if is_in_order { Ok(()) } else { Err("ERR the elements are not in order".into()) }
    }

    async fn append(
        &mut self,
        elements: Vec<Element>,
        draft: &mut DraftWriter<'_, impl Registers>,
    ) -> Result<(), Refusal> {
        elements.iter().try_for_each(|element| self.check(element))?;
        let tree = self.trees.last_mut().ok_or("ERR no tree has been started")?;
        // Appending reads only the rightmost path, which stays unsealed.
        tree.splice(tree.len()..tree.len(), elements).map_err(|error| format!("ERR {error}"))?;
        let root =
            spill(tree.root(), self.target.paging).map_err(|error| format!("ERR {error}"))?;
        let root = draft.write_all_but_rightmost(&root).await.map_err(draft_failure)?;
        *tree = Tree::open(&root, &self.pager).with_short_separators(self.separator_bytes);
        Ok(())
    }

    fn finish(self, header: Value, elements: usize) -> Result<PagedRoot, Refusal> {
        let loaded: usize = self.trees.iter().map(Tree::len).sum();
        if loaded != elements {
            return Err(format!("ERR the trees have {loaded} elements, not {elements}").into());
        }
        let trees = self.trees.iter().map(|tree| Arc::clone(tree.root())).collect();
        let root = PagedRoot { header, trees, copied_from: None };
        let mut content =
            KeyData::Paged(Some(self.target.kind), Arc::new(root.clone()), self.pager);
        let opens = match self.target.kind {
            CollectionType::List => content.collection::<List>().is_some(),
            CollectionType::Set => content.collection::<Set>().is_some(),
            CollectionType::SortedSet => content.collection::<SortedSet>().is_some(),
            CollectionType::Hash => content.collection::<Hash>().is_some(),
            CollectionType::Stream => content.collection::<Stream>().is_some(),
            CollectionType::Entity => {
                let entity = content.collection::<StoredEntity>().ok_or(INVALID)?;
                let hidden = &entity.idempotency_tables;
                let counts = entity.tables.as_ref().map(|it| row_counts(it.directory(), hidden));
                counts.is_some_and(|counts| counts.into_iter().eq(self.table_rows))
            }
        };
        let header_bytes_max = match self.target.kind {
            CollectionType::Entity => {
                StoredEntity::header_bytes_max(&root.header, self.target.value_bytes_max)
            }
            _ => HEADER_BYTES_MAX,
        };
        let is_valid =
            opens && !content.is_empty_collection() && root.header.len() <= header_bytes_max;
        is_valid.then_some(root).ok_or(INVALID)
    }
}
