//! ACL users: authentication and permissions, as in Redis.
//!
//! A node keeps its users in memory. They come from the cluster's catalog (`stored`). Until the
//! cluster has one, they come from the users file, and `ACL SETUSER` changes only this table.
//!
//! Two users always exist. `default` is the user of clients that give no user name: it has the
//! passwords of `cluster.toml`, and all permissions unless rules restrict it. `(ring)` is the user
//! of the cluster's own tools, and no rule can restrict it.

mod file;
mod file_history;
mod socket_ends;
mod stored;
#[cfg(test)]
mod tests;
mod user;

pub use file_history::{FileHistory, MergeTime};
pub use socket_ends::SocketEnds;
pub use stored::StoredUsers;
pub use user::{User, UserRules};

use bytes::Bytes;
use simpledynamo_actors::settings::secret::Secret;
use simpledynamo_data::acl::{self, Permissions};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use stored::RuleTexts;
use tokio::time::Instant;
use user::PasswordHash;

pub const DEFAULT: Bytes = Bytes::from_static(b"default");
/// The reserved user name of the cluster's own tools.
pub const CLUSTER_USER: Bytes = Bytes::from_static(b"(ring)");
/// The limit on one user's rules, which are sent to the key's node with every script.
const RULES_BYTES_MAX: usize = 64 * 1024;

/// The users of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Users(Arc<UserTable>);

#[derive(Debug)]
struct UserTable {
    /// The cluster passwords, which are also those of `default`. The cluster's tools use the first.
    passwords: Mutex<Vec<Secret>>,
    /// The cookie, a password of `(ring)` while `passwords` is empty.
    cookie: Mutex<Option<Secret>>,
    file: Option<PathBuf>,
    /// The state of the file when it was last read or written.
    loaded_state: Mutex<Option<file::FileState>>,
    /// The contents of the file when it was last read.
    file_rules: Mutex<Option<Arc<RuleTexts>>>,
    /// Why the file in its current state is not in effect.
    file_error: Mutex<Option<String>>,
    /// The catalog's users, once they are in effect.
    installed: Mutex<Option<StoredUsers>>,
    /// When the users become unconfirmed. `None` for a table that no node serves.
    expiry: Mutex<Option<Instant>>,
    default: Arc<User>,
    cluster_user: Arc<User>,
    /// All users except `(ring)`.
    by_name: Mutex<BTreeMap<Bytes, Arc<User>>>,
}

impl Users {
    /// Creates only the built-in users. If `passwords` is empty, `default` needs no password.
    #[must_use]
    pub fn new(passwords: Vec<Secret>) -> Users {
        Users::with_file(passwords, None)
    }

    /// Creates the built-in users with these passwords, and loads a users file.
    ///
    /// # Errors
    /// If the file is unreadable or invalid. The message names the line and the fix.
    pub fn load(passwords: Vec<Secret>, file: &Path) -> Result<Users, String> {
        let users = Users::with_file(passwords, Some(file.to_owned()));
        users.read_file()?;
        Ok(users)
    }

    fn with_file(passwords: Vec<Secret>, file: Option<PathBuf>) -> Users {
        let default = User::new(DEFAULT, configured_default(&passwords));
        let cluster_user =
            UserRules { is_on: true, permissions: Permissions::all(), ..UserRules::default() };
        let by_name = Mutex::new([(DEFAULT, Arc::clone(&default))].into());
        let cluster_user = User::new(CLUSTER_USER, cluster_user);
        let passwords = Mutex::new(passwords);
        Users(Arc::new(UserTable {
            passwords,
            cookie: Mutex::default(),
            file,
            loaded_state: Mutex::default(),
            file_rules: Mutex::default(),
            file_error: Mutex::default(),
            installed: Mutex::default(),
            expiry: Mutex::default(),
            default,
            cluster_user,
            by_name,
        }))
    }

