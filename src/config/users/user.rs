//! One ACL user: its status, passwords and permissions.

use super::RULES_BYTES_MAX;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use simpledynamo_data::{
    acl::{self, CommandAccess, Denial, Permissions, RuleError},
    common::args,
};
use std::{
    fmt::Write,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

/// The SHA-256 digest of a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash([u8; 32]);

impl PasswordHash {
    pub(super) fn of(password: &[u8]) -> PasswordHash {
        PasswordHash(Sha256::digest(password).into())
    }

    /// Parses 64 lowercase hexadecimal digits.
    fn parse(text: &[u8]) -> Option<PasswordHash> {
        let digit = |byte: u8| match byte {
            b'0'..=b'9' => Some(byte - b'0'),
            b'a'..=b'f' => Some(byte - b'a' + 10),
            _ => None,
        };
        let (pairs, odd) = text.as_chunks::<2>();
        let bytes = pairs.iter().map(|[high, low]| Some(digit(*high)? * 16 + digit(*low)?));
        let bytes = bytes.collect::<Option<Vec<_>>>().filter(|_| odd.is_empty())?;
        bytes.try_into().ok().map(PasswordHash)
    }

    pub fn hex(&self) -> String {
        self.0.iter().fold(String::with_capacity(64), |mut hex, byte| {
            let _ = write!(hex, "{byte:02x}");
            hex
        })
    }

    /// Compares in constant time.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserRuleError {
    Permissions(RuleError),
    NoSuchPassword,
    InvalidHash,
    TooLarge,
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
            UserRuleError::InvalidHash => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
            }
            UserRuleError::TooLarge => "The rules of one user must not exceed 64 KiB",
        }
    }
}

/// A user's status, passwords and permissions, as its ACL rules define them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserRules {
    pub is_on: bool,
    /// `nopass`: every password is accepted.
    pub any_password: bool,
    pub passwords: Vec<PasswordHash>,
    /// `skip-sanitize-payload`. It is reported but has no effect: `RESTORE` always validates.
    pub(crate) unchecked_payload: bool,
    pub permissions: Permissions,
}

impl UserRules {
    /// Applies rules in the syntax of `ACL SETUSER`. An error has the invalid rule and the reason.
    pub(crate) fn set_all(&mut self, words: &[Bytes]) -> Result<(), (Bytes, UserRuleError)> {
        for word in words {
            self.set(word).map_err(|error| (word.clone(), error))?;
        }
        if self.describe(|_| true).len() > RULES_BYTES_MAX {
            return Err((Bytes::from_static(b"..."), UserRuleError::TooLarge));
        }
        Ok(())
    }

    fn set(&mut self, word: &Bytes) -> Result<(), UserRuleError> {
        match &word[..] {
            [] => {}
            [b'>', password @ ..] => self.add(PasswordHash::of(password)),
            [b'#', hash @ ..] => {
                self.add(PasswordHash::parse(hash).ok_or(UserRuleError::InvalidHash)?)
            }
            [b'<', password @ ..] => self.remove(&PasswordHash::of(password))?,
            [b'!', hash @ ..] => {
                self.remove(&PasswordHash::parse(hash).ok_or(UserRuleError::InvalidHash)?)?;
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
            _ => self.permissions.set(word)?,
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

    pub(super) fn accepts(&self, password: &PasswordHash) -> bool {
        // Compare all passwords, so that timing does not reveal which one matched.
        let known = self.passwords.iter().fold(false, |known, right| known | right.is(password));
        self.is_on && (self.any_password || known)
    }

    /// Whether the user may log in without a password.
    pub fn is_open(&self) -> bool {
        self.is_on && self.any_password
    }

    /// Returns the flags that `ACL GETUSER` shows.
    pub fn flags(&self) -> Vec<&'static str> {
        let nopass = self.any_password.then_some("nopass");
        let payload =
            if self.unchecked_payload { "skip-sanitize-payload" } else { "sanitize-payload" };
        let on = if self.is_on { "on" } else { "off" };
        [Some(on), nopass, Some(payload)].into_iter().flatten().collect()
    }

    /// Formats the rules in the syntax of `ACL SETUSER`, with the passwords that `include` accepts.
    pub fn describe(&self, include: impl Fn(&PasswordHash) -> bool) -> Vec<u8> {
        let mut text = self.flags().join(" ");
        for password in self.passwords.iter().filter(|password| include(password)) {
            text.push_str(" #");
            text.push_str(&password.hex());
        }
        text.push(' ');
        [text.as_bytes(), &self.permissions.describe()].concat()
    }
}

/// A user. Its connections share this value, so rule changes apply to them immediately.
#[derive(Debug)]
pub struct User {
    name: Bytes,
    /// Whether the user has all permissions. Cached, because every command checks it.
    is_unrestricted: AtomicBool,
    rules: Mutex<Arc<UserRules>>,
}

impl User {
    pub(super) fn new(name: Bytes, rules: UserRules) -> Arc<User> {
        let is_unrestricted = AtomicBool::new(rules.permissions.allow_all());
        Arc::new(User { name, is_unrestricted, rules: Mutex::new(Arc::new(rules)) })
    }

    pub fn name(&self) -> &Bytes {
        &self.name
    }

    pub fn is_unrestricted(&self) -> bool {
        self.is_unrestricted.load(Ordering::Relaxed)
    }

    /// Returns a snapshot of the current rules.
    pub fn rules(&self) -> Arc<UserRules> {
        Arc::clone(&self.rules.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn replace(&self, rules: UserRules) {
        let mut current = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_unrestricted.store(rules.permissions.allow_all(), Ordering::Relaxed);
        *current = Arc::new(rules);
    }

    pub fn check(&self, call: &CommandAccess) -> Result<(), Denial> {
        if self.is_unrestricted() { Ok(()) } else { self.rules().permissions.check(call) }
    }
}

pub(super) fn is_valid_name(name: &[u8]) -> bool {
    !acl::has_whitespace(name)
}
