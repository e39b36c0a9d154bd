//! Group access: an execution loads members from their key groups, and writes them back at its end.
//! Commands see only ordinary keys.

use super::execution::{Execution, Stop};
use crate::{
    types::{
        KeyData,
        key_group::{GroupContext, KeyGroup},
    },
    value::{
        CollectionType, Datum, Key,
        key_groups::{ENTITY_IN_GROUP, KeyGroups, member_name},
    },
};
use std::collections::{BTreeMap, btree_map::Entry};

#[derive(Debug, Default)]
pub(super) struct OpenGroups {
    patterns: KeyGroups,
    open: BTreeMap<Key, Box<KeyGroup>>,
    /// The members that an offloaded execution has found absent since it last unloaded them.
    absent: Vec<Key>,
}

impl OpenGroups {
    /// Unloads the absent members that `remove` takes out of the execution.
    pub(super) fn unload(&mut self, remove: impl FnMut(&Key) -> bool) {
        for key in self.absent.drain(..).filter(remove) {
            if let Some(group) = self.patterns.group_of(&key).and_then(|it| self.open.get_mut(&it))
            {
                group.unload_absent(&key);
            }
        }
    }
}

impl Execution {
    /// Takes members from the registers of their groups, which the key source provides.
    pub fn use_groups(&mut self, patterns: &KeyGroups) {
        if !patterns.is_empty() {
            self.groups.get_or_insert_default().patterns = patterns.clone();
        }
    }

    /// Makes the members of one group available, until [`Execution::take_group`].
    pub(crate) fn lend_group(&mut self, group: Box<KeyGroup>) {
        self.groups.get_or_insert_default().open.insert(group.register().clone(), group);
    }

    pub(crate) fn take_group(&mut self) -> Option<Box<KeyGroup>> {
        Some(self.groups.as_mut()?.open.pop_first()?.1)
    }

    fn group_of(&self, key: &[u8]) -> Option<Key> {
        let OpenGroups { patterns, open, .. } = self.groups.as_deref()?;
        let first = open.keys().next().filter(|register| member_name(register, key).is_some());
        first.cloned().or_else(|| patterns.group_of(key))
    }

    pub(super) fn page_owner(&self, key: &Key) -> Key {
        self.group_of(key).unwrap_or_else(|| key.clone())
    }

    /// Prepares an entity or a paged value for the register of a stored key.
    pub(super) fn move_to_register(&mut self, key: &[u8], value: &mut KeyData) -> Result<(), Stop> {
        let group = self.group_of(key);
        if group.is_some() && value.kind() == Some(CollectionType::Entity) {
            return Err(self.abort(ENTITY_IN_GROUP.into()));
        }
        Ok(value.move_to(group.as_deref().unwrap_or(key))?)
    }

    /// Returns a member's contents and version. Its group charges it to the budget of the pages.
    pub(super) fn read_member(
        &mut self,
        key: &[u8],
        loaded: usize,
    ) -> Result<Option<(Option<Datum>, u64)>, Stop> {
        let Some(register) = self.group_of(key) else { return Ok(None) };
        let (datum, version) = self.open_group(register, loaded)?.get(key)?;
        if datum.is_none() && self.offloaded {
            self.groups.get_or_insert_default().absent.push(key.into());
        }
        Ok(Some((datum, version)))
    }

    /// `loaded` is the number of keys that the execution has so far.
    fn open_group(&mut self, register: Key, loaded: usize) -> Result<&mut KeyGroup, Stop> {
        let (paging, wall, seed) = (self.context().paging, self.wall(), self.seed());
        Ok(match self.groups.get_or_insert_default().open.entry(register) {
            Entry::Occupied(group) => group.into_mut(),
            Entry::Vacant(entry) => {
                let read = self.source.as_mut().and_then(|it| it.get(entry.key(), loaded));
                let (register, datum, fingerprint) =
                    read.ok_or_else(|| Stop::Fetch(vec![entry.key().clone()]))?;
                let context = GroupContext { source: self.pages.clone(), paging, wall, seed };
                entry.insert(Box::new(KeyGroup::open(
                    &register,
                    (datum.as_ref(), fingerprint),
                    context,
                )?))
            }
        })
    }

    /// The registers on which the execution depends.
    #[must_use]
    pub fn used_registers(&self) -> Vec<Key> {
        let Some(groups) = &self.groups else { return self.loaded_keys().cloned().collect() };
        let others = self.loaded_keys().filter(|key| self.group_of(key).is_none());
        others.chain(groups.open.keys()).cloned().collect()
    }

    /// Converts the [changes](Execution::changes) of keys to those of registers, sorted by register.
    /// The execution cannot continue afterwards.
    pub fn close_groups(&mut self, changes: Vec<(Key, Datum)>) -> Result<Vec<(Key, Datum)>, Stop> {
        if self.groups.as_ref().is_none_or(|groups| groups.open.is_empty()) {
            return Ok(changes);
        }
        let mut registers = BTreeMap::new();
        for (key, datum) in changes {
            match self.group_of(&key) {
                Some(register) => self.open_group(register, 0)?.put(&key, datum)?,
                None => drop(registers.insert(key, datum)),
            }
        }
        while let Some(group) = self.take_group() {
            let register = group.register().clone();
            registers.extend(group.close()?.map(|datum| (register, datum)));
        }
        Ok(registers.into_iter().collect())
    }
}
