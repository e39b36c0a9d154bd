//! The Lua library `cjson`, as in Redis's version 2.1.0.
//!
//! The parser and the writer are custom, because Lua strings need not be valid UTF-8.

mod decode;
mod encode;
mod settings;

pub(super) use settings::JsonSettings;

use super::{
    budget::Budget,
    library::{Library, LibraryCall},
};
use mlua::{Lua, Table, Value};
use std::{cell::Cell, rc::Rc};

/// Steps for creating the functions of an instance.
const INSTANCE_STEPS: u64 = 2_000;

/// Creates an instance of the library, whose functions share `settings`.
pub(super) fn library(
    lua: &Lua,
    budget: &Rc<Budget>,
    settings: &Rc<Cell<JsonSettings>>,
) -> mlua::Result<Table> {
    let cjson = Library::new(lua, budget)?;
    let own = Rc::clone(settings);
    cjson.add("encode", move |call| {
        call.lua.create_string(encode::encode(
            call.lua,
            only_argument(call)?,
            own.get(),
            call.budget,
        )?)
    })?;
    let own = Rc::clone(settings);
    cjson.add("decode", move |call| {
        only_argument(call)?;
        decode::decode(call.lua, &call.text(1)?, own.get(), call.budget)
    })?;
    cjson.add("new", |call| {
        call.budget.spend(INSTANCE_STEPS)?;
        library(call.lua, call.budget, &Rc::default())
    })?;
    settings::add_functions(&cjson, settings)?;
    cjson.table.raw_set("null", Value::NULL)?;
    cjson.table.raw_set("_NAME", "cjson")?;
    cjson.table.raw_set("_VERSION", "2.1.0")?;
    Ok(cjson.table)
}

fn only_argument<'a>(call: &'a LibraryCall<'_>) -> mlua::Result<&'a Value> {
    let only = call.arguments.front().filter(|_| call.arguments.len() == 1);
    only.ok_or_else(|| call.bad_argument(1, "expected 1 argument"))
}
