//! One user: whether and with which passwords he may come in, and his rights.

use super::MOST_BYTES;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use simpledynamo_data::{
    acl::{self, Denial, Permissions, RuleError, Touched},
    common::args,
};
use std::{
    fmt::Write,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

/// The SHA-256 of a password: all that is kept of it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PasswordHash([u8; 32]);

impl PasswordHash {
    pub(super) fn of(password: &[u8]) -> PasswordHash {
        PasswordHash(Sha256::digest(password).into())
    }

    /// 64 hexadecimal digits in lower case.
    fn parse(typed: &[u8]) -> Option<PasswordHash> {
        let digit = |byte: u8| match byte {
            b'0'..=b'9' => Some(byte - b'0'),
            b'a'..=b'f' => Some(byte - b'a' + 10),
            _ => None,
        };
        let (pairs, odd) = typed.as_chunks::<2>();
        let bytes = pairs.iter().map(|[high, low]| Some(digit(*high)? * 16 + digit(*low)?));
        let bytes = bytes.collect::<Option<Vec<_>>>().filter(|_| odd.is_empty())?;
        bytes.try_into().ok().map(PasswordHash)
    }

    /// As rules and replies show it.
    pub(crate) fn hex(&self) -> String {
        self.0.iter().fold(String::with_capacity(64), |mut hex, byte| {
            // Writing to a string does not fail.
            let _ = write!(hex, "{byte:02x}");
            hex
        })
    }

    /// Takes the same time whatever differs.
    fn is(&self, other: &PasswordHash) -> bool {
        let differences =
            self.0.iter().zip(other.0).fold(0, |seen, (one, other)| seen | (one ^ other));
        std::hint::black_box(differences) == 0
    }
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// Why a word says nothing about a user, in Redis's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserRuleError {
    Permissions(RuleError),
    NoSuchPassword,
    NoHash,
    /// His rules would take more than [`MOST_BYTES`].
    TooMany,
}

impl From<RuleError> for UserRuleError {
    fn from(error: RuleError) -> UserRuleError {
        UserRuleError::Permissions(error)
    }
}

impl UserRuleError {
    pub(crate) fn text(self) -> &'static str {
        match self {
            UserRuleError::Permissions(error) => error.text(),
            UserRuleError::NoSuchPassword => {
                "The password you are trying to remove from the user does not exist"
            }
            UserRuleError::NoHash => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
            }
            UserRuleError::TooMany => "The rules of one user may take 64 KiB at most",
        }
    }
}

/// All that is said about a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserRules {
    pub(crate) is_on: bool,
    /// Every password is right.
    pub(crate) any_password: bool,
    pub(crate) passwords: Vec<PasswordHash>,
    /// Whether what RESTORE is given is taken unchecked: shown, without effect, as it is always checked.
    pub(crate) unchecked_payload: bool,
    pub(crate) rights: Permissions,
}

impl UserRules {
    /// Takes words of rules in, as `ACL SETUSER` and the file of users have them.
    ///
    /// # Errors
    /// The word that is wrong, and why.
    pub(crate) fn set_all(&mut self, words: &[Bytes]) -> Result<(), (Bytes, UserRuleError)> {
        for word in words {
            self.set(word).map_err(|error| (word.clone(), error))?;
        }
        if self.describe(|_| true).len() > MOST_BYTES {
            return Err((Bytes::from_static(b"..."), UserRuleError::TooMany));
        }
        Ok(())
    }

