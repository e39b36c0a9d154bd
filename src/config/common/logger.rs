//! The node's log: one line per event, with time, level and node id.
//!
//! Lines go to standard error, colored only on a terminal: `2026-01-31T12:00:00.123Z INFO  5554
//! simpledynamo::server: clients on 127.0.0.1:11108`. A line costs 6 to 7 µs, so none is logged per
//! request at level info. Libraries log at warn and above, unless `RUST_LOG` asks for more.
//!
//! A node inside a user's program writes the same lines to its own file (`init_embedded`).
//!
//! `RUST_LOG=flow=debug` adds a line per message, with the message's own time in microseconds.
//!
//! Control characters are escaped, so that remote input cannot forge log lines.

use crate::common::{
    date::utc,
    log_file::{EmbeddedLogFile, LogFile},
    printable::printable,
    program_name,
};
use env_logger::{Builder, Logger, Target, WriteStyle};
use log::{LevelFilter, Log, LogSink, Metadata, Record};
use simpledynamo_actors::flow::LOG_TARGET;
use simpledynamo_protocol::ring::NodeId;
use std::{
    io::{self, Write},
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

/// Set if this process logs to a file that it rotates.
static FILE: OnceLock<Option<LogFile>> = OnceLock::new();
/// Whether the process's logger is the one of [`init`].
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

/// Initializes logging for node `id`, whose log file would be `path`. `RUST_LOG` overrides `level`.
/// Only the first call in a process has an effect.
pub fn init(level: LevelFilter, id: NodeId, path: &Path) {
    let mut builder = builder(level, id);
    if let Some(file) = FILE.get_or_init(|| LogFile::of_process(path)) {
        builder.target(Target::Pipe(Box::new(file)));
    }
    // Fails if a user's program has installed its own logger.
    if builder.try_init().is_ok() {
        IS_INSTALLED.store(true, Relaxed);
        set_level(level);
    }
    if !log::log_enabled!(target: LOG_TARGET, log::Level::Debug) {
        log::debug!("RUST_LOG=flow=debug logs each message, and `dynamo flow` draws a request");
    }
}

/// Sends the lines of this thread, and of the threads that it starts for node `id`, to the file
/// `path`. The process's logger belongs to the user's program, and stays as it is.
pub fn init_embedded(level: LevelFilter, id: NodeId, path: &Path) {
    let file = EmbeddedLogFile::new(path);
    let target = Target::Pipe(Box::new(file.clone()));
    let logger = builder(level, id).target(target).write_style(WriteStyle::Never).build();
    let level = if is_set_by_environment() { logger.filter() } else { level };
    let sink = EmbeddedLog { logger, file, level: AtomicUsize::default() };
    sink.set_level(level);
    log::install(Arc::new(sink));
}

struct EmbeddedLog {
    logger: Logger,
    file: EmbeddedLogFile,
    /// A `LevelFilter`.
    level: AtomicUsize,
}

impl Log for EmbeddedLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() as usize <= self.level.load(Relaxed) && self.logger.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if self.enabled(record.metadata()) {
            self.logger.log(record);
        }
    }

    fn flush(&self) {}
}

impl LogSink for EmbeddedLog {
    fn set_level(&self, level: LevelFilter) {
        self.level.store(level as usize, Relaxed);
        log::raise_sink_level(level);
    }

    fn reopen(&self) -> io::Result<()> {
        self.file.reopen()
    }
}

/// The filter for the configured `level` and the value of `RUST_LOG`.
fn filter(level: LevelFilter, directives: Option<&str>) -> Builder {
    let mut builder = Builder::new();
    // Without directives, `log::max_level` filters instead, because it can change at run time.
    let level = if directives.is_some() { level } else { LevelFilter::Trace };
    let directives = directives.unwrap_or_default();
    // A module's level has precedence over a global one, so the defaults would override the user's.
    if !has_global_level(directives) {
        // Libraries are noisy at info, so only this project and the program itself log below warn.
        builder.filter_level(level.min(LevelFilter::Warn)).filter_module("simpledynamo", level);
        builder.filter_module(&program_name::get().replace('-', "_"), level);
        // With many processors, lsm-tree warns that filters may not fit its cache. The engine pins them.
        builder.filter_module("lsm_tree::tree", level.min(LevelFilter::Error));
    }
    builder.parse_filters(directives);
    builder
}

