//! The users file, in the format of Redis's ACL file: one line `user NAME rules…` per user. A line
//! that begins with `#` is a comment.

use super::{
    DEFAULT, RULES_BYTES_MAX,
    user::{PasswordHash, UserRuleError, UserRules, is_valid_name},
};
use bytes::Bytes;
use simpledynamo_data::{acl, common::args};
use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::Path,
};

/// The limit on the file size. It allows tens of thousands of users.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The limit on a line. It allows for rules that are longer than their canonical form.
const LINE_BYTES_MAX: usize = 4 * RULES_BYTES_MAX;

/// The inode, size and modification time of a file, for detecting changes.
pub(super) type FileState = (u64, u64, i64, i64);

pub(super) fn state(file: &Path) -> Option<FileState> {
    let metadata = fs::metadata(file).ok()?;
    Some((metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
}

/// Reads the users of a file. An error names the file, the line and the fix.
pub(super) fn read(file: &Path) -> Result<BTreeMap<Bytes, UserRules>, String> {
    let name = file.display();
    let mut text = Vec::new();
    let read =
        File::open(file).and_then(|open| open.take(FILE_BYTES_MAX + 1).read_to_end(&mut text));
    let length = read.map_err(|error| {
        format!("{name} cannot be read ({error}): create the file, which may be empty, or remove `users` from cluster.toml")
    })?;
    if length as u64 > FILE_BYTES_MAX {
        return Err(format!(
            "{name} is longer than {FILE_BYTES_MAX} bytes: check that `users` in cluster.toml names a users file"
        ));
    }
    parse(&text.into()).map_err(|(line, message)| format!("{name}:{line}: {message}"))
}

/// Parses the text of a users file. An error has the line number and a message.
pub(super) fn parse(text: &Bytes) -> Result<BTreeMap<Bytes, UserRules>, (usize, String)> {
    if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
        return Err((
            1,
            "the file begins with the byte order mark of UTF-16: save it as UTF-8".into(),
        ));
    }
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let mut users = BTreeMap::new();
    for (at, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let line_error = |message: String| (at + 1, message);
        if line.len() > LINE_BYTES_MAX {
            return Err(line_error(format!(
                "the line is longer than {LINE_BYTES_MAX} bytes: shorten it"
            )));
        }
        let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let words: Vec<Bytes> = words.map(Bytes::copy_from_slice).collect();
        let (name, words) = match &words[..] {
            [] => continue,
            [first, ..] if first.starts_with(b"#") => continue,
            [user, name, words @ ..] if user == "user" => (name, words),
            _ => {
                return Err(line_error(
                    "expected `user NAME rules...`: correct the line, or comment it out with `#`"
                        .to_owned(),
                ));
            }
        };
        let shown = args::text(name);
        if !is_valid_name(name) || *name == super::CLUSTER_USER {
            return Err(line_error(format!(
                "the name '{shown}' is reserved or has invalid characters: choose another one"
            )));
        }
        if users.contains_key(name) {
            return Err(line_error(format!(
                "user '{shown}' is defined twice: keep one of the two lines"
            )));
        }
        let words = acl::merged(words).map_err(|_| {
            line_error(format!("a parenthesis of user '{shown}' is not closed: add `)`"))
        })?;
        let mut rules = UserRules::default();
        rules.set_all(&words).map_err(|(word, error)| {
            let word = redacted(&word);
            line_error(format!("user '{shown}', '{word}': {}: correct or remove it", error.text()))
        })?;
        users.insert(name.clone(), rules);
    }
    Ok(users)
}

/// Formats a rule for an error message, hiding any password or hash.
pub(super) fn redacted(word: &[u8]) -> String {
    match word {
        [sign @ (b'>' | b'<' | b'#' | b'!'), ..] => format!("{}(hidden)", char::from(*sign)),
        _ => args::text(word),
    }
}

/// Formats users as the text of a file, omitting the `hidden` passwords of `default`.
pub(super) fn lines<'a>(
    users: impl Iterator<Item = (&'a Bytes, &'a UserRules)>,
    hidden: &[PasswordHash],
) -> Vec<u8> {
    let line = |(name, rules): (&Bytes, &UserRules)| {
        let rules = rules.describe(|password| *name != DEFAULT || !hidden.contains(password));
        [b"user ", &name[..], b" ", &rules, b"\n"].concat()
    };
    users.flat_map(line).collect()
}

/// Replaces the file atomically, with mode 0600.
pub(super) fn write(file: &Path, text: &[u8]) -> io::Result<()> {
    let mut name = file.as_os_str().to_owned();
    name.push(format!(".tmp-{}", std::process::id()));
    let temporary = Path::new(&name);
    let written = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(temporary)
        .and_then(|mut open| {
            open.write_all(text)?;
            open.sync_all()
        })
        .and_then(|()| fs::rename(temporary, file))
        .and_then(|()| File::open(folder(file))?.sync_all());
    if written.is_err() {
        // The temporary file may not exist.
        let _ = fs::remove_file(temporary);
    }
    written
}

fn folder(file: &Path) -> &Path {
    match file.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

impl UserRuleError {
    pub(crate) fn setuser_message(self, word: &[u8]) -> String {
        format!("Error in ACL SETUSER modifier '{}': {}", args::text(word), self.text())
    }
}
