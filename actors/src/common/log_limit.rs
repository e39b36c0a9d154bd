//! A gate for log lines that can repeat without an end: a few pass at once, then one now and then, with how many
//! were left out. A stranger who rings a thousand times a second must not fill the disk, nor a peer that comes and
//! goes for days.

use parking_lot::Mutex;
use std::{panic::Location, time::Duration};
use tokio::time::Instant;

/// In the long run at most one line a gate in this time.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// One kind of line.
#[derive(Default)]
pub struct LogLimiter {
    /// How far the lines that passed may be ahead of that pace.
    ahead: Duration,
    passed: Mutex<Passed>,
}

#[derive(Default)]
struct Passed {
    /// When the next line would pass if none were allowed ahead.
    due: Option<Instant>,
    left_out: u64,
}

impl LogLimiter {
    /// A gate for events that are news one by one, such as a peer's coming and going: so many lines pass at once.
    #[must_use]
    pub fn of(lines: u32) -> LogLimiter {
        LogLimiter { ahead: LINE_EVERY * lines.saturating_sub(1), ..LogLimiter::default() }
    }

    /// Logs a warning of the calling module unless one was logged a short time ago.
    #[track_caller]
    pub fn warn(&self, line: impl FnOnce() -> String) {
        self.log(log::Level::Warn, Location::caller(), line);
    }

    /// The same for what is nothing to worry about.
    #[track_caller]
    pub fn info(&self, line: impl FnOnce() -> String) {
        self.log(log::Level::Info, Location::caller(), line);
    }

    fn log(&self, level: log::Level, caller: &Location<'_>, line: impl FnOnce() -> String) {
        if let Some(left_out) = self.pass(Instant::now()) {
            let module = module(caller.file());
            match left_out {
                0 => log::log!(target: &module, level, "{}", line()),
                n => log::log!(target: &module, level, "{} ({n} lines like it left out)", line()),
            }
        }
    }

    /// How many were left out, if this one passes.
    fn pass(&self, now: Instant) -> Option<u64> {
        let mut passed = self.passed.lock();
        let due = passed.due.unwrap_or(now);
        if due > now + self.ahead {
            passed.left_out += 1;
            return None;
        }
        passed.due = Some(due.max(now) + LINE_EVERY);
        Some(std::mem::take(&mut passed.left_out))
    }
}

/// The module of a source file, as log records name it.
fn module(file: &str) -> String {
    let (package, file) = file.rsplit_once("src/").unwrap_or(("", file));
    let package = if package.ends_with("actors/") { "simpledynamo_actors" } else { "simpledynamo" };
    let path = file.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
    format!("{package}::{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_of_the_module_that_speaks() {
        assert_eq!(module(file!()), module_path!().trim_end_matches("::tests"));
        assert_eq!(module("actors/src/replica/mod.rs"), "simpledynamo_actors::replica");
        assert_eq!(module("/anywhere/src/resp/server.rs"), "simpledynamo::resp::server");
    }

    #[test]
    fn one_line_passes_and_the_others_are_counted() {
        let (gate, start) = (LogLimiter::default(), Instant::now());
        assert_eq!(gate.pass(start), Some(0));
        assert_eq!(gate.pass(start + LINE_EVERY / 2), None);
        assert_eq!(gate.pass(start + LINE_EVERY / 2), None);
        assert_eq!(gate.pass(start + LINE_EVERY), Some(2));
        assert_eq!(gate.pass(start + LINE_EVERY), None);
    }

    #[test]
    fn some_pass_at_once_and_no_more_in_the_long_run() {
        let (gate, start) = (LogLimiter::of(3), Instant::now());
        let passed = |at| gate.pass(at).is_some();
        assert_eq!([0; 5].map(|_| passed(start)), [true, true, true, false, false]);
        let later = (0..1_000).filter(|n| passed(start + LINE_EVERY * *n / 10)).count();
        assert_eq!(later, 99);
        let rested = start + LINE_EVERY * 200;
        assert_eq!([0; 5].map(|_| passed(rested)), [true, true, true, false, false]);
    }
}
