//! Overwrite guard: a subcommand replaces only a file of the kind that it writes.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
};

/// Fails if `path` exists, unless it is a file that is empty or begins with `header`.
pub(super) fn check_kind(path: &Path, header: &[u8], kind: &str) -> io::Result<()> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let mut start = Vec::new();
    if metadata.is_file() {
        File::open(path)?.take(header.len() as u64).read_to_end(&mut start)?;
        if start.is_empty() || start == header {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("it exists and is not {kind}, so it is not replaced")))
}
