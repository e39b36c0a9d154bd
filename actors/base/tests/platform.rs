//! The platform layer, on real processes and files. `.ci/run portable` tests its other variant.

#![cfg(test)]

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use simpledynamo_base::platform;
use std::{
    fs::File,
    io::Write,
    os::unix::fs::MetadataExt,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

#[track_caller]
fn until(holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(30));
        thread::yield_now();
    }
}

#[test]
fn a_process_is_inspected_until_it_is_a_zombie() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("cat");
    command.arg("-").env("COLOR", "dark red").current_dir(&dir).stdin(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let pid = Pid::from_raw(child.id().cast_signed());
    until(|| platform::command_line(pid) == [&b"cat"[..], b"-"]);
    until(|| platform::environment(pid).contains(&b"COLOR=dark red".to_vec()));
    let found = platform::working_directory(pid).unwrap();
    assert_eq!(found.canonicalize().unwrap(), dir.path().canonicalize().unwrap());
    assert!(!platform::paused(pid));
    kill(pid, Signal::SIGSTOP).unwrap();
    until(|| platform::paused(pid));
    assert!(!platform::gone(pid));
    child.kill().unwrap();
    until(|| platform::gone(pid));
    assert!(platform::command_line(pid).is_empty());
    child.wait().unwrap();
    assert!(platform::gone(pid));
}

#[test]
fn a_live_process_does_not_hold_a_stale_pid_file() {
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    assert!(!platform::holds_pid_file(Pid::this(), &path));
    let file = File::open(&path).unwrap();
    file.lock().unwrap();
    assert!(platform::holds_pid_file(Pid::this(), &path));
}

#[test]
fn memory_is_counted_in_bytes() {
    let _used = std::hint::black_box(vec![1_u8; 32 << 20]);
    for bytes in [platform::resident_bytes(), platform::peak_resident_bytes()] {
        assert!((30 << 20..8 << 30).contains(&bytes.unwrap()), "{bytes:?}");
    }
}

#[test]
fn allocated_bytes_are_appended_and_occupy_space() {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"abc").unwrap();
    platform::allocate(&file, 1 << 20).unwrap();
    let file = file.metadata().unwrap();
    assert_eq!(file.len(), 3 + (1 << 20));
    assert!(file.blocks() * 512 >= 1 << 20);
}
