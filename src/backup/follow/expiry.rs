//! Deferred expiries. A replica must expire nothing by itself, because a renewal may be on its way.
//! The importer therefore adds a constant to expiries, and subtracts it at the end. The constant
//! keeps their order, and moves with a key that is renamed or copied.

use serde::{Deserialize, Serialize};
use simpledynamo_data::types::{Hash, KeyData};
use std::{rc::Rc, time::Duration};

/// About two million years, in milliseconds.
const KEY_DEFERRAL: u64 = 1 << 56;
/// About 1,100 years: half of the latest expiry of a field.
const FIELD_DEFERRAL: u64 = 1 << 45;
const TOO_LATE: &str = "its expiry is more than a thousand years away, and cannot be deferred";

/// The time before which all expiries of keys are deferred. Both fields are Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Horizon {
    at: u64,
    /// From this time on, a node whose clock is ahead may have expired a key.
    pub(super) deadline: u64,
}

impl Default for Horizon {
    fn default() -> Horizon {
        Horizon::DEFER_ALL
    }
}

impl Horizon {
    pub(super) const DEFER_ALL: Horizon = Horizon { at: KEY_DEFERRAL, deadline: u64::MAX };
    pub(super) const DEFER_NONE: Horizon = Horizon { at: 0, deadline: 0 };

    pub(super) fn after(now: u64, window: Duration) -> Horizon {
        let millis = window.as_secs() * 1_000;
        Horizon { at: now + millis, deadline: now + millis - millis / 10 }
    }

    /// Converts a key's expiry at the source to its expiry in the cluster.
    pub(super) fn defer(self, at: u64) -> Result<u64, String> {
        if is_deferred(at) { Err(TOO_LATE.into()) } else { Ok(self.adjust(at)) }
    }

    /// Converts a key's expiry in the cluster from any other horizon to this one.
    pub(super) fn adjust(self, stored: u64) -> u64 {
        let at = if is_deferred(stored) { stored - KEY_DEFERRAL } else { stored };
        if at < self.at { at + KEY_DEFERRAL } else { at }
    }
}

pub(super) fn is_deferred(stored: u64) -> bool {
    (KEY_DEFERRAL..2 * KEY_DEFERRAL).contains(&stored)
}

/// Fields have no horizon. The source may propagate `GT` and `LT` with fields that failed the
/// condition, so their order must not change.
pub(super) fn defer_field(at: u64) -> Result<u64, String> {
    if at < FIELD_DEFERRAL { Ok(at + FIELD_DEFERRAL) } else { Err(TOO_LATE.into()) }
}

/// Returns the source's expiry of a field, if the stored one is deferred.
pub(super) fn original_of_field(stored: u64) -> Option<u64> {
    stored.checked_sub(FIELD_DEFERRAL)
}

pub(super) fn defer_fields(content: &mut KeyData) -> Result<(), String> {
    map_fields(content, defer_field)
}

pub(super) fn restore_fields(content: &mut KeyData) -> Result<(), String> {
    map_fields(content, |at| Ok(original_of_field(at).unwrap_or(at)))
}

fn map_fields(content: &mut KeyData, map: fn(u64) -> Result<u64, String>) -> Result<(), String> {
    let Some(hash) = content.collection::<Hash>().filter(|it| it.has_expiries()) else {
        return Ok(());
    };
    let mut fields = hash.all_with_expiries().map_err(|error| error.to_string())?;
    for at in fields.iter_mut().filter_map(|(_, _, at)| at.as_mut()) {
        *at = map(*at)?;
    }
    *hash = Rc::new(Hash::with_expiries(fields).map_err(|error| error.to_string())?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_expiry_survives_any_horizons(at in 0..9_000_u64, times in [0..9_000_u64, 0..9_000]) {
            let mut stored = Horizon::DEFER_ALL.defer(at).unwrap();
            prop_assert!(Horizon::DEFER_ALL.defer(stored).is_err());
            for time in times {
                stored = Horizon::after(time, Duration::ZERO).adjust(stored);
                prop_assert!(stored >= time);
                prop_assert_eq!(stored == at, at >= time);
            }
            prop_assert_eq!(Horizon::DEFER_NONE.adjust(stored), at);
        }
    }
}
