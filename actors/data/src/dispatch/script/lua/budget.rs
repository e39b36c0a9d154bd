//! The limits of a running script: steps, CPU time and memory.
//!
//! A step is one instruction of the interpreter, about 5 ns. Commands and library functions are
//! charged in steps too, so most scripts reach the limit at the same point on every host. Some
//! instructions have a cost that no counter sees: comparing or concatenating long strings,
//! colliding table keys, garbage collection. The thread's CPU time limits those. That clock
//! can only discard an execution, and never changes a result.
//!
//! Caveat: the interpreter cannot be interrupted within [`HOOK_STEPS`] instructions. The memory
//! limit bounds their cost.

use crate::commands::interrupt::ScriptInterrupt;
use mlua::{Error, Lua};
use nix::time::{ClockId, clock_gettime};
use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::{Duration, Instant},
};

/// Instructions between two calls of the interpreter's hook.
pub(super) const HOOK_STEPS: u32 = 32;
/// Steps for passing one value between Lua and Rust.
pub(super) const VALUE_STEPS: u64 = 16;
/// The most values that a function can return: the size of Lua's C stack.
pub(super) const RESULTS_MAX: usize = 8_000;
/// The number of bytes whose copying is charged as one step.
const BYTES_PER_STEP: usize = 16;
/// CPU time allowed per step: three times the usual cost.
const STEP_NANOS: u64 = 15;
/// The clock is read after library functions have been charged this many steps.
const POLL_STEPS: u64 = 256;
/// Runs shorter than this are measured in wall time, because CPU time costs a system call.
const SHORT: Duration = Duration::from_micros(200);
/// The stack that a script may use: half of a thread's stack. The limit is in bytes and not in
/// calls, because frame sizes depend on the build.
const STACK_BYTES: usize = 1024 * 1024;

/// The most Lua memory that one converted byte can need, as for nested empty tables.
const EXPANSION_MAX: usize = 256;
/// The memory limit of a script on a dedicated thread, before it has used any data.
pub(super) const MEMORY_BYTES_MIN: usize = 64 * 1024 * 1024;
/// The memory that a byte of data adds to that limit. Short elements grow most as Lua values.
const MEMORY_PER_DATA_BYTE: usize = 16;

/// Why a script must end. `pcall` does not catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Halt {
    /// The script has used up its steps or its CPU time, or is interrupted.
    Work,
    /// Lua values, a buffer or the reply need too much memory.
    Memory,
    /// The loaded keys need too much memory.
    KeyMemory,
    /// The script writes, publishes and returns too many bytes.
    Output,
    /// A command could not run in this execution, for example because a key is not loaded.
    Command,
}

/// The remaining budget of the running script.
pub(super) struct Budget {
    granted: Cell<u64>,
    steps: Cell<u64>,
    /// The granted steps that count only toward the CPU time limit.
    withheld: Cell<u64>,
    /// Steps since the clock was read.
    unpolled: Cell<u64>,
    /// Bytes that the script may allocate.
    memory: Cell<usize>,
    /// The most to which its data can raise `memory`.
    memory_max: Cell<usize>,
    /// The memory limit of the whole interpreter, in bytes.
    ceiling: Cell<usize>,
    /// Wall time and CPU time at the start.
    started: Cell<(Instant, Duration)>,
    /// The earliest wall time at which the script can reach its CPU time limit. Until then,
    /// the CPU time need not be read.
    deadline: Cell<Instant>,
    /// The stack pointer at the start.
    stack: Cell<usize>,
    halt: Cell<Option<Halt>>,
    interrupt: RefCell<Option<Arc<ScriptInterrupt>>>,
}

fn stack_pointer() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

/// The CPU time allowed for this many steps.
pub(super) fn time_for(steps: u64) -> Duration {
    Duration::from_nanos(steps.saturating_mul(STEP_NANOS))
}

impl Budget {
    pub(super) fn new() -> Budget {
        let now = Instant::now();
        Budget {
            granted: 0.into(),
            steps: 0.into(),
            withheld: 0.into(),
            unpolled: 0.into(),
            memory: 0.into(),
            memory_max: 0.into(),
            ceiling: 0.into(),
            started: (now, Duration::ZERO).into(),
            deadline: now.into(),
            stack: 0.into(),
            halt: None.into(),
            interrupt: None.into(),
        }
    }

    /// Starts the budget of a script, and sets the interpreter's memory limit.
    pub(super) fn reset(&self, lua: &Lua, steps: u64, memory_max: usize) -> mlua::Result<()> {
        self.grant(steps);
        self.memory.set(memory_max.min(MEMORY_BYTES_MIN));
        self.memory_max.set(memory_max);
        self.ceiling.set(lua.used_memory() + self.memory.get());
        self.stack.set(stack_pointer());
        self.halt.set(None);
        lua.set_memory_limit(self.ceiling.get()).map(drop)
    }

    /// Raises the memory limit in proportion to the script's data, so that a script can hold what
    /// it reads, while one that uses little data ends early.
    pub(super) fn allow_for(&self, lua: &Lua, data: impl FnOnce() -> usize) -> mlua::Result<()> {
        let (memory, memory_max) = (self.memory.get(), self.memory_max.get());
        if memory == memory_max {
            return Ok(());
        }
        let earned = data().saturating_mul(MEMORY_PER_DATA_BYTE).saturating_add(MEMORY_BYTES_MIN);
        self.memory.set(earned.clamp(memory, memory_max));
        self.ceiling.set(self.ceiling.get() + (self.memory.get() - memory));
        lua.set_memory_limit(self.ceiling.get()).map(drop)
    }

