//! Validation of a new project's name, which Cargo uses for a package, a crate and an executable.

use std::path::Path;

/// The limit of Cargo's default registry.
const NAME_BYTES_MAX: usize = 64;

/// The reserved names, each list with its reason.
const RESERVED: [(&str, &str); 4] = [
    (
        "a Rust keyword",
        "abstract as async await become box break const continue crate do dyn else enum extern \
         false final fn for gen if impl in let loop macro match mod move mut override priv pub ref \
         return self static struct super trait true try type typeof unsafe unsized use virtual \
         where while yield",
    ),
    ("a crate of Rust's standard library", "alloc core proc_macro std test"),
    ("a folder of Cargo's build", "build deps examples incremental"),
    ("a dependency or a program of SimpleDynamo", "axum dynamo mimalloc serde simpledynamo tokio"),
];

/// Returns the name of the project in this folder.
pub(super) fn of(folder: &Path) -> Result<&str, String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    let is_valid = |name: &&str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(is_allowed)
            && name.len() <= NAME_BYTES_MAX
    };
    let Some(name) = folder.file_name().and_then(|name| name.to_str()).filter(is_valid) else {
        return Err(format!(
            "{folder:?} does not end in a valid name: begin with a letter, and use up to \
             {NAME_BYTES_MAX} of a-z, 0-9, - and _, as in my-shop"
        ));
    };
    let crate_name = name.replace('-', "_");
    match RESERVED.iter().find(|(_, names)| names.split(' ').any(|it| it == crate_name)) {
        Some((reason, _)) => {
            Err(format!("`{name}` is {reason}: choose another name, such as my-{name}"))
        }
        None => Ok(name),
    }
}
