//! `FUNCTION`: manages the cluster's function libraries. `scripting` has `FCALL`.
//!
//! A cluster client repeats a change at every primary, but the first one applies it for all nodes.
//! On the cluster port, a change whose result is already in place therefore succeeds.

use super::{
    Action, Call, Failure, Frame, Spec, args,
    catalog::change::{ChangeKind, change, detached},
    help_reply, reply, scripting, spec,
};
use crate::state::Shared;
use bytes::Bytes;
use simpledynamo_actors::messages::errors;
use simpledynamo_config::catalog::libraries::{Libraries, Library, LibraryFunction};
use simpledynamo_data::{common::glob, rdb};
use std::{rc::Rc, sync::Arc};

const GROUP: &str = "scripting";
const SINCE: &str = "7.0.0";
const WRITES: &[&str] = &["write", "noscript"];

pub(super) const COMMANDS: &[Spec] =
    &[spec::container("function", SUBCOMMANDS).about(GROUP, SINCE, "Manages function libraries.")];

#[rustfmt::skip]
const SUBCOMMANDS: &[Spec] = &[
    spec::keyless("function|load", -3, load).flags(WRITES).about(GROUP, SINCE, "Creates a library."),
    spec::keyless("function|delete", 3, delete).flags(WRITES).about(GROUP, SINCE, "Deletes a library."),
    spec::keyless("function|flush", -2, flush).flags(WRITES).about(GROUP, SINCE, "Deletes all libraries."),
    spec::keyless("function|restore", -3, restore).flags(WRITES).about(GROUP, SINCE, "Restores libraries."),
    spec::keyless("function|dump", 2, dump).flags(&["noscript"]).about(GROUP, SINCE, "Dumps all libraries."),
    spec::keyless("function|list", -2, list).flags(&["noscript"]).about(GROUP, SINCE, "Lists the libraries."),
    spec::noscript("function|stats", 2, stats).about(GROUP, SINCE, "Counts libraries and functions."),
    spec::noscript("function|kill", 2, scripting::kill).about(GROUP, SINCE, "Ends this node's long scripts."),
    spec::query("function|help", 2, help).about(GROUP, SINCE, "Lists the subcommands."),
];

fn too_many_arguments(call: &Call<'_>) -> Failure {
    let raw = call.args.get(1).map(|raw| args::text(raw)).unwrap_or_default();
    format!("ERR unknown subcommand or wrong number of arguments for '{raw}'. Try FUNCTION HELP.")
        .into()
}

/// Compiles `codes`, and passes the results to `edit` together with the cluster's libraries.
fn edit_libraries(
    call: &Call<'_>,
    codes: Vec<Bytes>,
    edit: impl Fn(&mut Libraries, &[Library]) -> Result<Frame, Failure> + 'static,
) -> Result<Action, Failure> {
    let shared = Rc::clone(call.shared);
    Ok(detached(async move {
        let mut new = Vec::new();
        for code in codes {
            new.push(compile(&shared, code).await?);
        }
        change(&shared, ChangeKind::Other, |catalog| edit(&mut catalog.libraries, &new)).await
    }))
}

/// Compiles a library on another thread, so that it does not stall other requests.
async fn compile(shared: &Shared, code: Bytes) -> Result<Library, Failure> {
    if let Some(known) = shared.catalog.get().libraries.0.values().find(|it| it.code == code) {
        return Ok(known.clone());
    }
    let guard = Arc::clone(&shared.scripts.compiling).lock_owned().await;
    let context = shared.context();
    let compiled = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        Library::compile(&code, context)
    });
    compiled.await.unwrap_or(Err(errors::STOPPING))
}

fn has_all(libraries: &Libraries, new: &[Library]) -> bool {
    new.iter().all(|library| libraries.0.get(&library.name) == Some(library))
}

fn load(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, options @ .., code] = call.args else { return Err(call.wrong_arguments()) };
    if let Some(unknown) = options.iter().find(|option| !args::is(option, "REPLACE")) {
        return Err(format!("ERR Unknown option given: {}", args::text(unknown)).into());
    }
    let replace = !options.is_empty();
    let may_repeat = call.session.endpoints.is_cluster_port();
    edit_libraries(call, vec![code.clone()], move |libraries, new| {
        let name = new.first().map(|library| library.name.clone()).unwrap_or_default();
        let replace = replace || (may_repeat && has_all(libraries, new));
        if !replace && libraries.0.contains_key(&name) {
            return Err(format!("ERR Library '{name}' already exists").into());
        }
        libraries.add(new, true).map(|()| Frame::text(name))
    })
}

