//! The shebang line of a script: `#!lua flags=…`.
//!
//! The internal option `function=NAME` marks the script as a function library, and names the
//! function to call. With an empty name, the script returns what the library registers.

use crate::common::args::{self, Failure};

/// The only flag that matters here. The others concern `maxmemory`, stale replicas and hash slots.
const NO_WRITES: &[u8] = b"no-writes";
const FLAGS: [&[u8]; 5] =
    [NO_WRITES, b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shebang<'a> {
    /// The length of the line. It excludes the newline, so that later line numbers stay correct.
    pub(super) length: usize,
    /// `None` if the script has no shebang.
    pub(super) may_write: Option<bool>,
    pub(super) function: Option<&'a [u8]>,
}

impl Shebang<'_> {
    pub(super) fn of(script: &[u8]) -> Result<Shebang<'_>, Failure> {
        if !script.starts_with(b"#!") {
            return Ok(Shebang::default());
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
        let (mut may_write, mut function) = (true, None);
        for word in words {
            if let Some(name) = word.strip_prefix(b"function=") {
                function = Some(name);
                continue;
            }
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
        Ok(Shebang { length, may_write: Some(may_write), function })
    }
}