fn has_global_level(directives: &str) -> bool {
    let without_pattern = directives.split('/').next().unwrap_or_default();
    without_pattern.split(',').any(|directive| directive.trim().parse::<LevelFilter>().is_ok())
}

/// The filter and the format of a node's log.
fn builder(level: LevelFilter, id: NodeId) -> Builder {
    let directives = std::env::var_os("RUST_LOG").map(|it| it.into_string().unwrap_or_default());
    let mut builder = filter(level, directives.as_deref());
    if let Ok(style) = std::env::var("RUST_LOG_STYLE") {
        builder.parse_write_style(&style);
    }
    builder.format(move |to, record| {
        let level = record.level();
        let style = to.default_level_style(level);
        let target = record.target();
        let text = program_name::in_hints(&record.args().to_string());
        let (time, text) = match split_time(&text).filter(|_| target == LOG_TARGET) {
            Some(split) => split,
            None => (to.timestamp_millis().to_string(), text.as_str()),
        };
        writeln!(to, "{time} {style}{level:<5}{style:#} {id} {target}: {}", printable(text))
    });
    builder
}

/// Splits the log text about an actor message into its leading time, formatted as a timestamp, and
/// the rest.
fn split_time(text: &str) -> Option<(String, &str)> {
    let (micros, rest) = text.split_once(' ')?;
    Some((utc(micros.parse().ok()?).replace(" UTC", "Z").replace(' ', "T"), rest))
}

pub fn is_set_by_environment() -> bool {
    std::env::var_os("RUST_LOG").is_some()
}

/// Changes the level of this node's log. Returns false if `RUST_LOG` overrides it, or if the node
/// logs only to the logger of a user's program.
pub fn set_level(level: LevelFilter) -> bool {
    match log::sink() {
        _ if is_set_by_environment() => return false,
        Some(sink) => sink.set_level(level),
        None if IS_INSTALLED.load(Relaxed) => log::set_max_level(level),
        None => return false,
    }
    true
}

/// Reopens this node's log file, if there is one. On error, logging continues to the old file.
pub fn reopen() -> io::Result<()> {
    match log::sink() {
        Some(sink) => sink.reopen(),
        None => FILE.get().and_then(Option::as_ref).map_or(Ok(()), LogFile::reopen),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use log::Level::{self, Debug, Error, Info, Warn};

    /// The most verbose levels of a node's module and of a library, with `level = "info"`.
    fn levels(directives: &str) -> [Option<Level>; 2] {
        let logger = filter(LevelFilter::Info, Some(directives)).build();
        ["simpledynamo_actors::router", "lsm_tree"].map(|target| {
            let metadata = |level| Metadata::builder().target(target).level(level).build();
            Level::iter().filter(|level| logger.enabled(&metadata(*level))).max()
        })
    }

    #[test]
    fn a_global_level_overrides_the_configured_one() {
        assert_eq!(levels("error"), [Some(Error); 2]);
        assert_eq!(levels("flow=off, debug/pattern"), [Some(Debug); 2]);
        assert_eq!(levels("off"), [None; 2]);
    }

    #[test]
    fn the_warning_of_the_engine_about_its_cache_is_hidden() {
        let logger = filter(LevelFilter::Info, None).build();
        let metadata = |level| Metadata::builder().target("lsm_tree::tree").level(level).build();
        assert!(!logger.enabled(&metadata(Warn)));
        assert!(logger.enabled(&metadata(Error)));
    }

    #[test]
    fn the_level_of_one_module_changes_no_other() {
        assert_eq!(levels("flow=debug"), [Some(Info), Some(Warn)]);
        assert_eq!(levels("simpledynamo_actors=debug"), [Some(Debug), Some(Warn)]);
    }
}
