//! The first line of a script, where it begins with `#!`: its language and what it may do.

use crate::common::args::{self, Failure};

/// What a script may say of itself. Only the first has a meaning here: no node is short of memory, stale, or without
/// some of the keys.
const NO_WRITES: &[u8] = b"no-writes";
const FLAGS: [&[u8]; 5] =
    [NO_WRITES, b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"];

/// What a script says of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ScriptHead {
    /// Bytes of the first line without its end, which keeps the numbers of the lines after it.
    pub(super) length: usize,
    /// None: the script does not say.
    pub(super) may_write: Option<bool>,
}

impl ScriptHead {
    /// Reads it; most scripts have none.
    pub(super) fn of(script: &[u8]) -> Result<ScriptHead, Failure> {
        if !script.starts_with(b"#!") {
            return Ok(ScriptHead::default());
        }
        let length = script.iter().position(|byte| *byte == b'\n');
        let length = length.ok_or("ERR Invalid script shebang")?;
        let line = script.get(..length).unwrap_or_default();
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let engine = words.next().unwrap_or_default();
        if engine != b"#!lua" {
            let engine = args::text(engine);
            return Err(format!("ERR Unexpected engine in script shebang: {engine}").into());
        }
        let mut may_write = true;
        for word in words {
            let Some(flags) = word.strip_prefix(b"flags=") else {
                let word = args::text(word);
                return Err(format!("ERR Unknown lua shebang option: {word}").into());
            };
            for flag in flags.split(|byte| *byte == b',').filter(|_| !flags.is_empty()) {
                if !FLAGS.contains(&flag) {
                    let flag = args::text(flag);
                    return Err(format!("ERR Unexpected flag in script shebang: {flag}").into());
                }
                may_write &= flag != NO_WRITES;
            }
        }
        Ok(ScriptHead { length, may_write: Some(may_write) })
    }
}
