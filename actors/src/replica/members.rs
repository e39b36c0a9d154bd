//! Members of key groups at a replica: finds them in stored records, with the local pages.

use super::{Replica, overlay::Overlay, watchers::WatchedKeys};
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

impl Replica {
    /// The record of a key's register with the contents of that key, if this replica has them.
    pub(super) fn record_of(&self, key: &Key) -> Option<Record> {
        let found = self.groups.as_ref().and_then(|(all, pages)| Some((all.group_of(key)?, pages)));
        let Some((register, pages)) = found else { return self.handle.read(key) };
        let record = self.handle.read(&register)?;
        let mut group = KeyGroup::open(&register, (Some(&record.datum), 0), context(pages)).ok()?;
        Some(Record { datum: group.get(key).ok()?.0?, ..record })
    }
}

/// Reports the members that a batch has changed to blocked clients, and expired ones to `expired`.
pub(super) fn notify(
    pages: &Arc<dyn PageStore>,
    batch: &Overlay,
    is_voter: impl Fn(&Key) -> bool,
    watched: &WatchedKeys,
    expired: &broadcast::Sender<(Key, Expiration)>,
) {
    if !batch.keys_written().any(|key| is_group(key)) {
        return;
    }
    batch.each_put(|register, old, new| {
        let (old, new) = (old.map(|it| &it.datum), &new.datum);
        let has_expired = old.is_some_and(|old| has_expirations(old, new));
        if !(is_group(register) && is_voter(register) && (has_expired || watched.has_awaited())) {
            return;
        }
        let changes = changed_members(register, old, new, context(pages)).unwrap_or_default();
        for MemberChange { key, old, new } in changes {
            watched.member_changed(&key);
            if has_expired
                && let Some(expiration) = old.and_then(|old| Expiration::between(&old, &new))
            {
                // `Err`: there is no subscriber.
                let _ = expired.send((key, expiration));
            }
        }
    });
}
