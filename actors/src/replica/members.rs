//! Members of key groups at a replica: finds them in stored records, with the local pages.

use super::watchers::WatchedKeys;
use simpledynamo_data::{
    types::key_group::{GroupContext, KeyGroup, MemberChange, changed_members, has_expirations},
    types::tree::TreeResult,
    value::{field_expiry::Expiration, key_groups::is_group},
};
use simpledynamo_protocol::{
    message::KeyChange,
    pages::{PageReader, PageStore},
    record::{Key, Record},
};
use std::{rc::Rc, sync::Arc};
use tokio::sync::broadcast;

fn context(pages: &Arc<dyn PageStore>) -> GroupContext {
    GroupContext::reading(Rc::new(PageReader::inline(Arc::clone(pages))))
}

/// Adds the client keys in which two records differ. Fails if pages are missing or too many.
pub(super) fn add_changes(
    pages: &Arc<dyn PageStore>,
    register: &Key,
    old: Option<&Record>,
    new: &Record,
    changes: &mut Vec<KeyChange>,
) -> TreeResult<()> {
    if is_group(register) {
        let before = old.map(|it| it.datum.intended());
        let members = changed_members(register, before, new.datum.intended(), context(pages))?;
        changes.extend(KeyChange::of_members(&members, old, new));
    } else {
        changes.extend(KeyChange::between(register, old, new));
    }
    Ok(())
}

/// The group's record with the contents of one member, if this replica has them.
pub(super) fn record_of(
    pages: &Arc<dyn PageStore>,
    (register, group): (&Key, Record),
    key: &Key,
) -> Option<Record> {
    let datum =
        KeyGroup::open(register, (Some(&group.datum), 0), context(pages)).ok()?.get(key).ok()?.0?;
    Some(Record { datum, ..group })
}

/// Reports a stored record to blocked clients, and its expired members to `expired`.
pub(super) fn notify(
    pages: &Arc<dyn PageStore>,
    (register, old, new): (&Key, Option<&Record>, &Record),
    watched: &WatchedKeys,
    expired: &broadcast::Sender<(Key, Expiration)>,
) {
    let (old, new) = (old.map(|it| &it.datum), &new.datum);
    let has_expired = old.is_some_and(|old| has_expirations(old, new));
    if !has_expired && !watched.has_awaited() {
        return;
    }
    let changes = changed_members(register, old, new, context(pages)).unwrap_or_default();
    for MemberChange { key, old, new } in changes {
        watched.member_changed(&key);
        if has_expired && let Some(expiration) = old.and_then(|old| Expiration::between(&old, &new))
        {
            // `Err`: there is no subscriber.
            let _ = expired.send((key, expiration));
        }
    }
}