    pub fn passwords(&self) -> Vec<Secret> {
        self.0.passwords.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the cluster passwords. Open connections stay authenticated.
    pub fn set_passwords(&self, passwords: Vec<Secret>) {
        let before = configured_default(&self.passwords());
        let mut rules = (*self.0.default.rules()).clone();
        if rules == before {
            rules = configured_default(&passwords);
        } else {
            rules.passwords.retain(|password| !before.passwords.contains(password));
            rules.add_cluster_passwords(&passwords);
        }
        self.0.default.replace(rules);
        *self.0.passwords.lock().unwrap_or_else(PoisonError::into_inner) = passwords;
        let installed = self.0.installed.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(installed) = installed {
            self.install(&installed);
        }
    }

    pub fn confirm_until(&self, expiry: Instant) {
        *self.0.expiry.lock().unwrap_or_else(PoisonError::into_inner) = Some(expiry);
    }

    /// Whether another node may have revoked a user without this node's knowledge.
    pub fn are_unconfirmed(&self) -> bool {
        let expiry = *self.0.expiry.lock().unwrap_or_else(PoisonError::into_inner);
        expiry.is_some_and(|expiry| expiry <= Instant::now())
    }

    /// Returns the number of users, including `default`.
    pub fn count(&self) -> usize {
        self.by_name().len()
    }

    /// Whether clients may connect without authenticating.
    pub fn default_is_open(&self) -> bool {
        self.0.default.rules().is_open()
    }

    fn by_name(&self) -> MutexGuard<'_, BTreeMap<Bytes, Arc<User>>> {
        self.0.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn default_user(&self) -> Arc<User> {
        Arc::clone(&self.0.default)
    }

    pub fn is_cluster_password(&self, password: &[u8]) -> bool {
        // Compare all passwords, so that timing does not reveal which one matched.
        self.passwords().iter().fold(false, |is, right| is | right.is(password))
    }

    pub(crate) fn set_cookie(&self, cookie: Secret) {
        *self.0.cookie.lock().unwrap_or_else(PoisonError::into_inner) = Some(cookie);
    }

    fn is_cookie(&self, password: &[u8]) -> bool {
        let cookie = self.0.cookie.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.passwords().is_empty() && cookie.is_some_and(|cookie| cookie.is(password))
    }

    pub fn cluster_user(&self) -> Arc<User> {
        Arc::clone(&self.0.cluster_user)
    }

    /// Authenticates a user. Returns `None` if the password is wrong or the user is disabled.
    pub fn log_in(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        if name == CLUSTER_USER {
            return self.is_cluster_password(password).then(|| self.cluster_user());
        }
        let hash = PasswordHash::of(password);
        self.get(name).filter(|user| user.rules().accepts(&hash))
    }

    /// Like [`Users::log_in`], but also accepts the cookie from a client on this host. A copy of
    /// the node's directory holds the cookie too, and must grant no access from elsewhere.
    pub fn log_in_over(&self, ends: SocketEnds, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        if name == CLUSTER_USER && ends.are_on_one_host() && self.is_cookie(password) {
            return Some(self.cluster_user());
        }
        self.log_in(name, password)
    }

    pub fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.by_name().get(name).cloned()
    }

    /// Returns all users, sorted by name.
    pub fn all(&self) -> Vec<Arc<User>> {
        self.by_name().values().cloned().collect()
    }

    /// Creates or changes a user, applying all rules or none. Errors have Redis's wording.
    pub fn set(&self, name: &[u8], words: &[Bytes]) -> Result<(), String> {
        if !user::is_valid_name(name) {
            return Err("Usernames can't contain spaces or null characters".to_owned());
        }
        if name == CLUSTER_USER {
            return Err(
                "The name '(ring)' is reserved for the cluster's own tools: choose another one"
                    .to_owned(),
            );
        }
        let words = acl::merged(words).map_err(|at| {
            let start = words.get(at).map(|word| simpledynamo_data::common::args::text(word));
            let start = start.unwrap_or_default();
            format!("Unmatched parenthesis in acl selector starting at '{start}'.")
        })?;
        let mut by_name = self.by_name();
        let user = by_name.get(name);
        let mut rules = user.map(|user| (*user.rules()).clone()).unwrap_or_default();
        rules.set_all(&words).map_err(|(word, error)| error.setuser_message(&word))?;
        match user {
            Some(user) => user.replace(rules),
            None => {
                let name = Bytes::copy_from_slice(name);
                by_name.insert(name.clone(), User::new(name, rules));
            }
        }
        Ok(())
    }

    /// Deletes a user other than `default`, and returns whether it existed. The user's open
    /// connections treat it as disabled.
    pub fn delete(&self, name: &[u8]) -> bool {
        let removed = if name == DEFAULT { None } else { self.by_name().remove(name) };
        removed.inspect(|user| user.replace(UserRules::default())).is_some()
    }

