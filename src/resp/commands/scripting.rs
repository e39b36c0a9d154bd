//! Scripting commands: `EVAL`, `EVALSHA`, `FCALL` and `SCRIPT`.

use super::{
    Action, Call, Executor, Failure, Frame, Spec, args,
    catalog::{
        change::{ChangeKind, change, detached},
        scripts,
    },
    data, help_reply,
    script_lookup::ScriptLookup,
    spec,
};
use crate::execute::acl;
use bytes::Bytes;
use simpledynamo_config::catalog::Catalog;
use simpledynamo_data::{
    commands::execution::{Execution, STEPS_OFFLOADED, Stop},
    dispatch::script,
};
use std::{rc::Rc, sync::Arc};
use tokio::task::spawn_blocking;

const GROUP: &str = "scripting";
const FLAGS: &[&str] = &["noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys"];

pub(super) const COMMANDS: &[Spec] = &[
    spec::write("eval", -3, eval).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "2.6.0",
        "Executes a script.",
    ),
    spec::write("eval_ro", -3, eval).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Executes a read-only script.",
    ),
    spec::write("evalsha", -3, run_stored).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "2.6.0",
        "Executes a script by SHA-1.",
    ),
    spec::write("evalsha_ro", -3, run_stored).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Executes a read-only script by SHA-1.",
    ),
    spec::write("fcall", -3, run_stored).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Calls a function.",
    ),
    spec::write("fcall_ro", -3, run_stored).keys(0, 0, 0).flags(FLAGS).about(
        GROUP,
        "7.0.0",
        "Calls a read-only function.",
    ),
    spec::container("script", SUBCOMMANDS).about(GROUP, "2.6.0", "Manages the script cache."),
];

const SUBCOMMANDS: &[Spec] = &[
    spec::noscript("script|load", 3, load).about(GROUP, "2.6.0", "Caches a script."),
    spec::noscript("script|exists", -3, exists).about(GROUP, "2.6.0", "Checks for cached scripts."),
    spec::noscript("script|flush", -2, flush).about(GROUP, "2.6.0", "Clears the script cache."),
    spec::noscript("script|kill", 2, kill).about(GROUP, "2.6.0", "Ends this node's long scripts."),
    spec::query("script|help", 2, help).about(GROUP, "5.0.0", "Lists the subcommands."),
];

fn eval(call: &mut Call<'_>) -> Result<Action, Failure> {
    let may_list = call.args.get(1).is_some_and(|text| call.shared.scripts.cache_eval(text));
    execute(call, call.kept_args(), may_list)
}

fn run_stored(call: &mut Call<'_>) -> Result<Action, Failure> {
    let mut args = call.kept_args();
    let may_list = ScriptLookup::new(call.shared).resolve(call.spec.name, &mut args)?;
    execute(call, args, may_list)
}

fn execute(call: &Call<'_>, args: Vec<Bytes>, may_list: bool) -> Result<Action, Failure> {
    let args = acl::with_user_rules(&call.session.user, args);
    if !may_list {
        return data::named(call, args.into());
    }
    // Even in a concurrent pipeline, a listing must see the earlier writes.
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move { executor.execute(&args).await })))
}

fn load(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, text] = call.args else { return Err(call.wrong_arguments()) };
    let name = script::name_of(text);
    if call.shared.scripts.is_loaded(&name) {
        return Ok(Action::Reply(Frame::text(name)));
    }
    let is_large = match script::check(&mut Execution::new(call.context(), 0), text) {
        Ok(()) => false,
        Err(Stop::Error(text)) => return Err(text),
        Err(_) => true,
    };
    let (executor, text) = (Executor::of(call), Bytes::copy_from_slice(text));
    Ok(detached(async move {
        if is_large {
            check_large(&executor, &text).await?;
        }
        // A client must be able to run scripts on the keys that have a quorum, even if the catalog
        // has none. Other nodes then reply `NOSCRIPT`, which clients handle.
        let shared = &executor.shared;
        if scripts::store(shared, &name, &text).await.is_ok() {
            shared.scripts.load(&text);
        } else {
            shared.scripts.cache_eval(&text);
        }
        Ok(Frame::text(name))
    }))
}

/// Compiles a large script on another thread, so that it does not stall other requests.
async fn check_large(executor: &Executor, text: &Bytes) -> Result<(), Failure> {
    let scripts = &executor.shared.scripts;
    let guard = Arc::clone(&scripts.compiling).lock_owned().await;
    let (context, copy) = (executor.shared.context(), text.clone());
    let checked = spawn_blocking(move || {
        let _guard = guard;
        script::check(&mut Execution::new(context, 0).with_steps(STEPS_OFFLOADED), &copy)
    });
    match checked.await {
        Ok(Ok(())) => Ok(()),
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
    let shared = Rc::clone(call.shared);
    let edit = |catalog: &mut Catalog| {
        catalog.script_generation += 1;
        Ok(Frame::Ok)
    };
    Ok(detached(async move { change(&shared, ChangeKind::Other, edit).await }))
}

pub(super) fn kill(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.shared.transactions.kill_scripts() {
        return Ok(Action::Reply(Frame::Ok));
    }
    Err("NOTBUSY No scripts in execution right now.".into())
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = ["EXISTS <sha1> [<sha1> ...]", "FLUSH [ASYNC|SYNC]", "KILL", "LOAD <script>"];
    help_reply("SCRIPT", &lines)
}
