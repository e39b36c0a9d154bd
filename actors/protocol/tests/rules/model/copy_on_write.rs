//! Copy-on-write parts of a model's state, with a cached hash.
//!
//! The model checker clones, compares and hashes the whole state at each step, but a step changes
//! few parts. A wrapped part incurs those costs only when it has changed.

use foldhash::quality::FixedState;
use std::{
    hash::{BuildHasher, Hash, Hasher},
    ops::{Deref, DerefMut},
    sync::{Arc, OnceLock},
};

#[derive(Clone, Debug)]
pub struct CopyOnWrite<T>(Arc<(T, OnceLock<u64>)>);

impl<T> From<T> for CopyOnWrite<T> {
    fn from(value: T) -> Self {
        CopyOnWrite(Arc::new((value, OnceLock::new())))
    }
}

impl<T: Default> Default for CopyOnWrite<T> {
    fn default() -> Self {
        T::default().into()
    }
}

impl<T> Deref for CopyOnWrite<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

impl<T: Clone> DerefMut for CopyOnWrite<T> {
    fn deref_mut(&mut self) -> &mut T {
        let (value, hash) = Arc::make_mut(&mut self.0);
        hash.take();
        value
    }
}

impl<T: Hash> CopyOnWrite<T> {
    pub fn digest(&self) -> u64 {
        *self.0.1.get_or_init(|| FixedState::default().hash_one(&self.0.0))
    }
}

impl<T: Hash> Hash for CopyOnWrite<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.digest());
    }
}

impl<T: PartialEq> PartialEq for CopyOnWrite<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: Eq> Eq for CopyOnWrite<T> {}

#[test]
fn changing_a_copy_renews_its_hash_and_leaves_the_original() {
    let original = CopyOnWrite::from(vec![1]);
    let (before, mut copy) = (original.digest(), original.clone());
    copy.push(2);
    assert!(copy != original && copy.digest() != before && *original == [1]);
    copy.pop();
    assert!(copy == original && copy.digest() == before);
}
