//! Who may come in, and what each may do: users as Redis has them.
//!
//! A node keeps its users in memory. They come from a file if the configuration names one, and `ACL SETUSER` changes them.
//! The file is read again when it changes, and everything or nothing of it is taken in.
//!
//! Two users are there without a file. `default` is every client that has not said who it is: his passwords are those of
//! `cluster.toml`, and he may do everything until rules say otherwise. `RING` is the ring itself: its own commands come in
//! under this name, and no rule limits them.
//!
//! | module | what it does |
//! |---|---|
//! | `user` | one user: passwords and rights |
//! | `file` | the file of users |
//!
//! Caveat: what `ACL SETUSER` changes is lost when the file is read again, unless `ACL SAVE` has written it.

mod file;
#[cfg(test)]
mod tests;
mod user;

pub(crate) use user::{User, UserRules};

use bytes::Bytes;
use simpledynamo_actors::settings::secret::Secret;
use simpledynamo_data::acl::{self, Permissions};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use user::PasswordHash;

/// Whose rules hold for clients that have not said who they are.
pub(crate) const DEFAULT: Bytes = Bytes::from_static(b"default");
/// Who the ring's own commands are. The name is no other user's.
pub(crate) const RING: Bytes = Bytes::from_static(b"(ring)");
/// Bytes of the rules of one user: every script that he calls carries them to the key's node.
const MOST_BYTES: usize = 64 * 1024;

/// The users of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Users(Arc<UserBook>);

#[derive(Debug)]
struct UserBook {
    /// The ring's passwords: they are also those of `default`. The ring's own commands use the first.
    passwords: Mutex<Vec<Secret>>,
    file: Option<PathBuf>,
    /// The file as it was read or written last.
    seen: Mutex<Option<file::FileState>>,
    /// Always there.
    default: Arc<User>,
    ring: Arc<User>,
    /// All but the ring.
    known: Mutex<BTreeMap<Bytes, Arc<User>>>,
}

impl Users {
    /// `default` alone, with these passwords; none: he needs no password.
    #[must_use]
    pub fn new(passwords: Vec<Secret>) -> Users {
        Users::with_file(passwords, None)
    }

    /// The users of a file, and `default` with these passwords.
    ///
    /// # Errors
    /// What is wrong with the file, with its line and the mend.
    pub fn load(passwords: Vec<Secret>, file: &Path) -> Result<Users, String> {
        let users = Users::with_file(passwords, Some(file.to_owned()));
        users.read_file()?;
        Ok(users)
    }

    fn with_file(passwords: Vec<Secret>, file: Option<PathBuf>) -> Users {
        let default = User::new(DEFAULT, usual_default(&passwords));
        let ring = UserRules { is_on: true, rights: Permissions::all(), ..UserRules::default() };
        let known = Mutex::new([(DEFAULT, Arc::clone(&default))].into());
        let ring = User::new(RING, ring);
        let passwords = Mutex::new(passwords);
        Users(Arc::new(UserBook { passwords, file, seen: Mutex::default(), default, ring, known }))
    }

