//! Command dispatch: the command table, and all commands that run other commands.

#[cfg(test)]
pub(crate) mod extremes;
pub mod script;
pub mod table;
