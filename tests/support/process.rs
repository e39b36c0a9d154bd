//! Child processes: the `dynamo` command, its output, and signals.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
pub(crate) use simpledynamo::processes::launcher::Process;
use std::{
    path::Path,
    process::{Command, Output},
};

pub(crate) fn send_signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.try_into().unwrap()), signal).unwrap();
}

/// Builds a `dynamo` command that takes no settings from the test's environment.
pub(crate) fn dynamo(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
    for variable in "DYNAMO_SECRET DYNAMO_PASSWORD REDIS_PASSWORD RUST_LOG NOTIFY_SOCKET".split(' ')
    {
        command.env_remove(variable);
    }
    command.args(arguments);
    command
}

/// Returns the exit code, standard output and standard error.
pub(crate) fn decode(output: Output) -> (i32, String, String) {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Runs `dynamo` in a directory. Returns the exit code, and both outputs as one text.
pub(crate) fn run_in(dir: &Path, arguments: &[&str]) -> (i32, String) {
    let (code, out, err) = decode(dynamo(arguments).current_dir(dir).output().unwrap());
    (code, out + &err)
}
