//! The node's log: one line per event, with time, level and node id.
//!
//! Lines go to standard error, colored only on a terminal: `2026-01-31T12:00:00.123Z INFO  5554
//! crate::server: clients on 127.0.0.1:11108`. A line costs 6 to 7 µs, so nothing is logged per
//! request at level info. Libraries log at warn and above, unless `RUST_LOG` asks for more.
//!
//! `RUST_LOG=flow=debug` adds a line per message, with the message's own time in microseconds.
//!
//! Control characters are escaped, so that remote input cannot forge log lines.

use crate::common::{date::utc, log_file::LogFile, printable::printable};
use env_logger::Target;
use log::LevelFilter;
use simpledynamo_actors::flow::LOG_TARGET;
use simpledynamo_protocol::ring::NodeId;
use std::{io::Write, path::Path, sync::OnceLock};

/// Set if this process logs to a file that it rotates.
static FILE: OnceLock<Option<LogFile>> = OnceLock::new();

/// Initializes logging for node `id`, whose log file would be `path`. `RUST_LOG` overrides `level`.
/// Only the first call in a process has an effect.
pub fn init(level: LevelFilter, id: NodeId, path: &Path) {
    let mut builder = env_logger::Builder::new();
    // Libraries are noisy at info, so only the "simpledynamo" crates log below warn.
    if is_set_by_environment() {
        builder.filter_level(level.min(LevelFilter::Warn)).filter_module("simpledynamo", level);
        builder.parse_default_env();
    } else {
        // Let all levels through here. `log::max_level` filters instead, because it can change at
        // run time.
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
    // Fails if a logger is already set, as in a test that starts several nodes.
    if builder.try_init().is_ok() {
        set_level(level);
    }
    if !log::log_enabled!(target: LOG_TARGET, log::Level::Debug) {
        log::debug!("RUST_LOG=flow=debug logs each message, and `dynamo flow` draws a request");
    }
}

/// Splits the log text about an actor message into its leading time, formatted as a timestamp, and
/// the rest.
fn split_time(text: &str) -> Option<(String, &str)> {
    let (micros, rest) = text.split_once(' ')?;
    Some((utc(micros.parse().ok()?).replace(" UTC", "Z").replace(' ', "T"), rest))
}

/// Whether a log line describes a message between actors, as `RUST_LOG=flow=debug` enables.
pub(crate) fn is_message_line(line: &str) -> bool {
    line.split_whitespace().nth(3).and_then(|target| target.strip_suffix(':')) == Some(LOG_TARGET)
}

pub(crate) fn is_set_by_environment() -> bool {
    std::env::var_os("RUST_LOG").is_some()
}

/// Changes the log level. Returns false if `RUST_LOG` overrides it.
pub(crate) fn set_level(level: LevelFilter) -> bool {
    let may_change = !is_set_by_environment();
    if may_change {
        log::set_max_level(level);
    }
    may_change
}

/// Reopens the log file, if there is one. On error, logging continues to the old file.
pub fn reopen() -> std::io::Result<()> {
    FILE.get().and_then(Option::as_ref).map_or(Ok(()), LogFile::reopen)
}
