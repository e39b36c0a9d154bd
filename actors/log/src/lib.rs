//! The logging facade: the macros of the `log` crate, with a second destination for each node.
//!
//! A process has one `log` logger, and a library that installs it makes the program's own
//! `env_logger::init()` panic. A node inside a user's program therefore installs nothing. The other
//! packages import this one under the name `log`, and its macros send each record both to the
//! program's logger and to a [`LogSink`].
//!
//! A thread-local variable selects the sink, so that several nodes in one process have separate
//! logs. A record from a thread without a sink goes to all sinks, because a node also logs on
//! threads that it has not started. Simulated nodes therefore have a [`SimulationSink`].
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

mod target;

pub use log::{Level, LevelFilter, Log, Metadata, Record, set_max_level};

use std::{
    cell::{Cell, RefCell},
    fmt, io,
    marker::PhantomData,
    panic::Location,
    sync::{
        Arc, PoisonError, RwLock, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// The log of one node.
pub trait LogSink: Log {
    /// Changes the most verbose level that is written.
    fn set_level(&self, level: LevelFilter);

    /// Reopens the file, which a tool such as logrotate may have moved.
    fn reopen(&self) -> io::Result<()>;
}

static SINKS: RwLock<Vec<Weak<dyn LogSink>>> = RwLock::new(Vec::new());
/// The most verbose level that any sink has had. A disabled record costs only a load of it.
static SINK_LEVEL_MAX: AtomicUsize = AtomicUsize::new(LevelFilter::Off as usize);

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn LogSink>>> = const { RefCell::new(None) };
    /// The number of [`SimulationSink`]s on this thread.
    static SIMULATIONS: Cell<usize> = const { Cell::new(0) };
}

/// The sink of the simulated nodes on this thread, until it is dropped. It discards the records
/// that would otherwise go to all sinks. The program's logger still gets them.
pub struct SimulationSink(PhantomData<*const ()>);

impl SimulationSink {
    /// Installs the sink on this thread. Several may exist, and be dropped in any order.
    #[must_use]
    pub fn install() -> SimulationSink {
        SIMULATIONS.set(SIMULATIONS.get() + 1);
        SimulationSink(PhantomData)
    }
}

impl Drop for SimulationSink {
    fn drop(&mut self) {
        SIMULATIONS.set(SIMULATIONS.get() - 1);
    }
}

/// Makes `sink` the sink of this thread, and of the threads that [`inherit`] it. The sink is
/// dropped when the last of these threads ends.
pub fn install(sink: Arc<dyn LogSink>) {
    let mut sinks = SINKS.write().unwrap_or_else(PoisonError::into_inner);
    sinks.retain(|sink| sink.strong_count() > 0);
    sinks.push(Arc::downgrade(&sink));
    CURRENT.set(Some(sink));
}

/// Lets records up to `level` reach the sinks, which filter them further.
pub fn raise_sink_level(level: LevelFilter) {
    SINK_LEVEL_MAX.fetch_max(level as usize, Relaxed);
}

/// The sink of this thread.
#[must_use]
pub fn sink() -> Option<Arc<dyn LogSink>> {
    // The variable is gone while the thread ends.
    CURRENT.try_with(|sink| sink.borrow().clone()).ok().flatten()
}

/// Returns a function that gives the thread that calls it the sink of this thread.
pub fn inheritance() -> impl Fn() + Send + Sync + 'static {
    let sink = sink();
    move || CURRENT.set(sink.clone())
}

/// Wraps the main function of a new thread, so that the thread gets the sink of this thread.
pub fn inherit<T>(main: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let enter = inheritance();
    move || {
        enter();
        main()
    }
}

fn sinks_of_thread() -> Vec<Arc<dyn LogSink>> {
    if let Some(sink) = sink() {
        return vec![sink];
    }
    if SIMULATIONS.get() > 0 {
        return Vec::new();
    }
    SINKS.read().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade).collect()
}

#[inline]
fn reaches_logger(level: Level) -> bool {
    level <= log::STATIC_MAX_LEVEL && level <= log::max_level()
}

#[inline]
fn reaches_sinks(level: Level) -> bool {
    level as usize <= SINK_LEVEL_MAX.load(Relaxed)
}

#[doc(hidden)]
#[inline]
#[must_use]
pub fn may_log(level: Level) -> bool {
    reaches_logger(level) || reaches_sinks(level)
}

#[doc(hidden)]
#[must_use]
pub fn is_enabled(level: Level, target: &str) -> bool {
    let target = target::exported(target);
    let metadata = Metadata::builder().level(level).target(&target).build();
    reaches_logger(level) && log::logger().enabled(&metadata)
        || reaches_sinks(level) && sinks_of_thread().iter().any(|sink| sink.enabled(&metadata))
}

#[doc(hidden)]
#[track_caller]
pub fn emit(level: Level, target: &str, module: &'static str, text: fmt::Arguments<'_>) {
    let at = Location::caller();
    let target = target::exported(target);
    let record = Record::builder()
        .level(level)
        .target(&target)
        .module_path_static(Some(module))
        .file_static(Some(at.file()))
        .line(Some(at.line()))
        .args(text)
        .build();
    if reaches_sinks(level) {
        sinks_of_thread().iter().for_each(|sink| sink.log(&record));
    }
    if reaches_logger(level) {
        log::logger().log(&record);
    }
}

/// Whether the program's logger or a sink takes records of this target and level.
#[macro_export]
macro_rules! log_enabled {
    (target: $target:expr, $level:expr) => {
        $crate::may_log($level) && $crate::is_enabled($level, $target)
    };
    ($level:expr) => {
        $crate::log_enabled!(target: module_path!(), $level)
    };
}

/// Logs at the given level.
#[macro_export]
macro_rules! log {
    (target: $target:expr, $level:expr, $($text:tt)+) => {{
        let level = $level;
        if $crate::may_log(level) {
            $crate::emit(level, $target, module_path!(), format_args!($($text)+));
        }
    }};
    ($level:expr, $($text:tt)+) => {
        $crate::log!(target: module_path!(), $level, $($text)+)
    };
}

/// Logs at level error.
#[macro_export]
macro_rules! error {
    ($($text:tt)+) => { $crate::log!($crate::Level::Error, $($text)+) };
}

/// Logs at level warn.
#[macro_export]
macro_rules! warn {
    ($($text:tt)+) => { $crate::log!($crate::Level::Warn, $($text)+) };
}

/// Logs at level info.
#[macro_export]
macro_rules! info {
    ($($text:tt)+) => { $crate::log!($crate::Level::Info, $($text)+) };
}

/// Logs at level debug.
#[macro_export]
macro_rules! debug {
    ($($text:tt)+) => { $crate::log!($crate::Level::Debug, $($text)+) };
}
