//! Outlines: hashes that show whether an untagged enum is read back as another variant.
//!
//! The *outline* of a value is its kind in serde's data model, with the names of a struct and its
//! fields. All values of a type have the same outline, unless the type is an enum without an external
//! tag. A type that only normalizes its contents when it is read therefore keeps its outlines.

use super::scanner::{self, NameAddress, NamedFormat, address};
use serde::Serialize;
use simpledynamo_data::common::splitmix::nth as mix;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The outlines of all parts of a value.
#[derive(Default)]
pub(super) struct Outlines {
    /// The outline of the part that is being scanned.
    current: Cell<u64>,
    pub(super) sum: Cell<u64>,
    /// The number of each type's values and the sum of their outlines, if they are wanted.
    by_type: Option<RefCell<BTreeMap<NameAddress, (u64, u64)>>>,
}

impl Outlines {
    #[inline]
    pub(super) fn note(&self, name: &str) {
        self.current.update(|outline| xxh3_64_with_seed(name.as_bytes(), outline));
    }

    #[inline]
    pub(super) fn of_part<R>(&self, rust_type: &'static str, scan: impl FnOnce() -> R) -> R {
        let outer = self.current.take();
        let result = scan();
        let outline = mix(self.current.replace(outer), rust_type.len() as u64);
        self.sum.update(|sum| sum.wrapping_add(outline));
        if let Some(by_type) = &self.by_type {
            let mut by_type = by_type.borrow_mut();
            let (count, sum) = by_type.entry(address(rust_type)).or_default();
            (*count, *sum) = (*count + 1, sum.wrapping_add(outline));
        }
        result
    }
}

/// The sum of a value's outlines. If it is the same for two values, so are their variants.
pub(super) fn sum<T: Serialize>(value: &T, format: NamedFormat) -> Option<u64> {
    Some(scanner::outlines(value, format, Outlines::default())?.sum.get())
}

/// Fails if `read` has another variant of an untagged enum than `written`.
pub(in crate::entity) fn check_variants<T: Serialize>(
    written: &T,
    read: &T,
    format: NamedFormat,
) -> Result<(), String> {
    if sum(written, format) == sum(read, format) {
        return Ok(());
    }
    let [written, read] = [written, read].map(|value| {
        let wanted = Outlines { by_type: Some(RefCell::default()), ..Outlines::default() };
        scanner::outlines(value, format, wanted)
            .and_then(|it| it.by_type)
            .unwrap_or_default()
            .take()
    });
    let has_changed = |(rust_type, (count, sum)): (&NameAddress, &(u64, u64))| {
        read.get(rust_type).is_some_and(|read| read.0 == *count && read.1 != *sum)
    };
    if written.iter().any(has_changed) {
        return Err("an untagged enum in it would be read back as another variant; put the more \
                    specific variant first, or give the enum a tag"
            .to_owned());
    }
    Ok(())
}
