//! `new`: the project generator. Its template is the example `shop`.

mod name;
mod source;

use super::{Failure, init::for_new_cluster, out, quoted};
use crate::{common::printable::printable_lines, config::BUILT_IN};
use clap::{Args, Command};
use source::{Source, SourceArguments};
use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

pub(super) const NAME: &str = "new";

const MANIFEST: &str = include_str!("manifest.toml");
const PROGRAM: &str = include_str!("../../../examples/shop/main.rs");
/// The first build keeps these tested versions, and removes the packages that it does not need.
const LOCK_FILE: &str = include_str!("../../../Cargo.lock");

const EXAMPLES: &str = "\
Examples:
  dynamo new shop                          depend on the source of this program
  dynamo new shop --path simpledynamo      depend on a clone
  dynamo new shop --git URL --rev COMMIT   depend on one commit of a repository";

#[derive(Args, Debug)]
pub(super) struct NewArguments {
    /// The folder to create. Its last component is the name of the package and of the program.
    folder: PathBuf,
    #[command(flatten)]
    source: SourceArguments,
}

pub(super) fn command() -> Command {
    let about = "Create a Rust project with an entity, a workflow, a web route and a crash test";
    let details = "The project depends on the source from which this program was installed, unless an \
                   option names another one. Nothing is overwritten, and `--config` and `--data-dir` \
                   are ignored.";
    NewArguments::augment_args(Command::new(NAME))
        .about(about)
        .long_about(format!("{about}.\n\n{details}"))
        .after_help(EXAMPLES)
        .display_order(0)
}

pub(super) fn run(NewArguments { folder, source }: &NewArguments) -> Result<(), Failure> {
    let name = name::of(folder).map_err(Failure::usage)?;
    let source = source.resolve().map_err(Failure::usage)?;
    let files = [
        ("Cargo.toml", &*manifest(name, &source)),
        ("Cargo.lock", LOCK_FILE),
        ("cluster.toml", &for_new_cluster(BUILT_IN)),
        (".gitignore", "/data\n/target\n/tls\n"),
        ("src/main.rs", PROGRAM),
    ];
    create(folder, &files)?;
    let line = |text: String| out::line(printable_lines(&text));
    line(format!("created {}, which depends on SimpleDynamo {source}", folder.display()))?;
    line(format!("next: cd {} && cargo run -- up", quoted(&folder.to_string_lossy())))?;
    if let Some(outer) = enclosing_workspace(folder) {
        out::note(printable_lines(&format!(
            "note: the project is a workspace of its own. If the `members` of {} match it, add it \
             to `exclude` there",
            outer.display()
        )));
    }
    Ok(())
}

/// The name needs no escapes. It is inserted after the split, so neither value is searched for a
/// placeholder.
fn manifest(name: &str, source: &Source) -> String {
    let (head, tail) = MANIFEST.split_once("SOURCE\n").unwrap_or((MANIFEST, ""));
    format!("{}{}{tail}", head.replacen("NAME", name, 1), source.fields())
}

/// Creates the folder with all of these files, or nothing.
fn create(folder: &Path, files: &[(&str, &str)]) -> Result<(), Failure> {
    let shown = folder.display();
    fs::create_dir(folder).map_err(|error| {
        Failure::new(match error.kind() {
            ErrorKind::AlreadyExists => format!("{shown} already exists: choose another name"),
            ErrorKind::NotFound => format!("cannot create {shown}: create its parent folder first"),
            _ => format!("cannot create {shown}: {error}"),
        })
    })?;
    let write = || -> io::Result<()> {
        fs::create_dir(folder.join("src"))?;
        files.iter().try_for_each(|(file, text)| fs::write(folder.join(file), text))
    };
    write().map_err(|error| {
        Failure::new(match fs::remove_dir_all(folder) {
            Ok(()) => format!("cannot write to {shown}: {error}; nothing was created"),
            Err(_) => format!("cannot write to {shown}: {error}; remove the incomplete folder"),
        })
    })
}

/// Returns the manifest of the nearest workspace above the folder.
fn enclosing_workspace(folder: &Path) -> Option<PathBuf> {
    let folder = folder.canonicalize().ok()?;
    let is_root = |dir: &&Path| read_manifest(dir).is_some_and(|it| it.contains_key("workspace"));
    Some(folder.ancestors().skip(1).find(is_root)?.join("Cargo.toml"))
}

fn read_manifest(folder: &Path) -> Option<toml::Table> {
    fs::read_to_string(folder.join("Cargo.toml")).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_leaves_no_folder() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("shop");
        let failure = create(&folder, &[("first", ""), ("missing/second", "")]).unwrap_err();
        assert!(failure.to_string().ends_with("nothing was created"), "{failure}");
        assert!(!folder.exists());
    }
}