    /// The current memory limit, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.memory.get()
    }

    pub(super) fn obey(&self, interrupt: Option<Arc<ScriptInterrupt>>) {
        interrupt.iter().for_each(|interrupt| interrupt.note_start());
        self.interrupt.replace(interrupt);
    }

    /// Starts a new budget of steps and CPU time.
    pub(super) fn grant(&self, steps: u64) {
        let now = Instant::now();
        self.granted.set(steps);
        self.steps.set(steps);
        self.withheld.set(0);
        self.started.set((now, processor_time()));
        self.deadline.set(now + time_for(steps));
    }

    /// Lowers the step budget, but not the CPU time limit.
    pub(super) fn limit_steps(&self, steps: u64) {
        self.withheld.set(self.granted.get().saturating_sub(steps));
    }

    /// Marks the script as halted and returns the error that unwinds it. The first reason is kept.
    #[cold]
    pub(super) fn halt(&self, reason: Halt) -> Error {
        self.halt.set(self.halt.get().or(Some(reason)));
        Error::runtime("the script has to end")
    }

    pub(super) fn halted(&self) -> Option<Halt> {
        self.halt.get()
    }

    /// Deducts `steps` from the budget. Fails if the script must end.
    #[inline]
    pub(super) fn spend(&self, steps: u64) -> mlua::Result<()> {
        let left = self.steps.get().saturating_sub(steps);
        self.steps.set(left);
        if left <= self.withheld.get() || self.halt.get().is_some() {
            return Err(self.halt(Halt::Work));
        }
        self.unpolled.set(self.unpolled.get() + steps);
        if self.unpolled.get() < POLL_STEPS { Ok(()) } else { self.poll() }
    }

    /// Deducts the steps for copying or scanning this many bytes.
    pub(super) fn spend_bytes(&self, bytes: usize) -> mlua::Result<()> {
        self.spend((bytes / BYTES_PER_STEP) as u64)
    }

    /// Fails if the CPU time is used up, or the script is interrupted.
    pub(super) fn poll(&self) -> mlua::Result<()> {
        if self.interrupt.borrow().as_ref().is_some_and(|interrupt| interrupt.is_raised()) {
            return Err(self.halt(Halt::Work));
        }
        self.unpolled.set(0);
        let now = Instant::now();
        if now >= self.deadline.get() {
            let used = processor_time().saturating_sub(self.started.get().1);
            let left = time_for(self.granted.get()).checked_sub(used);
            self.deadline.set(now + left.ok_or_else(|| self.halt(Halt::Work))?);
        }
        Ok(())
    }

    /// Fails if a buffer outside the interpreter would exceed the memory limit.
    pub(super) fn fit(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.memory.get() { Err(self.halt(Halt::Memory)) } else { Ok(()) }
    }

    /// Whether the interpreter, at `used` bytes, is so near its memory limit that a failure to grow
    /// Lua's stack may be due to that limit.
    pub(super) fn is_tight(&self, used: usize) -> bool {
        self.ceiling.get().saturating_sub(used) < self.memory.get() * 5 / 8
    }

    /// Runs a conversion of `bytes` between Rust and Lua, which must execute no Lua code. Under a memory
    /// limit each allocation costs a protected call, so the limit is lifted if the result surely fits.
    pub(super) fn convert<T>(
        &self,
        lua: &Lua,
        bytes: usize,
        work: impl FnOnce() -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        if lua.used_memory().saturating_add(bytes.saturating_add(8).saturating_mul(EXPANSION_MAX))
            > self.ceiling.get()
        {
            return work();
        }
        let limit = lua.set_memory_limit(0)?;
        let result = work();
        lua.set_memory_limit(limit).and(result)
    }

    /// Whether a recursive function must not go deeper.
    pub(super) fn is_stack_full(&self) -> bool {
        self.stack.get().abs_diff(stack_pointer()) > STACK_BYTES
    }

    /// Appends to a buffer, within the step and memory limits.
    pub(super) fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
        self.fit(buffer.len() + bytes.len())?;
        self.spend_bytes(bytes.len())?;
        buffer.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn spent(&self) -> u64 {
        self.granted.get() - self.steps.get()
    }

    /// Lowers the total step budget to `steps`, and the CPU time limit in proportion.
    pub(super) fn shrink_to(&self, steps: u64) {
        let (spent, steps) = (self.spent(), steps.min(self.granted.get()));
        self.granted.set(steps);
        self.steps.set(steps.saturating_sub(spent));
        self.deadline.set(self.started.get().0);
    }

    /// Returns the steps charged so far, or the CPU time converted to steps if that is more.
    pub(super) fn cost(&self) -> u64 {
        let (wall, processor) = self.started.get();
        let time = match wall.elapsed() {
            time if time < SHORT => time,
            _ => processor_time().saturating_sub(processor),
        };
        self.spent().max(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX) / STEP_NANOS)
    }
}
