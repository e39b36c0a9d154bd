//! Signals to child processes, without the program `kill`, which minimal systems lack.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

pub(crate) fn send_signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.try_into().unwrap()), signal).unwrap();
}
