//! The interpreter: a Lua state with the sandbox (`prelude.lua`), the libraries and a cache of
//! compiled scripts.

use super::{
    bits,
    budget::{self, Budget, HOOK_STEPS, Halt, VALUE_STEPS},
    calls::{self, Commands},
    compile::Compiler,
    errors,
    json::{self, JsonSettings},
    library::Library,
    listing, msgpack,
    random::Random,
    redis,
    shebang::Shebang,
    strings, structs,
    throttle::{ScriptThrottle, THROTTLED},
    values::{self, ReplyBuilder},
};
use crate::{
    acl::ScriptUser,
    commands::execution::{
        CommandResult, Execution, KEY_MEMORY_MAX, OUTPUT_BYTES_MAX, STEPS_ON_THREAD, Stop,
    },
    frame::Frame,
};
use bytes::Bytes;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, RegistryKey, StdLib, Table, Value, VmState,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Instant,
};

/// The Redis version that scripts see.
const VERSION: (&str, i64) = ("7.2.0", 0x0007_0200);
/// The memory limit of a script on a shared thread. It bounds the length of strings, and thereby
/// the time that one Lua instruction can take.
const INLINE_MEMORY_BYTES: usize = 4 * 1024 * 1024;
/// The limits of the script cache: the number of scripts, and their source and code in bytes.
const COMPILED: (usize, usize) = (1_000, 16 * 1024 * 1024);

thread_local! {
    static INTERPRETER: RefCell<Option<Interpreter>> = const { RefCell::new(None) };
}

/// Calls `work` with this thread's interpreter. An offloaded execution (one on a dedicated
/// thread) has its own interpreter, so that its memory limit is independent of earlier scripts and
/// idle threads keep no memory.
pub(super) fn with<T>(
    exec: &mut Execution,
    work: impl FnOnce(&mut Interpreter, &mut Execution) -> Result<T, Stop>,
) -> Result<T, Stop> {
    let cached = if exec.is_offloaded() {
        exec.interpreter.take().and_then(|own| own.downcast().ok()).map(|own| *own)
    } else {
        INTERPRETER.take()
    };
    let interpreter = cached.map_or_else(Interpreter::new, Ok);
    let mut interpreter =
        interpreter.map_err(|error| format!("ERR cannot start the Lua interpreter: {error}"))?;
    let before = interpreter.lua.used_memory();
    let result = work(&mut interpreter, exec);
    // Collect now if the script left much garbage. The next script's limit is added to the memory
    // in use, so garbage would raise it.
    let is_small = interpreter.lua.used_memory() < before + INLINE_MEMORY_BYTES / 4;
    if exec.is_offloaded() {
        exec.interpreter = is_small.then(|| Box::new(interpreter) as _);
    } else if is_small || interpreter.collect().is_ok() {
        INTERPRETER.set(Some(interpreter));
    }
    result
}

/// State of the running script that library functions use.
#[derive(Default)]
struct ScriptState {
    /// Set by `redis.setresp(3)`.
    resp3: Rc<Cell<bool>>,
    /// The settings of the global `cjson`.
    json: Rc<Cell<JsonSettings>>,
    random: RefCell<Random>,
    /// `None` for a user with all permissions.
    user: RefCell<Option<Rc<ScriptUser>>>,
}

pub(super) struct Interpreter {
    lua: Lua,
    compiler: Compiler,
    execute: Function,
    /// The table in which KEYS and ARGV are set.
    globals: Table,
    /// The table in which `redis.call` and `redis.pcall` are set.
    redis: Table,
    /// Compiled scripts are stored in Lua's registry, because each `Function` handle would take one
    /// of the 8,000 stack slots that also hold the arguments of a command. The map's key is the
    /// length and the text, so that a lookup need not hash the text.
    compiled: BTreeMap<(usize, Bytes), RegistryKey>,
    compiled_bytes: usize,
    budget: Rc<Budget>,
    state: Rc<ScriptState>,
    throttle: ScriptThrottle,
}

