//! ACL permissions: the commands, keys and channels that a user may access, in Redis's rule syntax.
//!
//! Permissions are checked when a client's command arrives, and again when a script calls a
//! command. A script may run on another node, so it carries its user's rules.

mod access;
mod category;
mod names;
mod selector;

pub(crate) use access::full_name;
pub use access::{CommandAccess, KeyAccess, WildcardRead};
pub use category::Categories;
pub use names::is_known;
pub use selector::{Denial, RuleError, Selector, has_whitespace};

use crate::common::args::Failure;
use bytes::Bytes;

/// A user's ACL selectors. A call is allowed if one selector alone permits the whole call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    root: Selector,
    others: Vec<Selector>,
}

impl Permissions {
    #[must_use]
    pub fn all() -> Permissions {
        let mut permissions = Permissions::default();
        for word in ["~*", "&*", "+@all"] {
            // These constant rules are valid, so `set` cannot fail.
            let _ = permissions.set(&word.into());
        }
        permissions
    }

    /// Applies one rule, or adds a selector in parentheses. An invalid rule changes nothing.
    pub fn set(&mut self, word: &Bytes) -> Result<(), RuleError> {
        let [b'(', words @ .., b')'] = &word[..] else {
            if crate::common::args::is(word, "clearselectors") {
                self.others.clear();
                return Ok(());
            }
            return self.root.set(word);
        };
        let mut selector = Selector::default();
        let words = words.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        for inner in words {
            // A rule that ends in `)` would close the selector early when it is parsed again.
            if inner.ends_with(b")") {
                return Err(RuleError::Syntax);
            }
            selector.set(&word.slice_ref(inner))?;
        }
        self.others.push(selector);
        Ok(())
    }

    /// Parses the output of [`Permissions::describe`].
    pub fn parse(text: &Bytes) -> Result<Permissions, RuleError> {
        let words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let words: Vec<Bytes> = words.map(|word| text.slice_ref(word)).collect();
        let mut permissions = Permissions::default();
        for word in merged(&words).map_err(|_| RuleError::Syntax)? {
            permissions.set(&word)?;
        }
        Ok(permissions)
    }

    /// Formats the rules as text that `parse` turns back into equal permissions.
    #[must_use]
    pub fn describe(&self) -> Vec<u8> {
        let mut text = self.root.describe();
        for other in &self.others {
            text.extend_from_slice(b" (");
            text.extend(other.describe());
            text.push(b')');
        }
        text
    }

    #[must_use]
    pub fn selectors(&self) -> (&Selector, &[Selector]) {
        (&self.root, &self.others)
    }

    fn each(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.others)
    }

    #[must_use]
    pub fn allow_all(&self) -> bool {
        self.each().any(Selector::allows_all)
    }

    /// Whether any permission on the key exists, so that its name is no secret.
    #[must_use]
    pub fn allow_key_name(&self, key: &[u8]) -> bool {
        self.each().any(|selector| selector.allows_key(key, KeyAccess::METADATA))
    }

    #[must_use]
    pub fn allow_channel(&self, channel: &Bytes, is_pattern: bool) -> bool {
        self.each().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    /// Checks a call. If all selectors deny it, returns the denial of the one that came closest to
    /// allowing it.
    pub fn check(&self, call: &CommandAccess) -> Result<(), Denial> {
        let mut closest: Option<(Denial, usize)> = None;
        for selector in self.each() {
            let Err(denied) = selector.check(call) else { return Ok(()) };
            let rank = |(denial, at): &(Denial, usize)| (denial.rank(), *at);
            if closest.as_ref().is_none_or(|closest| rank(&denied) > rank(closest)) {
                closest = Some(denied);
            }
        }
        closest.map_or(Ok(()), |(denial, _)| Err(denial))
    }
}

impl Denial {
    /// Ranks a denial by the number of checks that the call passed before it was denied.
    fn rank(&self) -> u8 {
        match self {
            Denial::Command => 0,
            Denial::Key(_) => 1,
            Denial::Channel(_) => 2,
            Denial::SortOption(_) => 3,
        }
    }

    /// Formats the error. Only the `verbose` form, for administrators, names the key or channel.
    #[must_use]
    pub fn text(&self, user: &str, command: &str, verbose: bool) -> String {
        let named = |kind: &str, name: &[u8]| {
            let name = crate::common::args::text(name);
            format!("User {user} has no permissions to access the '{name}' {kind}")
        };
        match self {
            Denial::Command => {
                format!("User {user} has no permissions to run the '{command}' command")
            }
            Denial::Key(key) if verbose => named("key", key),
            Denial::Key(_) => "No permissions to access a key".to_owned(),
            Denial::Channel(channel) if verbose => named("channel", channel),
            Denial::Channel(_) => "No permissions to access a channel".to_owned(),
            Denial::SortOption(option) => {
                format!("{option} option of SORT denied due to insufficient ACL permissions.")
            }
        }
    }
}

/// Joins the words between parentheses into one rule. Fails with the index of an unclosed `(`.
pub fn merged(words: &[Bytes]) -> Result<Vec<Bytes>, usize> {
    let mut merged = Vec::with_capacity(words.len());
    let mut open: Option<(usize, Vec<u8>)> = None;
    for (at, word) in words.iter().enumerate() {
        match &mut open {
            None if word.starts_with(b"(") && !word.ends_with(b")") => {
                open = Some((at, word.to_vec()))
            }
            None => merged.push(word.clone()),
            Some((_, text)) => {
                text.push(b' ');
                text.extend_from_slice(word);
                if word.ends_with(b")") {
                    merged.push(std::mem::take(text).into());
                    open = None;
                }
            }
        }
    }
    open.map_or(Ok(merged), |(at, _)| Err(at))
}

/// The user on whose behalf a script calls commands.
#[derive(Clone, Debug)]
pub struct ScriptUser {
    pub name: String,
    pub permissions: Permissions,
}

impl ScriptUser {
    /// Checks a command that a script calls. Fails with Redis's error text.
    pub fn check(&self, call: &CommandAccess) -> Result<(), Failure> {
        let denied = self.permissions.check(call).err();
        denied.map_or(Ok(()), |denied| {
            let text = denied.text(&self.name, &call.name, false);
            Err(match denied {
                Denial::SortOption(_) => format!("ERR {text}").into(),
                _ => format!("{}{text}", IN_SCRIPT).into(),
            })
        })
    }
}

/// The prefix of an ACL error in a script.
pub const IN_SCRIPT: &str = "ERR ACL failure in script: ";

#[cfg(test)]
mod tests;