fn delete(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name] = call.args else { return Err(call.wrong_arguments()) };
    let name = String::from_utf8_lossy(name).into_owned();
    let may_repeat = call.session.endpoints.is_cluster_port();
    edit_libraries(call, Vec::new(), move |libraries, _| {
        let is_deleted = libraries.0.remove(&name).is_some() || may_repeat;
        is_deleted.then_some(Frame::Ok).ok_or("ERR Library not found".into())
    })
}

fn flush(call: &mut Call<'_>) -> Result<Action, Failure> {
    match call.args {
        [_, _] => {}
        [_, _, how] if args::is(how, "SYNC") || args::is(how, "ASYNC") => {}
        [_, _, _] => return Err("ERR FUNCTION FLUSH only supports SYNC|ASYNC option".into()),
        _ => return Err(too_many_arguments(call)),
    }
    edit_libraries(call, Vec::new(), |libraries, _| {
        libraries.0.clear();
        Ok(Frame::Ok)
    })
}

fn restore(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (payload, policy) = match call.args {
        [_, _, payload] => (payload, &Bytes::from_static(b"APPEND")),
        [_, _, payload, policy] => (payload, policy),
        _ => return Err(too_many_arguments(call)),
    };
    let (flush, replace) = (args::is(policy, "FLUSH"), args::is(policy, "REPLACE"));
    if !flush && !replace && !args::is(policy, "APPEND") {
        return Err(
            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."
                .into(),
        );
    }
    let codes = rdb::restore_libraries(payload, call.shared.settings.limits.inline_bytes())?;
    let may_repeat = call.session.endpoints.is_cluster_port();
    edit_libraries(call, codes, move |libraries, new| {
        if flush {
            libraries.0.clear();
        }
        let replace = replace || (may_repeat && has_all(libraries, new));
        libraries.add(new, replace).map(|()| Frame::Ok)
    })
}

fn dump(call: &mut Call<'_>) -> Result<Action, Failure> {
    let catalog = call.shared.catalog.get();
    let codes = catalog.libraries.0.values().map(|library| &library.code[..]);
    reply(Frame::Bulk(rdb::dump_libraries(codes).into()))
}

fn list(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (mut with_code, mut pattern) = (false, None);
    let mut options = call.args.iter().skip(2);
    while let Some(option) = options.next() {
        if !with_code && args::is(option, "WITHCODE") {
            with_code = true;
        } else if pattern.is_none() && args::is(option, "LIBRARYNAME") {
            let given = options.next().ok_or("ERR library name argument was not given")?;
            glob::check_length(given.len())?;
            pattern = Some(given);
        } else {
            return Err(format!("ERR Unknown argument {}", args::text(option)).into());
        }
    }
    let describe = |library: &Library| {
        let mut fields = vec![
            ("library_name", Frame::text(library.name.clone())),
            ("engine", Frame::text("LUA")),
            (
                "functions",
                Frame::Array(library.functions.values().map(describe_function).collect()),
            ),
        ];
        fields.extend(with_code.then(|| ("library_code", Frame::bulk(&library.code))));
        Frame::Map(fields.into_iter().map(|(name, value)| (Frame::text(name), value)).collect())
    };
    let catalog = call.shared.catalog.get();
    let wanted = catalog.libraries.0.values().filter(|library| {
        pattern.is_none_or(|pattern| glob::matches(pattern, library.name.as_bytes(), true))
    });
    reply(Frame::Array(wanted.map(describe).collect()))
}

fn describe_function(function: &LibraryFunction) -> Frame {
    let flags = function.flags.iter().map(|flag| Frame::Status(flag.clone().into()));
    Frame::map([
        ("name", Frame::text(function.name.clone())),
        ("description", function.description.as_deref().map_or(Frame::Nil, Frame::bulk)),
        ("flags", Frame::Set(flags.collect())),
    ])
}

fn stats(call: &mut Call<'_>) -> Result<Action, Failure> {
    let catalog = call.shared.catalog.get();
    let libraries = &catalog.libraries.0;
    let functions = libraries.values().map(|library| library.functions.len()).sum();
    let counts = Frame::map([
        ("libraries_count", Frame::length(libraries.len())),
        ("functions_count", Frame::length(functions)),
    ]);
    reply(Frame::map([("running_script", Frame::Nil), ("engines", Frame::map([("LUA", counts)]))]))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    help_reply(
        "FUNCTION",
        &[
            "LOAD [REPLACE] <code> | DELETE <library> | FLUSH [ASYNC|SYNC]",
            "LIST [LIBRARYNAME <pattern>] [WITHCODE] | STATS | KILL",
            "DUMP | RESTORE <payload> [FLUSH|APPEND|REPLACE]",
        ],
    )
}