impl Interpreter {
    fn new() -> mlua::Result<Interpreter> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let (budget, state) = (Rc::new(Budget::new()), Rc::<ScriptState>::default());
        let compiler = Compiler { load: lua.globals().get("load")?, globals: lua.create_table()? };
        let host = lua.create_table()?;
        host.set("environment", &compiler.globals)?;
        host.set("bit", bits::library(&lua, &budget)?)?;
        host.set("cjson", json::library(&lua, &budget, &state.json)?)?;
        host.set("cmsgpack", msgpack::library(&lua, &budget)?)?;
        host.set("struct", structs::library(&lua, &budget)?)?;
        host.set("string", strings::library(&lua, &budget)?)?;
        add_guards(&lua, &host, &budget, &compiler)?;
        host.set("redis", redis_library(&lua, &budget, &state)?)?;
        host.set("math", random_library(&lua, &budget, &state)?)?;
        host.set(
            "libraries",
            lua.load(include_str!("libraries.lua")).set_name("=libraries").into_function()?,
        )?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (execute, globals, redis) = prelude.call(&host)?;
        let own = Rc::clone(&budget);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(HOOK_STEPS), move |_, _| {
            own.spend(HOOK_STEPS.into())?;
            own.poll().map(|()| VmState::Continue)
        })?;
        let (compiled, compiled_bytes) = (BTreeMap::new(), 0);
        Ok(Interpreter {
            lua,
            compiler,
            execute,
            globals,
            redis,
            compiled,
            compiled_bytes,
            budget,
            state,
            throttle: ScriptThrottle::default(),
        })
    }

    /// Frees the memory of the last script.
    fn collect(&self) -> mlua::Result<()> {
        self.globals.raw_set("KEYS", false)?;
        self.globals.raw_set("ARGV", false)?;
        self.lua.gc_collect()
    }

    /// Compiles a script without running it.
    pub(super) fn check(&mut self, exec: &mut Execution, script: &Bytes) -> Result<(), Stop> {
        self.limited(exec, |interpreter, _| Ok(interpreter.compile(script)?.map(drop)))
    }

    pub(super) fn run(
        &mut self,
        exec: &mut Execution,
        script: &Bytes,
        arguments: (&[Bytes], &[Bytes]),
        read_only: bool,
    ) -> CommandResult {
        let mut stop = None;
        let done = self.limited(exec, |interpreter, exec| {
            let function = match interpreter.compile(script)? {
                Ok(function) => function,
                Err(stop) => return Ok(Err(stop)),
            };
            interpreter.state.resp3.set(false);
            interpreter.state.json.take();
            interpreter.state.random.replace(Random::new(exec.random() as u32));
            interpreter.state.user.replace(exec.user().cloned());
            let commands = RefCell::new(Commands::new(exec, &interpreter.budget, read_only));
            let name = Shebang::of(script).ok().and_then(|head| head.function);
            let ended = interpreter.execute((&function, name), arguments, &commands);
            stop = commands.into_inner().finish();
            if stop.is_some() {
                return Err(interpreter.budget.halt(Halt::Command));
            }
            interpreter.reply(exec, script, ended?).map(Ok)
        });
        stop.map_or(done, Err)
    }

    /// Runs `work` within the execution's budget, and charges the execution for it.
    fn limited<T>(
        &mut self,
        exec: &mut Execution,
        work: impl FnOnce(&mut Interpreter, &mut Execution) -> mlua::Result<Result<T, Stop>>,
    ) -> Result<T, Stop> {
        let is_throttled = self.throttle.is_active(Instant::now());
        let (steps, memory_max) = if exec.is_offloaded() {
            (exec.steps(), exec.element_memory_max().unwrap_or(0).max(budget::MEMORY_BYTES_MIN))
        } else if is_throttled {
            (exec.steps().min(THROTTLED.0), THROTTLED.1)
        } else {
            (exec.steps(), INLINE_MEMORY_BYTES)
        };
        let limit = self.budget.reset(&self.lua, steps, memory_max);
        self.budget.limit_steps(exec.counted_steps);
        self.budget.obey(exec.interrupt.clone());
        let result = limit.and_then(|()| work(self, exec));
        let result = self.lua.set_memory_limit(0).and(result);
        let cost = self.budget.cost();
        exec.spend(cost);
        exec.counted_steps = exec.counted_steps.saturating_sub(self.budget.spent());
        let halt = match (self.budget.halted(), result) {
            (Some(halt), _) => halt,
            (None, Ok(result)) => {
                STEPS_ON_THREAD.set(STEPS_ON_THREAD.get().wrapping_add(self.budget.spent()));
                return result;
            }
            (None, Err(error)) if errors::is_out_of_memory(&self.lua, &self.budget, &error) => {
                Halt::Memory
            }
            (None, Err(error)) => return Err(exec.abort(format!("ERR {error}").into())),
        };
        // While the thread is throttled, even ordinary scripts can exceed the reduced budget. Their
        // time does not count as wasted, or they would prolong the throttling.
        if halt != Halt::Command && !is_throttled {
            self.throttle.waste(budget::time_for(cost), Instant::now());
        }
        let (what, bytes) = match halt {
            Halt::Work | Halt::Command => return Err(Stop::Standalone),
            _ if !exec.is_offloaded() => return Err(Stop::Standalone),
            Halt::Memory => ("memory", self.budget.memory()),
            Halt::KeyMemory => ("memory for its keys", KEY_MEMORY_MAX),
            Halt::Output => ("memory for its writes and its reply", OUTPUT_BYTES_MAX),
        };
        let max = bytes >> 20;
        let text =
            format!("ERR the script needs more than {max} MiB of {what}, so it had no effect");
        Err(exec.abort(text.into()))
    }

    fn compile(&mut self, script: &Bytes) -> mlua::Result<Result<Function, Stop>> {
        let Interpreter { lua, budget, .. } = self;
        budget.spend_bytes(script.len())?;
        if let Some(function) = self.compiled.get(&(script.len(), script.clone())) {
            return lua.registry_value(function).map(Ok);
        }
        let head = match Shebang::of(script) {
            Ok(head) => head,
            Err(text) => return Ok(Err(text.into())),
        };
        let text = script.get(head.length..).unwrap_or_default();
        let (chunk, what) = match head.function {
            Some(_) => (errors::LIBRARY_CHUNK, "function"),
            None => (errors::SCRIPT_CHUNK, "script (new function)"),
        };
        let before = lua.used_memory();
        let function = match self.compiler.compile(lua, budget, text, chunk.as_bytes())? {
            Ok(function) => function,
            Err(reason) => {
                let reason = reason.to_string_lossy();
                return Ok(Err(format!("ERR Error compiling {what}: {reason}").into()));
            }
        };
        let bytes = script.len() + lua.used_memory().saturating_sub(before);
        if self.compiled.len() >= COMPILED.0 || self.compiled_bytes + bytes > COMPILED.1 {
            self.compiled.clear();
            self.compiled_bytes = 0;
            lua.expire_registry_values();
        }
        self.compiled_bytes += bytes;
        // Copy the script, because the argument shares the client's whole input buffer.
        let text = Bytes::copy_from_slice(script);
        self.compiled.insert((text.len(), text), lua.create_registry_value(&function)?);
        Ok(Ok(function))
    }

    /// Calls a script, or the named function of a library. Returns whether it succeeded, its result
    /// or error, and the error's line.
    fn execute(
        &self,
        (script, name): (&Function, Option<&[u8]>),
        (keys, values): (&[Bytes], &[Bytes]),
        commands: &RefCell<Commands<'_>>,
    ) -> mlua::Result<(bool, Value, Option<usize>)> {
        let to_lua = |lua: &Lua, reply: &Frame| {
            let convert = || values::to_lua(lua, reply, self.state.resp3.get(), &self.budget);
            match reply {
                Frame::Int(_) | Frame::Nil => convert(),
                _ => self.budget.convert(lua, reply.size(), convert),
            }
        };
        self.lua.scope(|scope| {
            let bytes = keys.iter().chain(values).map(|text| text.len() + 1).sum();
            self.budget.allow_for(&self.lua, || bytes)?;
            self.budget.convert(&self.lua, bytes, || {
                let call = scope.create_function(|lua, input| {
                    match commands.borrow_mut().call(lua, input)? {
                        Frame::Error(text) => Err(errors::error_reply(text)),
                        reply => to_lua(lua, &reply),
                    }
                })?;
                let pcall = scope.create_function(|lua, input| {
                    to_lua(lua, &commands.borrow_mut().call(lua, input)?)
                })?;
                self.redis.raw_set("call", call)?;
                self.redis.raw_set("pcall", pcall)?;
                self.globals.raw_set("KEYS", self.strings(keys)?)?;
                self.globals.raw_set("ARGV", self.strings(values)?)
            })?;
            self.execute.call((script, name.map(|name| self.lua.create_string(name)).transpose()?))
        })
    }

    fn reply(
        &self,
        exec: &mut Execution,
        script: &[u8],
        (ok, value, line): (bool, Value, Option<usize>),
    ) -> mlua::Result<Frame> {
        let mut builder = ReplyBuilder::new(&self.budget, self.state.resp3.get());
        let reply = if ok {
            self.budget.convert(&self.lua, 0, || builder.frame(&value, 0))?
        } else {
            let reason = errors::caught(&self.lua, &self.budget, value, line)?;
            errors::reply(&reason, line, script, &mut builder)?
        };
        // The script's writes stand. Change an error of its own that looks like the internal
        // request to list keys, or the caller would execute the script a second time.
        let reply = match reply {
            Frame::Error(text) if text.starts_with(listing::REQUEST_PREFIX) => {
                Frame::error(format!("ERR {text}"))
            }
            reply => reply,
        };
        if exec.count_output(builder.bytes) {
            Ok(reply)
        } else {
            Err(self.budget.halt(Halt::Output))
        }
    }

    fn strings(&self, all: &[Bytes]) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(all.len(), 0)?;
        for text in all {
            self.budget.spend(VALUE_STEPS)?;
            self.budget.spend_bytes(text.len())?;
            table.raw_push(self.lua.create_string(text)?)?;
        }
        Ok(table)
    }
}

