//! Scripting commands: `EVAL`, `EVALSHA` and `SCRIPT`.

use super::{
    args::{self, Failure},
    data::{self, Executor, owned},
    dispatch::{self, Action, Call, Spec},
    frame::Frame,
    keys, permission,
};
use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::{Execution, STEPS_ALONE, Stop},
    common::glob,
    dispatch::script::{self, ListingRequest},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};
use tokio::{sync::Mutex, task::spawn_blocking};

/// The memory limit of one cache.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// The memory of a cached script in addition to its text.
const ENTRY_BYTES: usize = 256;
/// The limit on the patterns that one script may list keys for. It equals the limit on its keys.
const LISTINGS_MAX: usize = 1_024;
/// The memory limit for the key listings of one script.
const LISTED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The page size of a key listing.
const PAGE_ROWS: u32 = 1_000;
const GROUP: &str = "scripting";
const FLAGS: &[&str] = &["noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys"];

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("eval", -3, eval).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "2.6.0",
        "Executes a script.",
    ),
    Spec::write("eval_ro", -3, eval).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Executes a read-only script.",
    ),
    Spec::write("evalsha", -3, evalsha).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "2.6.0",
        "Executes a script by SHA-1.",
    ),
    Spec::write("evalsha_ro", -3, evalsha).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Executes a read-only script by SHA-1.",
    ),
    Spec::container("script", SUBCOMMANDS).about(GROUP, "2.6.0", "Manages the script cache."),
];

const SUBCOMMANDS: &[Spec] = &[
    Spec::own("script|load", 3, load).about(GROUP, "2.6.0", "Caches a script."),
    Spec::own("script|exists", -3, exists).about(
        GROUP,
        "2.6.0",
        "Checks which scripts are cached.",
    ),
    Spec::own("script|flush", -2, flush).about(GROUP, "2.6.0", "Clears the script cache."),
    Spec::own("script|kill", 2, kill).about(GROUP, "2.6.0", "Always replies NOTBUSY."),
    Spec::tells("script|help", 2, help).about(GROUP, "5.0.0", "Lists the subcommands."),
];

/// The cached scripts of a node, by SHA-1 digest.
#[derive(Default)]
pub(super) struct Scripts {
    loaded: RefCell<ScriptCache>,
    evaluated: RefCell<ScriptCache>,
    /// Held while a large script is compiled, which can take a core and 64 MiB.
    compiling: Arc<Mutex<()>>,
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
struct CachedScript {
    text: Bytes,
    may_list: bool,
    used: bool,
}

impl ScriptCache {
    fn get(&mut self, name: &str) -> Option<CachedScript> {
        let script = self.scripts.get_mut(name)?;
        script.used = true;
        Some(script.clone())
    }

    /// Returns whether the script may list keys.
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

impl Scripts {
    /// Caches a script of `SCRIPT LOAD`. Returns its digest.
    fn load(&self, text: &[u8]) -> String {
        let name = script::name_of(text);
        self.loaded.borrow_mut().insert(&name, text);
        name
    }

    /// Caches a script of `EVAL`. Returns whether it may list keys.
    fn keep(&self, text: &[u8]) -> bool {
        let name = script::name_of(text);
        match self.loaded.borrow_mut().get(&name) {
            Some(loaded) => loaded.may_list,
            None => self.evaluated.borrow_mut().insert(&name, text),
        }
    }

