//! Script cache: the scripts that this node has received, by SHA-1 digest.
//!
//! Scripts from `SCRIPT LOAD` have their own cache, so a flood of `EVAL`s does not evict them. They
//! are also in the catalog's buckets. For any other unknown digest, `NOSCRIPT` makes client
//! libraries send the text.

use bytes::Bytes;
use simpledynamo_data::{common::args, dispatch::script};
use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};
use tokio::sync::Mutex;

/// The memory limit of one cache.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// The memory of a cached script in addition to its text.
const ENTRY_BYTES: usize = 256;

#[derive(Default)]
pub(crate) struct NodeScripts {
    loaded: RefCell<ScriptCache>,
    evaluated: RefCell<ScriptCache>,
    /// Held while a large script is compiled, which can take a core and 64 MiB.
    pub(crate) compiling: Arc<Mutex<()>>,
}

/// A cache with second-chance eviction: a script survives an eviction pass if it was used since the
/// previous pass.
#[derive(Default)]
struct ScriptCache {
    scripts: BTreeMap<String, CachedScript>,
    /// The next eviction candidate is at the front.
    queue: VecDeque<String>,
    bytes: usize,
}

#[derive(Clone)]
pub(crate) struct CachedScript {
    pub(crate) text: Bytes,
    pub(crate) may_list: bool,
    used: bool,
}

impl ScriptCache {
    fn get(&mut self, name: &str) -> Option<CachedScript> {
        let script = self.scripts.get_mut(name)?;
        script.used = true;
        Some(script.clone())
    }

    /// Caches a script, and returns whether it may call `KEYS` or `SCAN`.
    fn insert(&mut self, name: &str, text: &[u8]) -> bool {
        if let Some(cached) = self.get(name) {
            return cached.may_list;
        }
        self.bytes += text.len() + ENTRY_BYTES;
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.queue.pop_front()
        {
            if self.scripts.get_mut(&oldest).is_some_and(|script| std::mem::take(&mut script.used))
            {
                self.queue.push_back(oldest);
            } else if let Some(script) = self.scripts.remove(&oldest) {
                self.bytes -= script.text.len() + ENTRY_BYTES;
            }
        }
        self.queue.push_back(name.to_owned());
        let may_list = script::may_list(text);
        self.scripts.insert(
            name.to_owned(),
            CachedScript { text: Bytes::copy_from_slice(text), may_list, used: false },
        );
        may_list
    }
}

impl NodeScripts {
    pub(crate) fn is_loaded(&self, name: &str) -> bool {
        self.loaded.borrow_mut().get(name).is_some()
    }

    /// Caches a script of `SCRIPT LOAD`. Returns its digest.
    pub(crate) fn load(&self, text: &[u8]) -> String {
        let name = script::name_of(text);
        self.loaded.borrow_mut().insert(&name, text);
        name
    }

    /// Caches a script of `EVAL`, and returns whether it may call `KEYS` or `SCAN`.
    pub(crate) fn cache_eval(&self, text: &[u8]) -> bool {
        let name = script::name_of(text);
        match self.loaded.borrow_mut().get(&name) {
            Some(loaded) => loaded.may_list,
            None => self.evaluated.borrow_mut().insert(&name, text),
        }
    }

    /// The number of cached scripts, and their memory in bytes.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let (loaded, evaluated) = (self.loaded.borrow(), self.evaluated.borrow());
        (loaded.scripts.len() + evaluated.scripts.len(), loaded.bytes + evaluated.bytes)
    }

    pub(crate) fn clear(&self) {
        self.loaded.take();
        self.evaluated.take();
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<CachedScript> {
        let name = args::text(name).to_lowercase();
        let loaded = self.loaded.borrow_mut().get(&name);
        loaded.or_else(|| self.evaluated.borrow_mut().get(&name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_in_use_is_not_evicted() {
        let scripts = NodeScripts::default();
        let loaded = scripts.load(b"return 'loaded'");
        scripts.cache_eval(b"return 'in use'");
        scripts.cache_eval(b"return 'idle'");
        let [in_use, idle] = [&b"return 'in use'"[..], b"return 'idle'"].map(script::name_of);
        for number in 0..40 {
            scripts.cache_eval(&vec![number; BYTES_MAX / 16]);
            assert!(scripts.get(in_use.as_bytes()).is_some(), "after {number}");
        }
        assert!(scripts.get(loaded.as_bytes()).is_some());
        assert!(scripts.get(idle.as_bytes()).is_none());
        assert!(scripts.evaluated.borrow().bytes <= BYTES_MAX);
    }
}