/// Adds to the table `host` the functions with which `prelude.lua` enforces the script's budget.
fn add_guards(
    lua: &Lua,
    host: &Table,
    budget: &Rc<Budget>,
    compiler: &Compiler,
) -> mlua::Result<()> {
    host.set("caught", errors::catcher(lua, budget)?)?;
    host.set("line", lua.create_function(|lua, ()| Ok(errors::line(lua)))?)?;
    let own = Rc::clone(budget);
    let spend = move |_: &Lua, steps: f64| own.spend(steps as u64).and_then(|()| own.poll());
    host.set("spend", lua.create_function(spend)?)?;
    let (own, compiler) = (Rc::clone(budget), compiler.clone());
    let compile = move |lua: &Lua, (text, name): (LuaString, LuaString)| {
        Ok(match compiler.compile(lua, &own, &text.as_bytes(), &name.as_bytes())? {
            Ok(function) => (Some(function), None),
            Err(reason) => (None, Some(reason)),
        })
    };
    host.set("compile", lua.create_function(compile)?)
}

/// The members of the `redis` library that are written in Rust, except those that execute commands.
fn redis_library(lua: &Lua, budget: &Rc<Budget>, state: &Rc<ScriptState>) -> mlua::Result<Table> {
    let library = Library::new(lua, budget)?;
    library.table.set("REDIS_VERSION", VERSION.0)?;
    library.table.set("REDIS_VERSION_NUM", VERSION.1)?;
    redis::add_functions(&library, &state.resp3)?;
    let own = Rc::clone(state);
    library.add("acl_check_cmd", move |call| {
        calls::may_call(own.user.borrow().as_deref(), &call.arguments, call.budget)
    })?;
    Ok(library.table)
}

fn random_library(lua: &Lua, budget: &Rc<Budget>, state: &Rc<ScriptState>) -> mlua::Result<Table> {
    let library = Library::new(lua, budget)?;
    let own = Rc::clone(state);
    library.add("random", move |call| own.random.borrow_mut().random(call))?;
    let own = Rc::clone(state);
    library.add("randomseed", move |call| {
        own.random.replace(Random::new(call.int(1)?.cast_unsigned()));
        Ok(())
    })?;
    Ok(library.table)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::Context;
    use std::time::Duration;

    #[test]
    fn a_throttled_thread_grants_fewer_steps_and_adds_no_debt() {
        let mut interpreter = Interpreter::new().unwrap();
        let later = Instant::now() + Duration::from_secs(3_600);
        interpreter.throttle.waste(Duration::from_secs(1), later);
        let mut exec = Execution::new(Context::new(0, 0), 0);
        let script = Bytes::from("for _ = 1, 2e5 do end");
        assert_eq!(interpreter.run(&mut exec, &script, (&[], &[]), true), Err(Stop::Standalone));
        assert!(interpreter.budget.spent() <= THROTTLED.0 && interpreter.throttle.is_active(later));
    }
}
