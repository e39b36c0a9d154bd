//! Process utilities: logger, log file, pid file, file permissions and terminal output.

pub mod date;
pub mod log_file;
pub mod log_line;
pub mod logger;
pub mod out;
pub mod permissions;
pub mod pidfile;
pub mod plural;
pub mod printable;
pub mod program_name;
