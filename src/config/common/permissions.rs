//! File permissions of data directories: 0700 for directories, 0600 for files.
//!
//! The store, logs, flow records and the node's identity are private. [`set_private_umask`] covers
//! new files, and [`make_private`] fixes existing ones when a node starts.

use nix::sys::stat::{Mode, umask};
use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// Permission bits of group and others.
const OTHERS: u32 = 0o077;

/// Makes files that this process and its children create accessible only to their owner.
pub fn set_private_umask() {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
}

/// Recursively removes the permissions of group and others. Does not follow symbolic links.
pub fn make_private(directory: &Path) -> io::Result<()> {
    // The directory comes first, so that other users cannot open anything in it afterwards.
    let mut open = vec![directory.to_owned()];
    while let Some(path) = open.pop() {
        match restrict(&path) {
            Ok(false) => {}
            Ok(true) => {
                for entry in fs::read_dir(&path)? {
                    open.push(entry?.path());
                }
            }
            // The file was deleted concurrently.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Removes the permissions of group and others. Returns whether `path` is a directory.
fn restrict(path: &Path) -> io::Result<bool> {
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
    fn make_private_covers_the_tree_and_follows_no_links() {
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
        make_private(&data).unwrap();
        assert_eq!((mode(&data), mode(&inner), mode(&file)), (0o700, 0o700, 0o600));
        assert_eq!(mode(&outside), 0o644);
    }
}
