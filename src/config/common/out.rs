//! Terminal output. anstream strips colors unless the output is a terminal and `NO_COLOR` is unset.

use crate::common::program_name;
use std::{
    error::Error,
    fmt::{self, Display},
    io::{self, IsTerminal, Write},
};

pub const BOLD: &str = "\x1b[1m";
pub const GREEN: &str = "\x1b[32m";
pub const YELLOW: &str = "\x1b[33m";
pub const RED: &str = "\x1b[31m";
/// Resets color and weight.
pub const PLAIN: &str = "\x1b[0m";

/// The reader of standard output has closed the pipe, as `grep -q` does after the first match.
#[derive(Clone, Copy, Debug)]
pub struct OutputClosed;

impl Display for OutputClosed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("standard output is closed")
    }
}

impl Error for OutputClosed {}

/// Clears the screen and moves the cursor to the top.
pub const CLEAR: &str = "\x1b[H\x1b[2J";

/// Prints a result line on standard output. A closed pipe is reported as [`OutputClosed`], to
/// distinguish it from a broken network connection.
pub fn line(text: impl Display) -> io::Result<()> {
    let mut out = anstream::stdout();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => io::Error::new(io::ErrorKind::BrokenPipe, OutputClosed),
        _ => error,
    })
}

/// Prints a line on standard error, and ignores write errors.
pub fn note(text: impl Display) {
    let _ = writeln!(anstream::stderr(), "{text}");
}

/// Prints a question on standard error, without a line break.
pub fn prompt(text: &str) {
    let _ = write!(anstream::stderr(), "{text}");
}

/// Prints a [`note`] that quotes a subcommand.
pub fn hint(text: &str) {
    note(program_name::in_hints(text));
}

pub fn error(text: impl Display) {
    note(format!("{RED}{BOLD}error:{PLAIN} {text}"));
}

/// Prints a progress line that the next one overwrites. Does nothing without a terminal.
pub fn progress(text: impl Display) {
    if io::stderr().is_terminal() {
        let _ = write!(anstream::stderr(), "\r\x1b[K{text}");
        let _ = io::stderr().flush();
    }
}

/// Prints a progress line only if standard error is not a terminal.
pub fn progress_line(text: impl Display) {
    if !io::stderr().is_terminal() {
        note(text);
    }
}
