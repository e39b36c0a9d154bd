//! The program's name in help, hints and errors: `dynamo`, or the name of a user's program that has
//! the subcommands.

use std::sync::OnceLock;

pub const DEFAULT: &str = "dynamo";

static NAME: OnceLock<String> = OnceLock::new();

/// Takes the name from the command line of this process.
pub fn adopt() {
    let invoked = std::env::args_os().next().map(std::path::PathBuf::from);
    if let Some(name) = invoked.as_ref().and_then(|path| path.file_name()?.to_str()) {
        NAME.get_or_init(|| name.to_owned());
    }
}

pub fn get() -> &'static str {
    NAME.get().map_or(DEFAULT, String::as_str)
}

/// Puts the program's name into the commands that `text` quotes in backticks.
pub fn in_hints(text: &str) -> String {
    text.replace("`dynamo ", &format!("`{} ", get()))
}

/// Like [`in_hints`], and also renames the examples that start an indented line.
pub fn in_help(text: &str) -> String {
    in_hints(text).replace("\n  dynamo ", &format!("\n  {} ", get()))
}
