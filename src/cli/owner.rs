//! The ownership check of the subcommands that write into a stopped node's directory.
//!
//! Their files are private, so a node that runs as another user could not open them.

use super::{out, quoted};
use nix::unistd::Uid;
use std::{os::unix::fs::MetadataExt, path::Path};

/// Prints the `chown` that must follow, if `dir` belongs to another user.
pub(super) fn warn_of_other_owner(dir: &Path) {
    if let Some(warning) = warning(dir, Uid::effective().as_raw()) {
        out::note(warning);
    }
}

fn warning(dir: &Path, user: u32) -> Option<String> {
    // A directory of root in which another user can write is a shared volume.
    let metadata = dir.metadata().ok().filter(|it| it.uid() != user && it.uid() != 0)?;
    let dir = quoted(&dir.to_string_lossy());
    Some(format!(
        "warning: {dir} belongs to another user, whose node cannot open the files that this \
         command writes. Before the node starts, run: chown -R {}:{} {dir}",
        metadata.uid(),
        metadata.gid()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_told_to_return_the_files_to_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        if Uid::effective().is_root() {
            std::os::unix::fs::chown(&dir, Some(1), None).unwrap();
        }
        let owner = dir.path().metadata().unwrap().uid();
        assert!(warning(dir.path(), 0).unwrap().contains(&format!("chown -R {owner}:")));
        assert_eq!(warning(dir.path(), owner), None);
        assert_eq!(warning(&dir.path().join("missing"), 0), None);
    }
}
