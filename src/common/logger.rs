//! The log for people: one line an event, with time, level and node.
//!
//! `2026-01-31T12:00:00.123Z INFO  5554 crate::server: clients on 127.0.0.1:11108`, to
//! standard error; colours only on a terminal. A record costs 6 to 7 µs, so nothing is logged per
//! request at level info. Libraries log from level warn on; `RUST_LOG` can ask for more.
//!
//! `RUST_LOG=flow=debug` adds a line for each message. Such a line has the time of its message, in microseconds.
//!
//! A record is one line whatever strangers put into it: control characters are escaped.

use crate::common::{date::utc, log_file::LogFile, printable::printable};
use env_logger::Target;
use log::LevelFilter;
use simpledynamo_actors::flow::LOG_TARGET;
use simpledynamo_protocol::ring::NodeId;
use std::{io::Write, path::Path, sync::OnceLock};

/// Where this process logs to, if that is a file of its own.
static FILE: OnceLock<Option<LogFile>> = OnceLock::new();

/// Starts the log of one node, whose own file would be `path`. `RUST_LOG` wins over `level`. The first call of a
/// process counts.
pub fn init(level: LevelFilter, id: NodeId, path: &Path) {
    let mut builder = env_logger::Builder::new();
    // Libraries tell of their inner life at info; of this program's, "simpledynamo" is the prefix.
    if is_set_by_environment() {
        builder.filter_level(level.min(LevelFilter::Warn)).filter_module("simpledynamo", level);
        builder.parse_default_env();
    } else {
        // What comes so far is bounded by the level of the process, which may change.
        builder.filter_level(LevelFilter::Warn).filter_module("simpledynamo", LevelFilter::Trace);
    }
    builder.format(move |to, record| {
        let level = record.level();
        let style = to.default_level_style(level);
        let target = record.target();
        let text = record.args().to_string();
        let (time, text) = match split_time(&text).filter(|_| target == LOG_TARGET) {
            Some(split) => split,
            None => (to.timestamp_millis().to_string(), text.as_str()),
        };
        writeln!(to, "{time} {style}{level:<5}{style:#} {id} {target}: {}", printable(text))
    });
    if let Some(file) = FILE.get_or_init(|| LogFile::of_process(path)) {
        builder.target(Target::Pipe(Box::new(file)));
    }
    // Err: a logger is there already, as in a test that starts several nodes.
    if builder.try_init().is_ok() {
        set_level(level);
    }
    if !log::log_enabled!(target: LOG_TARGET, log::Level::Debug) {
        log::debug!("RUST_LOG=flow=debug logs each message, and `dynamo flow` draws a request");
    }
}

/// The time that a line of the message log starts with, as a timestamp, and the rest of the line.
fn split_time(text: &str) -> Option<(String, &str)> {
    let (micros, rest) = text.split_once(' ')?;
    Some((utc(micros.parse().ok()?).replace(" UTC", "Z").replace(' ', "T"), rest))
}

/// Whether a line of a log file belongs to the message log.
pub(crate) fn is_message_line(line: &str) -> bool {
    line.split_whitespace().nth(3).and_then(|target| target.strip_suffix(':')) == Some(LOG_TARGET)
}

/// Whether `RUST_LOG` decides what is logged.
pub(crate) fn is_set_by_environment() -> bool {
    std::env::var_os("RUST_LOG").is_some()
}

/// From now on the log says so much. Returns whether it does: `RUST_LOG` wins.
pub(crate) fn set_level(level: LevelFilter) -> bool {
    let may_change = !is_set_by_environment();
    if may_change {
        log::set_max_level(level);
    }
    may_change
}

/// Opens the log anew, if it is a file of this process.
///
/// # Errors
/// The file system's; the log goes on where it was.
pub fn reopen() -> std::io::Result<()> {
    FILE.get().and_then(Option::as_ref).map_or(Ok(()), LogFile::reopen)
}
