//! Rate limit for repeating log lines, so that a flood of bad connections or a flapping peer cannot
//! fill the disk. After a short burst, one line per interval is logged, with the number of
//! suppressed lines.

use parking_lot::Mutex;
use std::{panic::Location, time::Duration};
use tokio::time::Instant;

/// The sustained rate: one line per limiter in this time.
const LINE_EVERY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct LogLimiter {
    /// How far logging may run ahead of the sustained rate. This allows a burst.
    ahead: Duration,
    passed: Mutex<LimiterState>,
}

#[derive(Default)]
struct LimiterState {
    /// When the next line is due at the sustained rate.
    due: Option<Instant>,
    left_out: u64,
}

impl LogLimiter {
    /// Creates a limiter that allows a burst of `lines` lines.
    #[must_use]
    pub fn of(lines: u32) -> LogLimiter {
        LogLimiter { ahead: LINE_EVERY * lines.saturating_sub(1), ..LogLimiter::default() }
    }

    /// Logs a warning with the caller's module as its target, unless the limit is reached.
    #[track_caller]
    pub fn warn(&self, line: impl FnOnce() -> String) {
        self.log(log::Level::Warn, Location::caller(), line);
    }

    #[track_caller]
    pub fn info(&self, line: impl FnOnce() -> String) {
        self.log(log::Level::Info, Location::caller(), line);
    }

    fn log(&self, level: log::Level, caller: &Location<'_>, line: impl FnOnce() -> String) {
        if let Some(left_out) = self.pass(Instant::now()) {
            let module = module(caller.file());
            match left_out {
                0 => log::log!(target: &module, level, "{}", line()),
                n => log::log!(target: &module, level, "{} ({n} similar lines suppressed)", line()),
            }
        }
    }

    /// Returns `None` to suppress this line, or else the number of lines suppressed before it.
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

/// The module path of a source file of the workspace.
fn module(file: &str) -> String {
    /// The source folder of each package that has a limiter.
    const PACKAGES: &[(&str, &str)] = &[
        ("actors/src/", "simpledynamo_actors"),
        ("actors/base/src/", "simpledynamo_base"),
        ("actors/bridge/src/", "simpledynamo_bridge"),
        ("actors/storage/src/", "simpledynamo_storage"),
        ("src/config/", "simpledynamo_config"),
        ("src/resp/", "simpledynamo_resp"),
        ("src/", "simpledynamo"),
    ];
    // The path of the workspace itself may contain any of them, so the innermost folder counts.
    let found = PACKAGES.iter().filter_map(|(it, name)| Some((*name, file.rsplit_once(it)?.1)));
    let (package, file) =
        found.min_by_key(|(_, rest)| rest.len()).unwrap_or(("simpledynamo", file));
    let path = format!("{package}/{}", file.trim_end_matches(".rs"));
    path.trim_end_matches("/mod").trim_end_matches("/lib").replace('/', "::")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_target_is_the_calling_module() {
        assert_eq!(module(file!()), module_path!().trim_end_matches("::tests"));
        assert_eq!(module("actors/src/replica/mod.rs"), "simpledynamo_actors::replica");
        assert_eq!(module("actors/storage/src/lib.rs"), "simpledynamo_storage");
        assert_eq!(module("/anywhere/src/resp/server.rs"), "simpledynamo_resp::server");
        assert_eq!(module("/actors/src/clone/src/http/mod.rs"), "simpledynamo::http");
    }

    #[test]
    fn one_line_passes_and_the_others_are_counted() {
        let (limiter, start) = (LogLimiter::default(), Instant::now());
        assert_eq!(limiter.pass(start), Some(0));
        assert_eq!(limiter.pass(start + LINE_EVERY / 2), None);
        assert_eq!(limiter.pass(start + LINE_EVERY / 2), None);
        assert_eq!(limiter.pass(start + LINE_EVERY), Some(2));
        assert_eq!(limiter.pass(start + LINE_EVERY), None);
    }

    #[test]
    fn a_burst_passes_and_then_the_sustained_rate_applies() {
        let (limiter, start) = (LogLimiter::of(3), Instant::now());
        let passed = |at| limiter.pass(at).is_some();
        assert_eq!([0; 5].map(|_| passed(start)), [true, true, true, false, false]);
        let later = (0..1_000).filter(|n| passed(start + LINE_EVERY * *n / 10)).count();
        assert_eq!(later, 99);
        let rested = start + LINE_EVERY * 200;
        assert_eq!([0; 5].map(|_| passed(rested)), [true, true, true, false, false]);
    }
}