    fn set(&mut self, word: &Bytes) -> Result<(), UserRuleError> {
        match &word[..] {
            [] => {}
            [b'>', password @ ..] => self.add(PasswordHash::of(password)),
            [b'#', hash @ ..] => self.add(PasswordHash::parse(hash).ok_or(UserRuleError::NoHash)?),
            [b'<', password @ ..] => self.remove(&PasswordHash::of(password))?,
            [b'!', hash @ ..] => {
                self.remove(&PasswordHash::parse(hash).ok_or(UserRuleError::NoHash)?)?;
            }
            _ if args::is(word, "on") => self.is_on = true,
            _ if args::is(word, "off") => self.is_on = false,
            _ if args::is(word, "skip-sanitize-payload") => self.unchecked_payload = true,
            _ if args::is(word, "sanitize-payload") => self.unchecked_payload = false,
            _ if args::is(word, "nopass") => {
                (self.any_password, self.passwords) = (true, Vec::new())
            }
            _ if args::is(word, "resetpass") => {
                (self.any_password, self.passwords) = (false, Vec::new());
            }
            _ if args::is(word, "reset") => *self = UserRules::default(),
            _ => self.rights.set(word)?,
        }
        Ok(())
    }

    fn add(&mut self, password: PasswordHash) {
        if !self.passwords.contains(&password) {
            self.passwords.push(password);
        }
        self.any_password = false;
    }

    fn remove(&mut self, password: &PasswordHash) -> Result<(), UserRuleError> {
        let at = self.passwords.iter().position(|known| known.is(password));
        self.passwords.remove(at.ok_or(UserRuleError::NoSuchPassword)?);
        Ok(())
    }

    /// Whether he may come in with this password.
    pub(super) fn takes(&self, password: &PasswordHash) -> bool {
        // All are compared, so that the time tells nothing.
        let known = self.passwords.iter().fold(false, |known, right| known | right.is(password));
        self.is_on && (self.any_password || known)
    }

    /// Whether he may come in without a password.
    pub(crate) fn is_open(&self) -> bool {
        self.is_on && self.any_password
    }

    /// The words that stand for a user's switches.
    pub(crate) fn flags(&self) -> Vec<&'static str> {
        let nopass = self.any_password.then_some("nopass");
        let payload =
            if self.unchecked_payload { "skip-sanitize-payload" } else { "sanitize-payload" };
        let on = if self.is_on { "on" } else { "off" };
        [Some(on), nopass, Some(payload)].into_iter().flatten().collect()
    }

    /// All rules, as they could be typed, with those passwords that `shows` lets through.
    pub(crate) fn describe(&self, shows: impl Fn(&PasswordHash) -> bool) -> Vec<u8> {
        let mut text = self.flags().join(" ");
        for password in self.passwords.iter().filter(|password| shows(password)) {
            text.push_str(" #");
            text.push_str(&password.hex());
        }
        text.push(' ');
        [text.as_bytes(), &self.rights.describe()].concat()
    }
}

/// A user. Connections share him, so changed rules hold for them at once.
#[derive(Debug)]
pub(crate) struct User {
    name: Bytes,
    /// Whether he may do everything: all that a command of such a user costs.
    may_all: AtomicBool,
    rules: Mutex<Arc<UserRules>>,
}

impl User {
    pub(super) fn new(name: Bytes, rules: UserRules) -> Arc<User> {
        let may_all = AtomicBool::new(rules.rights.allow_all());
        Arc::new(User { name, may_all, rules: Mutex::new(Arc::new(rules)) })
    }

    pub(crate) fn name(&self) -> &Bytes {
        &self.name
    }

    /// Whether there is no call that he may not make.
    pub(crate) fn may_all(&self) -> bool {
        self.may_all.load(Ordering::Relaxed)
    }

    /// What is said about him at this moment.
    pub(crate) fn rules(&self) -> Arc<UserRules> {
        Arc::clone(&self.rules.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn replace(&self, rules: UserRules) {
        let mut current = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        self.may_all.store(rules.rights.allow_all(), Ordering::Relaxed);
        *current = Arc::new(rules);
    }

    /// Whether he may make this call.
    ///
    /// # Errors
    /// What he lacks.
    pub(crate) fn check(&self, call: &Touched) -> Result<(), Denial> {
        if self.may_all() { Ok(()) } else { self.rules().rights.check(call) }
    }
}

/// Whether a user may have this name.
pub(super) fn is_name(name: &[u8]) -> bool {
    !acl::has_blanks(name)
}
