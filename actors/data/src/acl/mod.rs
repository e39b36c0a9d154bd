//! What a user may do: which commands, on which keys and channels. The rules are those of Redis's ACL.
//!
//! Rules are checked where a client's command comes in, and again where a script calls a command: that may be at another
//! node, so a script travels with its user's rules.
//!
//! | module | what it does |
//! |---|---|
//! | `names` | the commands that a rule may name |
//! | `category` | the categories of commands |
//! | `selector` | one set of rules |
//! | `touched` | what a call touches |

mod category;
mod names;
mod selector;
mod touched;

pub use category::Categories;
pub use names::is_known;
pub use selector::{Denial, RuleError, Selector, has_blanks};
pub use touched::{AnyKey, KeyUse, Touched};

use crate::common::args::Failure;
use bytes::Bytes;

/// A user's rules: his own, and further sets of rules in parentheses. A call is allowed if one set allows it as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    own: Selector,
    others: Vec<Selector>,
}

impl Permissions {
    /// Everything.
    #[must_use]
    pub fn all() -> Permissions {
        let mut rights = Permissions::default();
        for word in ["~*", "&*", "+@all"] {
            // None of the three is wrong.
            let _ = rights.set(&word.into());
        }
        rights
    }

    /// Takes one rule in: a word, or several in parentheses.
    ///
    /// # Errors
    /// It is none; nothing has changed then.
    pub fn set(&mut self, word: &Bytes) -> Result<(), RuleError> {
        let [b'(', words @ .., b')'] = &word[..] else {
            if crate::common::args::is(word, "clearselectors") {
                self.others.clear();
                return Ok(());
            }
            return self.own.set(word);
        };
        let mut selector = Selector::default();
        let words = words.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        for inner in words {
            // It would end the set too early when the rules are read again.
            if inner.ends_with(b")") {
                return Err(RuleError::Syntax);
            }
            selector.set(&word.slice_ref(inner))?;
        }
        self.others.push(selector);
        Ok(())
    }

    /// Rules as [`Permissions::describe`] gives them.
    ///
    /// # Errors
    /// One of them is none.
    pub fn parse(text: &Bytes) -> Result<Permissions, RuleError> {
        let words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let words: Vec<Bytes> = words.map(|word| text.slice_ref(word)).collect();
        let mut rights = Permissions::default();
        for word in merged(&words).map_err(|_| RuleError::Syntax)? {
            rights.set(&word)?;
        }
        Ok(rights)
    }

    /// All rules: who takes them in has the same rights.
    #[must_use]
    pub fn describe(&self) -> Vec<u8> {
        let mut text = self.own.describe();
        for other in &self.others {
            text.extend_from_slice(b" (");
            text.extend(other.describe());
            text.push(b')');
        }
        text
    }

    /// The user's own set of rules, and those in parentheses.
    #[must_use]
    pub fn selectors(&self) -> (&Selector, &[Selector]) {
        (&self.own, &self.others)
    }

    fn each(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.own).chain(&self.others)
    }

    /// Whether there is no call that is forbidden.
    #[must_use]
    pub fn allow_all(&self) -> bool {
        self.each().any(Selector::allows_all)
    }

    /// Whether a client may go on listening to a channel, or to all channels of a pattern.
    #[must_use]
    pub fn allow_channel(&self, channel: &Bytes, is_pattern: bool) -> bool {
        self.each().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    /// Whether a call is allowed.
    ///
    /// # Errors
    /// What it lacks. Where several sets of rules lack something, the one that allows the most is named.
    pub fn check(&self, call: &Touched) -> Result<(), Denial> {
        let mut most: Option<(Denial, usize)> = None;
        for selector in self.each() {
            let Err(denied) = selector.check(call) else { return Ok(()) };
            let rank = |(denial, at): &(Denial, usize)| (denial.rank(), *at);
            if most.as_ref().is_none_or(|most| rank(&denied) > rank(most)) {
                most = Some(denied);
            }
        }
        most.map_or(Ok(()), |(denial, _)| Err(denial))
    }
}

impl Denial {
    /// How much of a call was allowed before this was lacking.
    fn rank(&self) -> u8 {
        match self {
            Denial::Command => 0,
            Denial::Key(_) => 1,
            Denial::Channel(_) => 2,
            Denial::SortOption(_) => 3,
        }
    }

    /// What the client is told. Keys and channels are named in what an administrator asks for only.
    #[must_use]
    pub fn text(&self, user: &str, command: &str, names_all: bool) -> String {
        let named = |kind: &str, name: &[u8]| {
            let name = crate::common::args::text(name);
            format!("User {user} has no permissions to access the '{name}' {kind}")
        };
        match self {
            Denial::Command => {
                format!("User {user} has no permissions to run the '{command}' command")
            }
            Denial::Key(key) if names_all => named("key", key),
            Denial::Key(_) => "No permissions to access a key".to_owned(),
            Denial::Channel(channel) if names_all => named("channel", channel),
            Denial::Channel(_) => "No permissions to access a channel".to_owned(),
            Denial::SortOption(option) => {
                format!("{option} option of SORT denied due to insufficient ACL permissions.")
            }
        }
    }
}

/// Rules with those between parentheses as one: they may come in several words.
///
/// # Errors
/// The place of a parenthesis that is not closed.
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

/// Who calls commands from a script.
#[derive(Clone, Debug)]
pub struct ScriptUser {
    /// His name.
    pub name: String,
    /// What he may do.
    pub rights: Permissions,
}

impl ScriptUser {
    /// Whether he may call this from a script.
    ///
    /// # Errors
    /// The error for the script, in Redis's words.
    pub fn check(&self, call: &Touched) -> Result<(), Failure> {
        let denied = self.rights.check(call).err();
        denied.map_or(Ok(()), |denied| {
            let text = denied.text(&self.name, &call.name, false);
            Err(match denied {
                Denial::SortOption(_) => format!("ERR {text}").into(),
                _ => format!("{}{text}", IN_SCRIPT).into(),
            })
        })
    }
}

/// What begins the error for a call of a script that its user has no right to.
pub const IN_SCRIPT: &str = "ERR ACL failure in script: ";

#[cfg(test)]
mod tests;
