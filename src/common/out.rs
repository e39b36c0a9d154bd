//! Printing: colours only on a terminal and without `NO_COLOR`, which anstream decides.

use std::{
    error::Error,
    fmt::{self, Display},
    io::{self, IsTerminal, Write},
};

/// Bold, until [`PLAIN`].
pub(crate) const BOLD: &str = "\x1b[1m";
/// Green, until [`PLAIN`].
pub(crate) const GREEN: &str = "\x1b[32m";
/// Yellow, until [`PLAIN`].
pub(crate) const YELLOW: &str = "\x1b[33m";
/// Red, until [`PLAIN`].
pub(crate) const RED: &str = "\x1b[31m";
/// As before.
pub(crate) const PLAIN: &str = "\x1b[0m";

/// Whoever read the result has seen enough and is gone, as `grep -q` is after the first match.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NobodyReads;

impl Display for NobodyReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("nobody reads the result any more")
    }
}

impl Error for NobodyReads {}

/// Empties the screen; what follows begins at its top.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// A line of the result, on standard output. An error here is the command's failure;
/// [`NobodyReads`] is told apart from a connection that broke.
pub(crate) fn line(text: impl Display) -> io::Result<()> {
    let mut out = anstream::stdout();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => io::Error::new(io::ErrorKind::BrokenPipe, NobodyReads),
        _ => error,
    })
}

/// A line for the person at the terminal, on standard error. Where nobody can read it, work goes on.
pub(crate) fn note(text: impl Display) {
    let _ = writeln!(anstream::stderr(), "{text}");
}

/// Why the command failed.
pub(crate) fn error(text: impl Display) {
    note(format!("{RED}{BOLD}error:{PLAIN} {text}"));
}

/// A line that the next one overwrites; only on a terminal.
pub(crate) fn progress(text: impl Display) {
    if io::stderr().is_terminal() {
        let _ = write!(anstream::stderr(), "\r\x1b[K{text}");
        let _ = io::stderr().flush();
    }
}

/// A line about long work where there is no terminal to write it anew on.
pub(crate) fn progress_line(text: impl Display) {
    if !io::stderr().is_terminal() {
        note(text);
    }
}
