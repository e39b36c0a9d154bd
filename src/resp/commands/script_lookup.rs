//! Script lookup: rewrites `EVALSHA` and `FCALL` as `EVAL`. All calls of a script share its text.

use super::{Failure, args};
use crate::state::{Shared, transaction::QueuedCommand};
use bytes::Bytes;
use simpledynamo_data::{dispatch::script, refused_in_exec};
use std::collections::{BTreeMap, btree_map::Entry};

/// The limit on the code of a transaction's functions, each of which has a copy of its library.
const FUNCTION_BYTES_MAX: usize = 64 << 20;
const TOO_MANY_FUNCTIONS: Failure = Failure::Borrowed(
    "EXECABORT Transaction discarded because the libraries of its different functions exceed 64 MiB.",
);

/// The node's scripts, as the earlier commands of a transaction have changed them.
pub(super) struct ScriptLookup<'a> {
    shared: &'a Shared,
    is_flushed: bool,
    /// The text of each digest.
    added: BTreeMap<String, Bytes>,
    functions: BTreeMap<String, Bytes>,
    function_bytes: usize,
}

impl ScriptLookup<'_> {
    pub(super) fn new(shared: &Shared) -> ScriptLookup<'_> {
        ScriptLookup {
            shared,
            is_flushed: false,
            added: BTreeMap::new(),
            functions: BTreeMap::new(),
            function_bytes: 0,
        }
    }

    /// Rewrites the calls of a transaction. Returns the scripts that it adds to the cache.
    pub(super) fn resolve_all(
        mut self,
        queued: &mut [QueuedCommand],
    ) -> Result<Vec<Bytes>, Failure> {
        for QueuedCommand { spec, args } in queued {
            match (spec.name, &args[..]) {
                ("evalsha" | "evalsha_ro" | "fcall" | "fcall_ro", _) => {
                    if let Err(text) = self.resolve(spec.name, args) {
                        *args = refused_in_exec(text.into());
                    }
                }
                ("eval" | "eval_ro", [_, text, ..]) | ("script|load", [_, _, text]) => {
                    self.added.insert(script::name_of(text), text.clone());
                }
                ("script|flush", _) => {
                    self.is_flushed = true;
                    self.added.clear();
                }
                _ => {}
            }
            if self.function_bytes > FUNCTION_BYTES_MAX {
                return Err(TOO_MANY_FUNCTIONS);
            }
        }
        Ok(self.added.into_values().collect())
    }

    /// Rewrites one call. Returns whether its script may call `KEYS` or `SCAN`.
    pub(super) fn resolve(&mut self, command: &str, args: &mut [Bytes]) -> Result<bool, Failure> {
        let [verb, name, count, ..] = args else { return Err(args::wrong_arguments(command)) };
        let (text, may_list) = if command.starts_with("fcall") {
            let function = self.function(name).ok_or("ERR Function not found")?;
            args::integer(count).ok_or("ERR Bad number of keys provided")?;
            function
        } else {
            self.script(name).ok_or("NOSCRIPT No matching script. Please use EVAL.")?
        };
        *verb = if command.ends_with("_ro") { "EVAL_RO" } else { "EVAL" }.into();
        *name = text;
        Ok(may_list)
    }

    fn function(&mut self, name: &[u8]) -> Option<(Bytes, bool)> {
        let catalog = self.shared.catalog.get();
        let (library, function) = catalog.libraries.find(name)?;
        let text = match self.functions.entry(function.name.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(entry) => {
                let text = library.script_for(function);
                self.function_bytes += text.len();
                entry.insert(text)
            }
        };
        Some((text.clone(), library.may_list))
    }

    fn script(&self, digest: &[u8]) -> Option<(Bytes, bool)> {
        if !self.added.is_empty()
            && let Some(text) = self.added.get(&args::text(digest).to_lowercase())
        {
            return Some((text.clone(), true));
        }
        let cached = self.shared.scripts.get(digest).filter(|_| !self.is_flushed)?;
        Some((cached.text, cached.may_list))
    }
}
