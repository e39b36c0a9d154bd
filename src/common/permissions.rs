//! Data directories are their user's: directories 0700, files 0600.
//!
//! Values, keys in logs and flow records, and the identity that peers trust are nobody else's business, so a
//! process that writes them leaves no rights to others ([`files_are_private`]), and a directory from a time or tool that
//! did is closed when its node starts ([`close`]).

use nix::sys::stat::{Mode, umask};
use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// The rights of group and others.
const OTHERS: u32 = 0o077;

/// From now on this process and those it starts make files and directories that only their user may use.
pub fn files_are_private() {
    umask(Mode::from_bits_truncate(OTHERS));
}

/// Takes the rights of others from a directory and all that is in it; symbolic links are not followed.
///
/// # Errors
/// The file system's, as where the directory is another user's.
pub fn close(directory: &Path) -> io::Result<()> {
    // The directory first: from then on nobody else can open anything in it.
    let mut open = vec![directory.to_owned()];
    while let Some(path) = open.pop() {
        match take_rights(&path) {
            Ok(false) => {}
            Ok(true) => {
                for entry in fs::read_dir(&path)? {
                    open.push(entry?.path());
                }
            }
            // Its process has just removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Whether it is a directory.
fn take_rights(path: &Path) -> io::Result<bool> {
    let found = fs::symlink_metadata(path)?;
    let mode = found.permissions().mode();
    if !found.is_symlink() && mode & OTHERS != 0 {
        fs::set_permissions(path, PermissionsExt::from_mode(mode & !OTHERS))?;
    }
    Ok(found.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_directory_is_closed_with_all_that_is_in_it_and_nothing_else() {
        let home = tempfile::tempdir().unwrap();
        let (data, outside) = (home.path().join("data"), home.path().join("outside"));
        fs::create_dir_all(data.join("store/deep")).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let (file, inner) = (data.join("store/deep/file"), data.join("store/deep"));
        for path in [&file, &outside] {
            fs::write(path, "x").unwrap();
            fs::set_permissions(path, PermissionsExt::from_mode(0o644)).unwrap();
        }
        for path in [&data, &inner] {
            fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
        }
        symlink(&outside, data.join("link")).unwrap();
        symlink("nowhere", data.join("dangling")).unwrap();
        close(&data).unwrap();
        assert_eq!((mode(&data), mode(&inner), mode(&file)), (0o700, 0o700, 0o600));
        assert_eq!(mode(&outside), 0o644);
    }
}
