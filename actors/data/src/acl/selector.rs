//! ACL selectors: one set of command, key and channel rules that are checked together.

use super::{
    access::{CommandAccess, KeyAccess, WildcardRead},
    category::Categories,
    names,
};
use crate::common::glob;
use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleError {
    /// An unknown command or category.
    Unknown,
    /// An unknown rule, or a pattern that contains whitespace.
    Syntax,
    /// A key pattern after `allkeys`.
    AllKeys,
    /// A channel pattern after `allchannels`.
    AllChannels,
    /// A rule that restricts the first argument of a subcommand.
    OfSubcommand,
    /// A Valkey rule that restricts databases. Ignoring it would grant too much.
    Databases,
}

impl RuleError {
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            RuleError::Unknown => "Unknown command or category name in ACL",
            RuleError::Syntax => "Syntax error",
            RuleError::AllKeys => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
                 Try 'resetkeys' to start with an empty list of patterns"
            }
            RuleError::AllChannels => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any \
                 effect. Try 'resetchannels' to start with an empty list of channels"
            }
            RuleError::OfSubcommand => "Allowing first-arg of a subcommand is not supported",
            RuleError::Databases => "Permissions for single databases are not supported",
        }
    }
}

/// The permission that a call lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    Command,
    Key(Bytes),
    Channel(Bytes),
    /// The named option of `SORT` needs read access to all keys.
    SortOption(&'static str),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    pattern: Bytes,
    allows: KeyAccess,
}

/// A rule such as `+get`, `-client|kill` or `+@read`. The last matching rule wins.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CommandRule {
    allows: bool,
    /// The lowercase text after the sign.
    named: String,
    /// `None` if the rule names a command.
    category: Option<Categories>,
}

impl CommandRule {
    fn matches(&self, call: &CommandAccess) -> bool {
        if let Some(category) = self.category {
            return call.categories.intersects(category);
        }
        let Some(rest) = call.name.strip_prefix(&*self.named) else {
            // A rule such as `select|0` matches a command together with its first argument.
            let argument = self.named.strip_prefix(&*call.name).and_then(|it| it.strip_prefix('|'));
            let input = argument.zip(call.first.as_ref());
            return input.is_some_and(|(argument, input)| crate::common::args::is(input, argument));
        };
        // A rule that denies `dynamo|ring` also denies its privileged form, `dynamo|ring change`.
        rest.is_empty() || rest.starts_with('|') || (!self.allows && rest.starts_with(' '))
    }
}

/// A set of ACL rules. A call passes if its command, keys and channels are all allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    all_keys: bool,
    keys: Vec<KeyPattern>,
    all_channels: bool,
    channels: Vec<Bytes>,
    /// Whether a command that matches no rule is allowed.
    all_commands: bool,
    commands: Vec<CommandRule>,
}

