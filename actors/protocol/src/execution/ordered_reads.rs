//! Ordered reads: consecutive `GET`s take effect in order within two rounds, and lock no key.
//!
//! The first key is read in the first round, and the last key in the second. The keys between are
//! read in both, and if unchanged are a snapshot of the moment between the rounds. A read that fails
//! has no place in that order, so it holds up no other.

use crate::{
    outcome::Outcome,
    transaction::{READ_AGE_MAX, Registers, SnapshotError, peek_each, since},
};
use simpledynamo_data::{frame::Frame, operation::KeySummary, value::Key};

/// Returns the outcomes up to the first key that has changed or is no short string.
pub async fn read_in_order(registers: &impl Registers, keys: &[&Key]) -> Vec<Outcome> {
    let Some((last, others)) = keys.split_last() else { return Vec::new() };
    let began = registers.now().steady;
    let mut found = peek_each(registers, others.iter().map(|key| (*key, true)).collect()).await;
    let middle = others.iter().zip(&mut found).skip(1).filter(|(_, read)| read.is_ok());
    let (mut checks, reads): (Vec<_>, Vec<_>) =
        middle.map(|(key, read)| ((*key, false), read)).unzip();
    checks.push((last, true));
    let mut again = peek_each(registers, checks).await.into_iter();
    for (read, new) in reads.into_iter().zip(&mut again) {
        if !matches!((&*read, &new), (Ok(old), Ok(new)) if old.fingerprint == new.fingerprint) {
            *read = new.and(Err(SnapshotError::Contended));
        }
    }
    found.extend(again);
    // After a longer time, a key may have the same version again.
    if since(registers, began) >= READ_AGE_MAX {
        found.truncate(1);
    }
    let outcome = |read| match read {
        Ok(KeySummary { value: Some(value), .. }) => Some(Ok(Frame::Bulk(value))),
        Ok(KeySummary { exists: false, .. }) => Some(Ok(Frame::Nil)),
        Err(SnapshotError::Failed(text)) => Some(Err(text.into())),
        _ => None,
    };
    found.into_iter().map_while(outcome).collect()
}