    /// Reads the users file. Its users replace this table's, unless those are from the catalog. On
    /// an error, nothing changes.
    pub fn read_file(&self) -> Result<(), String> {
        let Some(file) = &self.0.file else { return Ok(()) };
        // Take the file's state before reading, so that a concurrent change triggers another
        // reload.
        let state = file::state(file);
        let read = file::read(file);
        // The details are in the log, because they may quote the file.
        let invalid = "the users file is invalid or unreadable, so this node could not start again: \
                       run `dynamo check-config`";
        self.set_file_error(read.is_err().then(|| invalid.to_owned()));
        if let Ok(read) = &read {
            let texts = read.iter().map(|(name, rules)| (name.to_vec(), rules.describe(|_| true)));
            *self.0.file_rules.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(Arc::new(texts.collect()));
        }
        // The state is published last, so that the previous rules never look current.
        *self.loaded_state() = state;
        let read = read?;
        // The lock is held, so that users from the catalog are not replaced by this thread.
        let installed = self.0.installed.lock().unwrap_or_else(PoisonError::into_inner);
        if installed.is_none() {
            self.replace_all(read, &self.passwords());
        }
        Ok(())
    }

    pub fn set_file_error(&self, error: Option<String>) {
        *self.0.file_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    pub fn file_error(&self) -> Option<String> {
        self.0.file_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the users of the file when it was last read, or `None` without a file.
    pub fn file_rules(&self) -> Option<Arc<RuleTexts>> {
        self.0.file_rules.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Like [`Users::file_rules`], but `None` while a change of the file has not been read.
    pub fn current_file_rules(&self) -> Option<Arc<RuleTexts>> {
        if self.file_has_changed() { None } else { self.file_rules() }
    }

    /// Replaces all users. If `read` has rules for `default`, `passwords` are added to them.
    fn replace_all(&self, mut read: BTreeMap<Bytes, UserRules>, passwords: &[Secret]) {
        read.remove(&CLUSTER_USER);
        let default = match read.remove(&DEFAULT) {
            Some(mut rules) => {
                rules.add_cluster_passwords(passwords);
                rules
            }
            None => configured_default(&self.passwords()),
        };
        read.insert(DEFAULT, default);
        let mut by_name = self.by_name();
        by_name.retain(|name, user| {
            let stays = read.contains_key(name);
            if !stays {
                user.replace(UserRules::default());
            }
            stays
        });
        for (name, rules) in read {
            match by_name.get(&name) {
                // Update in place, so that the user's connections stay open.
                Some(user) => user.replace(rules),
                None => drop(by_name.insert(name.clone(), User::new(name, rules))),
            }
        }
    }

    fn loaded_state(&self) -> MutexGuard<'_, Option<file::FileState>> {
        self.0.loaded_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn file(&self) -> Option<&Path> {
        self.0.file.as_deref()
    }

    pub fn file_state(&self) -> Option<file::FileState> {
        self.file().and_then(file::state)
    }

    /// Whether the file has changed since it was last read or written.
    pub fn file_has_changed(&self) -> bool {
        self.file().is_some() && self.file_state() != *self.loaded_state()
    }

    /// Writes the users of `source` to the file. Omits what `cluster.toml` defines: the cluster passwords, and
    /// `default` if no rule has changed it.
    pub fn save(&self, source: &Users) -> std::io::Result<()> {
        let Some(file) = &self.0.file else { return Ok(()) };
        let users: Vec<_> =
            source.all().iter().map(|user| (user.name().clone(), user.rules())).collect();
        let configured = configured_default(&self.passwords());
        let kept = users.iter().filter(|(name, rules)| *name != DEFAULT || **rules != configured);
        let text = file::lines(kept.map(|(name, rules)| (name, &**rules)), &configured.passwords);
        file::write(file, &text)?;
        *self.loaded_state() = file::state(file);
        Ok(())
    }
}

/// Returns the rules of `default` as `cluster.toml` defines them.
fn configured_default(passwords: &[Secret]) -> UserRules {
    let mut rules = UserRules {
        is_on: true,
        any_password: passwords.is_empty(),
        permissions: Permissions::all(),
        ..UserRules::default()
    };
    rules.add_passwords(passwords);
    rules
}

impl UserRules {
    /// Adds the cluster passwords to `default`. Any cluster password overrides `nopass`, which may
    /// come from a file that was saved before the password was set.
    fn add_cluster_passwords(&mut self, passwords: &[Secret]) {
        self.any_password &= passwords.is_empty();
        self.add_passwords(passwords);
    }

    /// Adds passwords, unless the user has `nopass`.
    fn add_passwords(&mut self, passwords: &[Secret]) {
        if !self.any_password {
            let hashes = passwords.iter().map(|password| PasswordHash::of(password.0.as_bytes()));
            let new: Vec<_> = hashes.filter(|hash| !self.passwords.contains(hash)).collect();
            self.passwords.extend(new);
        }
    }
}