impl Selector {
    /// Applies one rule. An invalid rule changes nothing.
    pub fn set(&mut self, word: &Bytes) -> Result<(), RuleError> {
        let is = |names: &[&str]| names.iter().any(|name| crate::common::args::is(word, name));
        match &word[..] {
            _ if is(&["allkeys", "~*"]) => (self.all_keys, self.keys) = (true, Vec::new()),
            _ if is(&["resetkeys"]) => (self.all_keys, self.keys) = (false, Vec::new()),
            _ if is(&["allchannels", "&*"]) => {
                (self.all_channels, self.channels) = (true, Vec::new());
            }
            _ if is(&["resetchannels"]) => {
                (self.all_channels, self.channels) = (false, Vec::new());
            }
            _ if is(&["allcommands", "+@all"]) => {
                (self.all_commands, self.commands) = (true, Vec::new());
            }
            _ if is(&["nocommands", "-@all"]) => {
                (self.all_commands, self.commands) = (false, Vec::new());
            }
            // Valkey writes this for every user. Here all users may use all databases.
            _ if is(&["alldbs"]) => {}
            _ if is(&["resetdbs"]) => return Err(RuleError::Databases),
            [b'd' | b'D', b'b' | b'B', b'=', ..] => return Err(RuleError::Databases),
            [b'~', pattern @ ..] => {
                self.add_keys(word.slice_ref(pattern), KeyAccess::READ_WRITE)?
            }
            [b'%', input @ ..] => {
                let tilde = input.iter().position(|byte| *byte == b'~').ok_or(RuleError::Syntax)?;
                let (flags, pattern) = input.split_at(tilde);
                let allows = match flags.to_ascii_uppercase().as_slice() {
                    b"R" => KeyAccess::READ,
                    b"W" => KeyAccess::WRITE,
                    b"RW" | b"WR" => KeyAccess::READ_WRITE,
                    _ => return Err(RuleError::Syntax),
                };
                self.add_keys(word.slice_ref(pattern.get(1..).unwrap_or_default()), allows)?;
            }
            [b'&', ..] if self.all_channels => return Err(RuleError::AllChannels),
            [b'&', pattern @ ..] => {
                let pattern = without_whitespace(word.slice_ref(pattern))?;
                if !self.channels.contains(&pattern) {
                    self.channels.push(pattern);
                }
            }
            [sign @ (b'+' | b'-'), b'@', name @ ..] => {
                let category = Categories::in_rule(name).ok_or(RuleError::Unknown)?;
                self.add_command(*sign == b'+', &word.slice(1..), Some(category));
            }
            [b'+', name @ ..] => {
                check_command(name, true)?;
                self.add_command(true, name, None);
            }
            [b'-', name @ ..] => {
                check_command(name, false)?;
                self.add_command(false, name, None);
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn add_keys(&mut self, pattern: Bytes, allows: KeyAccess) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::AllKeys);
        }
        let pattern = without_whitespace(pattern)?;
        match self.keys.iter_mut().find(|entry| entry.pattern == pattern) {
            Some(entry) => {
                entry.allows.reads |= allows.reads;
                entry.allows.writes |= allows.writes;
            }
            None => self.keys.push(KeyPattern { pattern, allows }),
        }
        Ok(())
    }