    fn get(&self, name: &[u8]) -> Option<CachedScript> {
        let name = args::text(name).to_lowercase();
        let loaded = self.loaded.borrow_mut().get(&name);
        loaded.or_else(|| self.evaluated.borrow_mut().get(&name))
    }
}

/// Rewrites an `EVALSHA` as an `EVAL` with the script's text. Returns `None` for other commands.
pub(super) fn with_text(call: &Call<'_>) -> Result<Option<Vec<Bytes>>, Failure> {
    if !call.spec.name.starts_with("evalsha") {
        return Ok(None);
    }
    resolve(call).map(|(args, _)| Some(args))
}

/// Returns the `EVAL` for an `EVALSHA`, and whether the script may list keys.
fn resolve(call: &Call<'_>) -> Result<(Vec<Bytes>, bool), Failure> {
    let eval = if call.spec.name == "evalsha" { "EVAL" } else { "EVAL_RO" };
    let cached = call.args.get(1).and_then(|name| call.shared.scripts.get(name));
    let cached = cached.ok_or("NOSCRIPT No matching script. Please use EVAL.")?;
    let mut args = owned(call.args);
    if let [name, script, ..] = &mut args[..] {
        (*name, *script) = (eval.into(), cached.text);
    }
    Ok((args, cached.may_list))
}

fn eval(call: &mut Call<'_>) -> Result<Action, Failure> {
    let may_list = call.args.get(1).is_some_and(|text| call.shared.scripts.keep(text));
    execute(call, owned(call.args), may_list)
}

fn evalsha(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (args, may_list) = resolve(call)?;
    execute(call, args, may_list)
}

fn execute(call: &Call<'_>, args: Vec<Bytes>, may_list: bool) -> Result<Action, Failure> {
    let args = permission::script_of(&call.session.user, args);
    // A single-key action replies straight to the client, so it cannot request a key listing.
    if !may_list && let Some(action) = data::on_one_key(call, &args) {
        return action;
    }
    let done = execute_with_listings(Executor::of(call), args);
    Ok(Action::Task(Box::pin(async { done.await.unwrap_or_else(Frame::Error) })))
}

/// Executes a script. Whenever it requests a key listing, fetches the keys and executes it again.
async fn execute_with_listings(hands: Executor, mut args: Vec<Bytes>) -> Result<Frame, Failure> {
    let (mut listings, mut bytes) = (0, 0);
    loop {
        let reply = hands.execute(&args).await;
        let Some(request) = ListingRequest::of(&reply) else { return Ok(reply) };
        listings += 1;
        if listings > LISTINGS_MAX {
            return Err(format!("ERR the script lists keys for more than {LISTINGS_MAX} patterns; the script had no effect").into());
        }
        let mut matcher = glob::Matcher::new(&request.pattern, false);
        let (mut names, mut from) = (Vec::new(), Some(0));
        while let Some(at) = from {
            let page = keys::page(&hands.shared.node, at, PAGE_ROWS).await?;
            let all = page.keys.iter().filter_map(|key| keys::name_in(request.database, key));
            for name in all.filter(|name| matcher.matches(name)) {
                bytes += name.len() + size_of::<Bytes>();
                names.push(Bytes::copy_from_slice(name));
            }
            if bytes > LISTED_BYTES_MAX {
                let most = LISTED_BYTES_MAX >> 20;
                return Err(format!("ERR the script lists more than {most} MiB of keys; the script had no effect. Use a narrower pattern, or SCAN outside the script").into());
            }
            from = page.next;
        }
        args = request.answer(&names, &args);
    }
}

fn load(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, text] = call.args else { return Err(call.wrong_arguments()) };
    match script::check(&mut Execution::new(call.context(), 0), text) {
        Ok(()) => Ok(Action::Reply(Frame::text(call.shared.scripts.load(text)))),
        Err(Stop::Error(text)) => Err(text),
        Err(_) => {
            let loaded = load_large(Executor::of(call), Bytes::copy_from_slice(text));
            Ok(Action::Task(Box::pin(async { loaded.await.unwrap_or_else(Frame::Error) })))
        }
    }
}

/// Compiles a large script on another thread, so that it does not stall other requests.
async fn load_large(hands: Executor, text: Bytes) -> Result<Frame, Failure> {
    let scripts = &hands.shared.scripts;
    let turn = Arc::clone(&scripts.compiling).lock_owned().await;
    let (context, copy) = (hands.context(), text.clone());
    let checked = spawn_blocking(move || {
        let _turn = turn;
        script::check(&mut Execution::new(context, 0).with_steps(STEPS_ALONE), &copy)
    });
    match checked.await {
        Ok(Ok(())) => Ok(Frame::text(scripts.load(&text))),
        Ok(Err(Stop::Error(text))) => Err(text),
        _ => Err("ERR the script takes too long to compile".into()),
    }
}

fn exists(call: &mut Call<'_>) -> Result<Action, Failure> {
    let names = call.args.iter().skip(2);
    let known = names.map(|name| Frame::flag(call.shared.scripts.get(name).is_some()));
    Ok(Action::Reply(Frame::Array(known.collect())))
}

fn flush(call: &mut Call<'_>) -> Result<Action, Failure> {
    match call.args {
        [_, _] => {}
        [_, _, how] if args::is(how, "SYNC") || args::is(how, "ASYNC") => {}
        _ => return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into()),
    }
    call.shared.scripts.loaded.take();
    call.shared.scripts.evaluated.take();
    Ok(Action::Reply(Frame::Ok))
}

fn kill(_: &mut Call<'_>) -> Result<Action, Failure> {
    Err("NOTBUSY No scripts in execution right now.".into())
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = ["EXISTS <sha1> [<sha1> ...]", "FLUSH [ASYNC|SYNC]", "KILL", "LOAD <script>"];
    dispatch::help("SCRIPT", &lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_in_use_is_not_evicted() {
        let scripts = Scripts::default();
        let loaded = scripts.load(b"return 'loaded'");
        scripts.keep(b"return 'in use'");
        scripts.keep(b"return 'idle'");
        let [in_use, idle] = [&b"return 'in use'"[..], b"return 'idle'"].map(script::name_of);
        for number in 0..40 {
            scripts.keep(&vec![number; BYTES_MAX / 16]);
            assert!(scripts.get(in_use.as_bytes()).is_some(), "after {number}");
        }
        assert!(scripts.get(loaded.as_bytes()).is_some());
        assert!(scripts.get(idle.as_bytes()).is_none());
        assert!(scripts.evaluated.borrow().bytes <= BYTES_MAX);
    }
}
