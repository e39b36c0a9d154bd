//! The error type of subcommands.

use crate::{
    common::{out, printable::printable_lines, program_name},
    config::ConfigError,
    server::ServeError,
};
use std::{fmt, io, process::ExitCode};

/// An error message for the user, with its exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    code: u8,
    /// Standard output was closed by its reader, so the error is not printed.
    pub(crate) output_closed: bool,
    message: String,
}

impl Failure {
    /// A runtime failure: exit code 1.
    pub(crate) fn new(message: impl Into<String>) -> Failure {
        Failure { code: 1, output_closed: false, message: message.into() }
    }

    /// A usage or configuration error: exit code 2.
    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure { code: 2, output_closed: false, message: message.into() }
    }

    /// An exit code without a message, for a result that has already been printed.
    pub(crate) fn silent(code: u8) -> Failure {
        Failure::new("").with_code(code)
    }

    pub(crate) fn with_code(self, code: u8) -> Failure {
        Failure { code, ..self }
    }

    pub(crate) fn print(&self) {
        if !self.output_closed && !self.message.is_empty() {
            // The message may quote a file or a node's reply.
            out::error(printable_lines(&program_name::in_hints(&self.message)));
        }
    }

    pub(crate) fn code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(f)
    }
}

impl std::error::Error for Failure {}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Failure {
        Failure::usage(error.to_string())
    }
}

impl From<ServeError> for Failure {
    fn from(error: ServeError) -> Failure {
        match error {
            ServeError::Config(error) => error.into(),
            ServeError::DiskFull { .. }
            | ServeError::NeedsRestart(_)
            | ServeError::Removed { .. }
            | ServeError::Other(_) => Failure::new(error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let inner = error.get_ref();
        let output_closed = inner.is_some_and(|inner| inner.is::<out::OutputClosed>());
        Failure { output_closed, ..Failure::new(format!("input or output failed: {error}")) }
    }
}
