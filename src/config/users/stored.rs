//! Users as the catalog stores them.

use super::{
    DEFAULT, Users, configured_default,
    user::{PasswordHash, User, UserRules},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::settings::secret::Secret;
use simpledynamo_data::{acl, common::args};
use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

/// Each user's rules in the syntax of `ACL SETUSER`, by name.
pub(crate) type RuleTexts = BTreeMap<Vec<u8>, Vec<u8>>;

/// All users, without what `cluster.toml` defines: the cluster passwords, and `default` if no rule
/// has changed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredUsers {
    rules: RuleTexts,
    /// The cluster passwords that a rule has removed from `default`.
    removed_passwords: Vec<PasswordHash>,
}

impl StoredUsers {
    pub fn of_file(rules: RuleTexts) -> StoredUsers {
        StoredUsers { rules, removed_passwords: Vec::new() }
    }

    pub(crate) fn count(&self) -> usize {
        self.rules.len()
    }

    /// Applies the differences between `before` and `after`. Other users keep their text, which may
    /// have rules that only a newer version knows.
    pub fn apply_changes(&mut self, before: &StoredUsers, after: StoredUsers) {
        self.rules.retain(|name, _| after.rules.contains_key(name));
        let changed =
            after.rules.into_iter().filter(|(name, it)| before.rules.get(name) != Some(it));
        self.rules.extend(changed);
        self.removed_passwords = after.removed_passwords;
    }

    /// The lines of `file` that add no user.
    pub fn without_new_users(&self, file: &RuleTexts) -> RuleTexts {
        let mut known = file.clone();
        known.retain(|name, _| self.rules.contains_key(name) || *name == DEFAULT);
        known
    }

    /// Whether the user is deleted or disabled. `default` is neither once its rules are removed.
    pub(super) fn is_revoked(&self, name: &[u8]) -> bool {
        name != DEFAULT && self.rules.get(name).is_none_or(|rules| rules.starts_with(b"off"))
    }

    /// Replaces a user's rules, or removes the user.
    pub(super) fn set_rules(&mut self, name: &[u8], rules: Option<&Vec<u8>>) {
        match rules {
            Some(rules) => self.rules.insert(name.to_vec(), rules.clone()),
            None => self.rules.remove(name),
        };
    }
}

fn parse(text: &[u8]) -> Option<UserRules> {
    let words = text.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let words: Vec<Bytes> = words.map(Bytes::copy_from_slice).collect();
    let mut rules = UserRules::default();
    rules.set_all(&acl::merged(&words).ok()?).ok()?;
    Some(rules)
}

impl Users {
    /// Returns the users as `ACL SAVE` writes them.
    pub fn saved_rules(&self) -> RuleTexts {
        let configured = configured_default(&self.passwords());
        let line = |user: Arc<User>| {
            let (is_default, rules) = (*user.name() == DEFAULT, user.rules());
            let text = rules.describe(|it| !is_default || !configured.passwords.contains(it));
            (!is_default || *rules != configured).then(|| (user.name().to_vec(), text))
        };
        self.all().into_iter().filter_map(line).collect()
    }

    /// Returns the users that are in effect at this node.
    pub fn to_stored(&self) -> StoredUsers {
        let configured = configured_default(&self.passwords()).passwords;
        let (mut rules, default) = (self.saved_rules(), self.default_user().rules());
        let is_removed = |it: &&PasswordHash| !default.passwords.contains(it);
        let removed_passwords = Vec::from_iter(configured.iter().filter(is_removed).cloned());
        // A `default` with only the cluster passwords must not be locked in a cluster without
        // them. Any cluster password overrides `nopass`.
        if !configured.is_empty()
            && default.passwords == configured
            && let Some(text) = rules.get_mut(&DEFAULT[..])
        {
            *text = UserRules { any_password: true, ..(*default).clone() }.describe(|_| false);
        }
        StoredUsers { rules, removed_passwords }
    }

    /// Replaces all users. A user with a rule that this version does not know is disabled.
    pub fn install(&self, stored: &StoredUsers) {
        let entry = |(name, text): (&Vec<u8>, &Vec<u8>)| {
            let rules = parse(text).unwrap_or_else(|| {
                let name = args::text(name);
                log::warn!("user {name} has an unknown rule and is disabled: upgrade this node");
                UserRules::default()
            });
            (Bytes::copy_from_slice(name), rules)
        };
        let is_kept =
            |it: &Secret| !stored.removed_passwords.contains(&PasswordHash::of(it.0.as_bytes()));
        let kept: Vec<_> = self.passwords().into_iter().filter(is_kept).collect();
        *self.0.installed.lock().unwrap_or_else(PoisonError::into_inner) = Some(stored.clone());
        self.replace_all(stored.rules.iter().map(entry).collect(), &kept);
    }

    /// Returns a separate table with these users and this node's cluster passwords.
    pub fn scratch_copy(&self, stored: &StoredUsers) -> Users {
        let copy = Users::new(self.passwords());
        copy.install(stored);
        copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_the_rules_that_this_version_does_not_know() {
        let mut stored = StoredUsers::of_file([(b"a".to_vec(), b"on future".to_vec())].into());
        let users = Users::new(Vec::new()).scratch_copy(&stored);
        let before = users.to_stored();
        users.set(b"b", &["on".into()]).unwrap();
        stored.apply_changes(&before, users.to_stored());
        assert_eq!((&stored.rules[&b"a"[..]][..], stored.count()), (&b"on future"[..], 2));
    }

    #[test]
    fn a_restricted_default_user_needs_the_cluster_password_only_if_there_is_one() {
        let users = Users::new(vec![Secret("old".into())]);
        users.set(b"default", &["-flushall".into()]).unwrap();
        let stored = users.to_stored();
        let again = users.scratch_copy(&stored);
        assert!(!again.default_is_open() && again.log_in(b"default", b"old").is_some());
        assert_eq!(again.to_stored(), stored);
        assert!(Users::new(Vec::new()).scratch_copy(&stored).default_is_open());
        again.set(b"default", &["resetpass".into()]).unwrap();
        assert!(!Users::new(Vec::new()).scratch_copy(&again.to_stored()).default_is_open());
    }

    #[test]
    fn stored_users_follow_the_cluster_password_of_each_node() {
        let table = |password: &str| Users::new(vec![Secret(password.into())]);
        let (users, other) = (table("old"), table("new"));
        let rules = ["on", ">own", "(~a:* +get)", "&c"].map(Bytes::from);
        users.set(b"app", &rules).unwrap();
        users.set(b"default", &rules[..2]).unwrap();
        other.install(&users.to_stored());
        assert_eq!(other.get(b"app").unwrap().rules(), users.get(b"app").unwrap().rules());
        let accepted = |users: &Users| {
            ["old", "new", "own"].map(|it| users.log_in(b"default", it.as_bytes()).is_some())
        };
        assert_eq!(accepted(&other), [false, true, true]);
        users.set(b"default", &["<old".into()]).unwrap();
        assert_eq!(accepted(&users.scratch_copy(&users.to_stored())), [false, false, true]);
    }
}
