//! Process utilities: logger, log file, pid file, file permissions and terminal output.

pub mod date;
pub mod log_file;
pub(crate) mod log_line;
pub mod logger;
pub(crate) mod out;
pub mod permissions;
pub mod pidfile;
pub(crate) mod plural;
pub mod printable;
pub(crate) mod program_name;
