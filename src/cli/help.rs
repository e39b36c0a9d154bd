//! The definition of the command line, with the program's own name in all help texts.

use super::{Arguments, new};
use crate::common::program_name;
use clap::{Command, CommandFactory, builder::StyledStr};

/// The version of a user's program is unknown, so its `--version` names the library.
const LIBRARY_VERSION: &str = concat!("(SimpleDynamo ", env!("CARGO_PKG_VERSION"), ")");

pub(super) fn command() -> Command {
    match program_name::get() {
        // A user's program operates its cluster, and has no use for a project generator.
        program_name::DEFAULT => Arguments::command().subcommand(new::command()),
        name => renamed(Arguments::command()).name(name).version(LIBRARY_VERSION),
    }
}

fn renamed(mut command: Command) -> Command {
    let rename = |text: &StyledStr| program_name::in_help(&text.to_string());
    if let Some(text) = command.get_about().map(rename) {
        command = command.about(text);
    }
    if let Some(text) = command.get_long_about().map(rename) {
        command = command.long_about(text);
    }
    if let Some(text) = command.get_after_help().map(rename) {
        command = command.after_help(text);
    }
    let command = command.mut_args(|mut argument| {
        if let Some(text) = argument.get_help().map(rename) {
            argument = argument.help(text);
        }
        if let Some(text) = argument.get_long_help().map(rename) {
            argument = argument.long_help(text);
        }
        argument
    });
    command.mut_subcommands(renamed)
}
