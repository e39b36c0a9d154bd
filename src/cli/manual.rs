//! `manual DIR`: generates man pages and shell completions for packaging.

use super::{Failure, help};
use crate::common::program_name;
use clap::{Args, Command};
use clap_complete::{Shell, generate_to};
use clap_mangen::Man;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

#[derive(Args, Debug)]
pub(super) struct ManualArguments {
    /// An existing directory.
    dir: PathBuf,
}

pub(super) fn run(ManualArguments { dir }: &ManualArguments) -> Result<(), Failure> {
    let write = || {
        let mut command = help::command().disable_help_subcommand(true);
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            generate_to(shell, &mut command, program_name::get(), dir)?;
        }
        command.build();
        pages(&command, dir)
    };
    write().map_err(|error: io::Error| {
        Failure::new(format!("cannot write to {}: {error}", dir.display()))
    })
}

/// Writes the man pages of a command and its subcommands.
fn pages(command: &Command, dir: &Path) -> io::Result<()> {
    let page = Man::new(command.clone());
    let mut text = Vec::new();
    page.render(&mut text)?;
    // `.nf` keeps the line breaks of examples and tables.
    let text = String::from_utf8_lossy(&text).replace("\n.SH EXTRA\n", "\n.SH NOTES\n.nf\n");
    fs::write(
        dir.join(page.get_filename()),
        text.replace("\n.SH VERSION\n", "\n.fi\n.SH VERSION\n"),
    )?;
    command.get_subcommands().try_for_each(|command| pages(command, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subcommand_has_its_page_and_every_shell_its_completions() {
        let dir = tempfile::tempdir().unwrap();
        run(&ManualArguments { dir: dir.path().to_owned() }).unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        assert!(read("dynamo.1").contains(".SH NOTES\n.nf\nExamples:\n  dynamo up "));
        for command in help::command().get_subcommands() {
            let name = command.get_name();
            assert!(read(&format!("dynamo-{name}.1")).contains(".SH OPTIONS"), "{name}");
            for file in ["dynamo.bash", "_dynamo", "dynamo.fish"] {
                assert!(read(file).contains(name), "{name} in {file}");
            }
        }
    }
}
