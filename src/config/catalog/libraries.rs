//! Function libraries (`FUNCTION LOAD`), and their translation to scripts.
//!
//! `FCALL` runs as an `EVAL` of the library with the shebang option `function=NAME`, so the node
//! that executes it needs no catalog.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_data::{
    commands::execution::{Execution, STEPS_OFFLOADED, Stop},
    common::args::{self, Failure},
    dispatch::script,
    frame::Frame,
    operation::Context,
};
use std::collections::{BTreeMap, BTreeSet};

/// The budget of a library's top-level code: about half a second, as in Redis.
const LOAD_STEPS: u64 = STEPS_OFFLOADED / 2;
const NO_WRITES: &str = "no-writes";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Library {
    pub name: String,
    pub code: Vec<u8>,
    /// By lowercase name, because `FCALL` ignores case.
    pub functions: BTreeMap<String, LibraryFunction>,
    /// Whether the code may call `KEYS` or `SCAN`.
    pub may_list: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LibraryFunction {
    pub name: String,
    pub description: Option<Vec<u8>>,
    pub flags: Vec<String>,
}

/// All libraries, by name.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Libraries(pub BTreeMap<String, Library>);

impl Libraries {
    pub fn find(&self, name: &[u8]) -> Option<(&Library, &LibraryFunction)> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        self.0.values().find_map(|library| Some((library, library.functions.get(&name)?)))
    }

    /// Adds libraries. After an error, `self` must be discarded.
    pub fn add(&mut self, new: &[Library], replace: bool) -> Result<(), Failure> {
        for library in new {
            if self.0.insert(library.name.clone(), library.clone()).is_some() && !replace {
                return Err(format!("ERR Library {} already exists", library.name).into());
            }
        }
        let mut names = BTreeSet::new();
        let mut functions = self.0.values().flat_map(|library| &library.functions);
        match functions.find(|(name, _)| !names.insert(*name)) {
            Some((_, twice)) => Err(format!("ERR Function {} already exists", twice.name).into()),
            None => Ok(()),
        }
    }
}

impl Library {
    /// Runs a library's top-level code to learn its functions. This may block for half a second.
    pub fn compile(code: &[u8], context: Context) -> Result<Library, Failure> {
        let name = name_in_header(code)?;
        let mut exec = Execution::new(context, 0).with_steps(LOAD_STEPS);
        let command = ["EVAL".into(), as_script(code, "function="), "0".into()];
        let registered = match exec.execute(&command) {
            Ok(Frame::Array(registered)) => registered,
            Ok(Frame::Error(text)) | Err(Stop::Error(text)) => return Err(text),
            _ => return Err("ERR Error registering functions: FUNCTION LOAD timeout".into()),
        };
        let functions = registered.iter().filter_map(LibraryFunction::of_reply);
        let functions: BTreeMap<_, _> =
            functions.map(|function| (function.name.to_ascii_lowercase(), function)).collect();
        if functions.is_empty() {
            return Err("ERR No functions registered".into());
        }
        Ok(Library { name, code: code.to_vec(), functions, may_list: script::may_list(code) })
    }

    /// The script that calls one of the library's functions.
    pub fn script_for(&self, function: &LibraryFunction) -> Bytes {
        let flags =
            if function.flags.iter().any(|flag| flag == NO_WRITES) { NO_WRITES } else { "" };
        as_script(&self.code, &format!("function={} flags={flags}", function.name))
    }
}

impl LibraryFunction {
    /// Parses the name, the description or nil, and the flags.
    fn of_reply(reply: &Frame) -> Option<LibraryFunction> {
        let bytes = |frame: &Frame| match frame {
            Frame::Bulk(value) => Some(value.to_vec()),
            _ => None,
        };
        let text = |frame: &Frame| String::from_utf8(bytes(frame)?).ok();
        let Frame::Array(parts) = reply else { return None };
        let [name, description, flags @ ..] = &parts[..] else { return None };
        let flags = flags.iter().filter_map(text).collect();
        Some(LibraryFunction { name: text(name)?, description: bytes(description), flags })
    }
}

/// Splits a library before the newline that ends its first line.
pub fn split_header(code: &[u8]) -> (&[u8], &[u8]) {
    code.split_at(code.iter().position(|byte| *byte == b'\n').unwrap_or(code.len()))
}

fn as_script(code: &[u8], options: &str) -> Bytes {
    [b"#!lua ", options.as_bytes(), split_header(code).1].concat().into()
}

/// Parses the first line, `#!lua name=NAME`. Errors have Redis's wording.
fn name_in_header(code: &[u8]) -> Result<String, Failure> {
    let (header, body) = split_header(code);
    let header = header.strip_prefix(b"#!").ok_or("ERR Missing library metadata")?;
    if body.is_empty() {
        return Err("ERR Invalid library metadata".into());
    }
    let mut words = header.split(u8::is_ascii_whitespace);
    let (engine, mut name) = (words.next().unwrap_or_default(), None);
    for word in words.filter(|word| !word.is_empty()) {
        let Some((_, value)) =
            word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="))
        else {
            return Err(format!("ERR Invalid metadata value given: {}", args::text(word)).into());
        };
        if name.replace(value).is_some() {
            return Err("ERR Invalid metadata value, name argument was given multiple times".into());
        }
    }
    let name = name.ok_or("ERR Library name was not given")?;
    let name = match name {
        [b'"', quoted @ .., b'"'] | [b'\'', quoted @ .., b'\''] => quoted,
        plain => plain,
    };
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err("ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long".into());
    }
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err(format!("ERR Engine '{}' not found", args::text(engine)).into());
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_header_is_parsed_or_refused(code in "#!(lua|name=|[ \n\"_aé=]){0,8}") {
            if let Ok(name) = name_in_header(code.as_bytes()) {
                prop_assert!(!name.is_empty() && code.contains(&name));
            }
        }
    }
}