    /// The ring's passwords.
    pub(crate) fn passwords(&self) -> Vec<Secret> {
        self.0.passwords.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Lets these passwords be right in place of those before. Open connections stay.
    pub(crate) fn renew(&self, passwords: Vec<Secret>) {
        let before = usual_default(&self.passwords());
        let mut rules = (*self.0.default.rules()).clone();
        if rules == before {
            rules = usual_default(&passwords);
        } else {
            rules.passwords.retain(|password| !before.passwords.contains(password));
            rules.add_ring_passwords(&passwords);
        }
        self.0.default.replace(rules);
        *self.0.passwords.lock().unwrap_or_else(PoisonError::into_inner) = passwords;
    }

    /// How many there are, `default` among them.
    pub(crate) fn count(&self) -> usize {
        self.known().len()
    }

    /// Whether clients need not say who they are.
    pub(crate) fn default_is_open(&self) -> bool {
        self.0.default.rules().is_open()
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<Bytes, Arc<User>>> {
        self.0.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whose rules hold for clients that have not said who they are.
    pub(crate) fn default_user(&self) -> Arc<User> {
        Arc::clone(&self.0.default)
    }

    /// Whether this is one of the ring's passwords.
    pub(crate) fn is_ring(&self, password: &[u8]) -> bool {
        // All are compared, so that the time tells nothing.
        self.passwords().iter().fold(false, |is, right| is | right.is(password))
    }

    /// The ring itself.
    pub(crate) fn ring(&self) -> Arc<User> {
        Arc::clone(&self.0.ring)
    }

    /// The user who proves with this password who he is; none where it is wrong, or he is off.
    pub(crate) fn log_in(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        if name == RING {
            return self.is_ring(password).then(|| self.ring());
        }
        let hash = PasswordHash::of(password);
        self.get(name).filter(|user| user.rules().takes(&hash))
    }

    /// The user of this name.
    pub(crate) fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.known().get(name).cloned()
    }

    /// All users by their names.
    pub(crate) fn all(&self) -> Vec<Arc<User>> {
        self.known().values().cloned().collect()
    }

    /// Changes a user, or makes one. All words are taken in, or none.
    ///
    /// # Errors
    /// What is wrong, in Redis's words.
    pub(crate) fn set(&self, name: &[u8], words: &[Bytes]) -> Result<(), String> {
        if !user::is_name(name) {
            return Err("Usernames can't contain spaces or null characters".to_owned());
        }
        if name == RING {
            return Err("The name '(ring)' is that of the ring's own commands: choose another one"
                .to_owned());
        }
        let words = acl::merged(words).map_err(|at| {
            let start = words.get(at).map(|word| simpledynamo_data::common::args::text(word));
            let start = start.unwrap_or_default();
            format!("Unmatched parenthesis in acl selector starting at '{start}'.")
        })?;
        let mut known = self.known();
        let user = known.get(name);
        let mut rules = user.map(|user| (*user.rules()).clone()).unwrap_or_default();
        rules.set_all(&words).map_err(|(word, error)| error.told(&word))?;
        match user {
            Some(user) => user.replace(rules),
            None => {
                let name = Bytes::copy_from_slice(name);
                known.insert(name.clone(), User::new(name, rules));
            }
        }
        Ok(())
    }

    /// Removes a user; `default` stays. Whether he was there. His connections find that he is off.
    pub(crate) fn delete(&self, name: &[u8]) -> bool {
        let gone = if name == DEFAULT { None } else { self.known().remove(name) };
        gone.inspect(|user| user.replace(UserRules::default())).is_some()
    }

    /// Reads the file again.
    ///
    /// # Errors
    /// What is wrong, with file, line and mend. Nothing has changed then.
    pub(crate) fn read_file(&self) -> Result<(), String> {
        let Some(file) = &self.0.file else { return Ok(()) };
        // Looked at before it is read: a change meanwhile is seen the next time.
        *self.seen() = file::state(file);
        let mut read = file::read(file)?;
        read.remove(&RING);
        let default = match read.remove(&DEFAULT) {
            Some(mut rules) => {
                rules.add_ring_passwords(&self.passwords());
                rules
            }
            None => usual_default(&self.passwords()),
        };
        read.insert(DEFAULT, default);
        let mut known = self.known();
        known.retain(|name, user| {
            let stays = read.contains_key(name);
            if !stays {
                user.replace(UserRules::default());
            }
            stays
        });
        for (name, rules) in read {
            match known.get(&name) {
                // Who stays goes on with his connections.
                Some(user) => user.replace(rules),
                None => drop(known.insert(name.clone(), User::new(name, rules))),
            }
        }
        Ok(())
    }

    fn seen(&self) -> MutexGuard<'_, Option<file::FileState>> {
        self.0.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The file of users, if there is one.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.0.file.as_deref()
    }

    /// What tells the file as it is at this moment from any other state of it.
    pub(crate) fn file_state(&self) -> Option<file::FileState> {
        self.file().and_then(file::state)
    }

    /// Whether the file is another one than that which was read or written last.
    pub(crate) fn file_has_changed(&self) -> bool {
        self.file().is_some() && self.file_state() != *self.seen()
    }

    /// Writes all users to the file. What is as `cluster.toml` has it is left to that: its passwords, and `default` where no
    /// rule has changed him.
    ///
    /// # Errors
    /// The file system's. The old file is there then.
    pub(crate) fn save(&self) -> std::io::Result<()> {
        let Some(file) = &self.0.file else { return Ok(()) };
        let users: Vec<_> =
            self.all().iter().map(|user| (user.name().clone(), user.rules())).collect();
        let usual = usual_default(&self.passwords());
        let kept = users.iter().filter(|(name, rules)| *name != DEFAULT || **rules != usual);
        let text = file::lines(kept.map(|(name, rules)| (name, &**rules)), &usual.passwords);
        file::write(file, &text)?;
        *self.seen() = file::state(file);
        Ok(())
    }
}

/// `default` as `cluster.toml` has him.
fn usual_default(passwords: &[Secret]) -> UserRules {
    let mut rules = UserRules {
        is_on: true,
        any_password: passwords.is_empty(),
        rights: Permissions::all(),
        ..UserRules::default()
    };
    rules.add_passwords(passwords);
    rules
}

impl UserRules {
    /// Adds the ring's passwords to those of `default`. Where there are any, it needs one: `nopass` may come from a file that
    /// was written before.
    fn add_ring_passwords(&mut self, passwords: &[Secret]) {
        self.any_password &= passwords.is_empty();
        self.add_passwords(passwords);
    }

    /// Adds passwords, unless every password is right.
    fn add_passwords(&mut self, passwords: &[Secret]) {
        if !self.any_password {
            let hashes = passwords.iter().map(|password| PasswordHash::of(password.0.as_bytes()));
            let new: Vec<_> = hashes.filter(|hash| !self.passwords.contains(hash)).collect();
            self.passwords.extend(new);
        }
    }
}
