//! Why a command failed, for the person who called it.

use crate::{
    common::{out, printable::printable_lines},
    config::ConfigError,
    server::ServeError,
};
use std::{fmt, io, process::ExitCode};

/// Why a subcommand failed, for the person who called it.
#[derive(Debug)]
pub struct Failure {
    usage: bool,
    /// Whoever read the result is gone: there is nobody to tell.
    pub(crate) unread: bool,
    message: String,
}

impl Failure {
    /// Something failed: exit code 1.
    pub(crate) fn new(message: impl Into<String>) -> Failure {
        Failure { usage: false, unread: false, message: message.into() }
    }

    /// What was given cannot be used: exit code 2.
    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure { usage: true, unread: false, message: message.into() }
    }

    /// Prints it on standard error.
    pub fn tell(&self) {
        if !self.unread {
            // It may repeat what stands in a file or what a node said.
            out::error(printable_lines(&self.message));
        }
    }

    /// The exit code.
    #[must_use]
    pub fn code(&self) -> ExitCode {
        ExitCode::from(if self.usage { 2 } else { 1 })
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
            ServeError::NoRoom { .. } | ServeError::StartAgain(_) | ServeError::Other(_) => {
                Failure::new(error.to_string())
            }
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let inner = error.get_ref();
        let unread = inner.is_some_and(|inner| inner.is::<out::NobodyReads>());
        Failure { unread, ..Failure::new(format!("input or output failed: {error}")) }
    }
}
