//! Backup input: a file, a pipe or standard input.

use super::file::HEADER;
use crate::{common::out, local::failure::Failure};
use simpledynamo_actors::platform;
use std::{
    env,
    fs::{self, File},
    io::{self, IsTerminal, Read, Seek, Write},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    process,
};

/// The bytes between two updates of the progress.
const STEP_BYTES: u64 = 16 << 20;

pub(crate) struct BackupInput {
    /// The name for messages.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// The temporary file behind `path`. It has no name, so it ends with the process.
    _spool: Option<File>,
}

impl BackupInput {
    /// An input that is read once.
    pub(crate) fn once(path: &Path) -> Result<BackupInput, Failure> {
        if path != Path::new("-") {
            let name = path.display().to_string();
            return Ok(BackupInput { name, path: path.into(), _spool: None });
        }
        if io::stdin().is_terminal() {
            return Err(Failure::usage(
                "standard input is a terminal: redirect it, or name a file",
            ));
        }
        Ok(BackupInput { name: "standard input".into(), path: "/dev/stdin".into(), _spool: None })
    }

    /// An input that can be read again. A stream is copied to a temporary file, but only its start
    /// if it is no backup, which the reader then refuses.
    pub(crate) fn repeatable(path: &Path) -> Result<BackupInput, Failure> {
        BackupInput::spooled(path, HEADER)
    }

    /// Like [`BackupInput::repeatable`], for a file of any format.
    pub(crate) fn repeatable_in_any_format(path: &Path) -> Result<BackupInput, Failure> {
        BackupInput::spooled(path, b"")
    }

    /// Reads the whole input into memory.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut file = File::open(&self.path)?;
        // On macOS a reopened descriptor keeps its offset.
        file.rewind()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn spooled(path: &Path, header: &[u8]) -> Result<BackupInput, Failure> {
        let input = BackupInput::once(path)?;
        let spool = if path == Path::new("-") {
            spool(io::stdin().lock(), header)
        } else if path.exists() && !path.is_file() && !path.is_dir() {
            File::open(path).and_then(|file| spool(file, header))
        } else {
            return Ok(input);
        };
        out::progress("");
        let spool = spool.map_err(|error| {
            Failure::new(format!(
                "cannot copy {} to {}: {error}; set TMPDIR to a directory with enough space",
                input.name,
                env::temp_dir().display()
            ))
        })?;
        let path = format!("{}/{}", platform::DESCRIPTORS, spool.as_raw_fd()).into();
        Ok(BackupInput { name: input.name, path, _spool: Some(spool) })
    }
}

/// Copies only the start of a stream that lacks the expected header.
fn spool(mut from: impl Read, expected: &[u8]) -> io::Result<File> {
    let path = env::temp_dir().join(format!("dynamo-restore-{}", process::id()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(path)?;
    let mut header = Vec::new();
    from.by_ref().take(expected.len() as u64).read_to_end(&mut header)?;
    file.write_all(&header)?;
    while header == expected && io::copy(&mut from.by_ref().take(STEP_BYTES), &mut file)? > 0 {
        out::progress(format!("{} MiB read", file.metadata()?.len() >> 20));
    }
    Ok(file)
}