    /// Appends a rule and removes the earlier rules that it overrides.
    fn add_command(&mut self, allows: bool, named: &[u8], category: Option<Categories>) {
        let named = crate::common::args::text(named).to_lowercase();
        let is_in = |other: &str| {
            other.strip_prefix(&*named).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        self.commands.retain(|rule| !is_in(&rule.named));
        self.commands.push(CommandRule { allows, named, category });
    }

    #[must_use]
    pub fn allows_all(&self) -> bool {
        self.all_keys
            && self.all_channels
            && self.all_commands
            && self.commands.iter().all(|rule| rule.allows)
    }

    #[must_use]
    pub fn reads_all_keys(&self) -> bool {
        self.all_keys || self.keys.iter().any(|entry| entry.allows.reads && entry.pattern == "*")
    }

    #[must_use]
    pub fn allows_channel(&self, channel: &Bytes, is_pattern: bool) -> bool {
        let fits = |entry: &Bytes| {
            if is_pattern { entry == channel } else { glob::matches(entry, channel, false) }
        };
        self.all_channels || self.channels.iter().any(fits)
    }

    pub(super) fn allows_key(&self, key: &[u8], wanted: KeyAccess) -> bool {
        let fits = |entry: &KeyPattern| {
            let KeyAccess { reads, writes } = entry.allows;
            (reads || !wanted.reads)
                && (writes || !wanted.writes)
                && glob::matches(&entry.pattern, key, false)
        };
        self.all_keys || self.keys.iter().any(fits)
    }

    fn allows_command(&self, call: &CommandAccess) -> bool {
        let last = self.commands.iter().rev().find(|rule| rule.matches(call));
        last.map_or(self.all_commands, |rule| rule.allows)
    }

    /// Checks a call. The error is the first denial, with the index of its key or channel.
    pub(super) fn check(&self, call: &CommandAccess) -> Result<(), (Denial, usize)> {
        if !self.allows_command(call) {
            return Err((Denial::Command, 0));
        }
        let mut keys = call.keys.iter().enumerate();
        if let Some((at, (key, _))) = keys.find(|(_, (key, wanted))| !self.allows_key(key, *wanted))
        {
            return Err((Denial::Key(key.clone()), at));
        }
        let mut channels = call.channels.iter().enumerate();
        let denied =
            channels.find(|(_, (channel, is_pattern))| !self.allows_channel(channel, *is_pattern));
        if let Some((at, (channel, _))) = denied {
            return Err((Denial::Channel(channel.clone()), at));
        }
        match call.reads_any.filter(|_| !self.reads_all_keys()) {
            None => Ok(()),
            Some(WildcardRead::Sort(option)) => Err((Denial::SortOption(option), 0)),
            Some(WildcardRead::Command) => Err((Denial::Key("*".into()), 0)),
        }
    }

    /// Formats the command rules in ACL syntax.
    #[must_use]
    pub fn commands(&self) -> String {
        let mut text = if self.all_commands { "+@all" } else { "-@all" }.to_owned();
        for rule in &self.commands {
            text.push_str(if rule.allows { " +" } else { " -" });
            text.push_str(&rule.named);
        }
        text
    }

    /// Formats the key patterns in ACL syntax.
    #[must_use]
    pub fn keys(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let word = |entry: &KeyPattern| {
            let sign: &[u8] = match (entry.allows.reads, entry.allows.writes) {
                (true, false) => b"%R~",
                (false, true) => b"%W~",
                // Write `%RW~*`, because `~*` would parse as `allkeys`, after which further
                // patterns are refused.
                _ if entry.pattern == "*" => b"%RW~",
                _ => b"~",
            };
            [sign, &entry.pattern].concat()
        };
        self.keys.iter().map(word).collect::<Vec<_>>().join(&b' ')
    }

    /// Formats the channel patterns in ACL syntax.
    #[must_use]
    pub fn channels(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        let word = |pattern: &Bytes| [b"&", &pattern[..]].concat();
        self.channels.iter().map(word).collect::<Vec<_>>().join(&b' ')
    }

    /// Formats all rules as text that parses to an equal selector.
    pub(super) fn describe(&self) -> Vec<u8> {
        let reset: &[u8] = if self.all_channels { b"" } else { b"resetchannels" };
        let parts = [self.keys(), reset.to_vec(), self.channels(), self.commands().into_bytes()];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}

/// Rejects a pattern that contains whitespace, because whitespace separates rules.
fn without_whitespace(pattern: Bytes) -> Result<Bytes, RuleError> {
    if has_whitespace(&pattern) { Err(RuleError::Syntax) } else { Ok(pattern) }
}

/// Whether a name or pattern contains a byte that would break a line of an ACL file.
#[must_use]
pub fn has_whitespace(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}

/// Validates a rule's command name. A `+` rule may also fix the first argument (`+select|0`) if the
/// command has no subcommands.
fn check_command(input: &[u8], allows: bool) -> Result<(), RuleError> {
    let input = std::str::from_utf8(input).map_err(|_| RuleError::Unknown)?.to_lowercase();
    if names::is_known(&input) {
        return Ok(());
    }
    let (command, argument) = input.rsplit_once('|').ok_or(RuleError::Unknown)?;
    match () {
        () if !allows || !names::is_known(command) => Err(RuleError::Unknown),
        () if command.contains('|') => Err(RuleError::OfSubcommand),
        () if argument.is_empty() || has_whitespace(argument.as_bytes()) => Err(RuleError::Syntax),
        () if names::subcommands(command).is_some() => Err(RuleError::Unknown),
        () => Ok(()),
    }
}
