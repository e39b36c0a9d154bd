//! Script compilation: the only path to Lua's parser, also for `loadstring`.
//!
//! - Only text is accepted, because the interpreter trusts bytecode.
//! - The parser of Lua 5.1.5 does not protect the chunk's name from the garbage collector
//!   (CVE-2025-49844). Here the name stays on the stack, and the collector is stopped while the
//!   parser runs.
//! - The parser takes quadratic time for some input, so it gets the text in pieces, and each piece
//!   is charged.

use super::{budget::Budget, errors};
use mlua::{Function, Lua, LuaString, Table, Value};

/// The bytes of source text that the parser receives at a time.
const PIECE_BYTES: usize = 256;
/// A chunk's name is truncated to this length. Error messages show even less of it.
const NAME_BYTES_MAX: usize = 128;
/// The first byte of bytecode.
const BYTECODE: u8 = 0x1b;

/// Lua's `load`, and the globals of the functions that it compiles.
#[derive(Clone)]
pub(super) struct Compiler {
    pub(super) load: Function,
    pub(super) globals: Table,
}

impl Compiler {
    /// Returns the compiled function, or the syntax error.
    pub(super) fn compile(
        &self,
        lua: &Lua,
        budget: &Budget,
        text: &[u8],
        name: &[u8],
    ) -> mlua::Result<Result<Function, LuaString>> {
        if text.first() == Some(&BYTECODE) {
            return lua.create_string("attempt to load chunk with wrong mode").map(Err);
        }
        // Lua's parser interns the chunk name only up to its first zero byte. If the name is cut
        // there, the interned string is the one on Lua's stack, so the collector cannot free it
        // during parsing.
        let name: Vec<u8> =
            name.iter().copied().take_while(|byte| *byte != 0).take(NAME_BYTES_MAX).collect();
        let name = lua.create_string(name)?;
        let mut pieces = text.chunks(PIECE_BYTES);
        lua.gc_stop();
        let loaded = lua.scope(|scope| {
            let reader = scope.create_function_mut(|lua, ()| {
                let Some(piece) = pieces.next() else { return Ok(None) };
                budget.spend(piece.len() as u64)?;
                lua.create_string(piece).map(Some)
            })?;
            self.load.call::<(Option<Function>, Value)>((reader, name))
        });
        lua.gc_restart();
        match loaded? {
            (Some(function), _) => {
                function.set_environment(self.globals.clone())?;
                Ok(Ok(function))
            }
            (None, reason) => lua.unpack(errors::caught(lua, budget, reason, None)?).map(Err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A use after free of the chunk name rarely changes a result. A stub for `load` therefore
    /// checks both precautions directly: the name has no zero byte, and the collector is stopped.
    #[test]
    fn the_parser_gets_a_name_without_zeros_while_the_collector_is_stopped() {
        let (lua, budget) = (Lua::new(), Budget::new());
        let stub = "local before = gcinfo() for i = 1, 2e4 do local t = {i, i, i, i} end
            return nil, select(2, ...) .. ':' .. tostring(gcinfo() - before > 1000)";
        let load = lua.load(stub).into_function().unwrap();
        budget.reset(&lua, u32::MAX.into(), usize::MAX).unwrap();
        let compiler = Compiler { load, globals: lua.globals() };
        let report = compiler.compile(&lua, &budget, b"", b"=name\0tail").unwrap().unwrap_err();
        assert_eq!(report, "=name:true");
    }
}
