//! The file of users, in the format of Redis's ACL file: a line `user NAME rules…` for each.
//! A line that begins with `#` is a comment.

use super::{
    MOST_BYTES,
    user::{PasswordHash, UserRuleError, UserRules, is_name},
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

/// Bytes of a file of users: tens of thousands of them.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Bytes of a line: the rules of one user as they are shown, with room for other ways to type them.
const LINE_BYTES_MAX: usize = 4 * MOST_BYTES;

/// What tells one state of a file from another: its inode, its size, and when it was changed.
pub(super) type FileState = (u64, u64, i64, i64);

/// The state of the file; none where there is none.
pub(super) fn state(file: &Path) -> Option<FileState> {
    let known = fs::metadata(file).ok()?;
    Some((known.ino(), known.size(), known.mtime(), known.mtime_nsec()))
}

/// The users of a file by their names.
///
/// # Errors
/// What is wrong, with file, line and mend.
pub(super) fn read(file: &Path) -> Result<BTreeMap<Bytes, UserRules>, String> {
    let name = file.display();
    let mut text = Vec::new();
    let read =
        File::open(file).and_then(|open| open.take(FILE_BYTES_MAX + 1).read_to_end(&mut text));
    let length = read.map_err(|error| {
        format!("{name} cannot be read ({error}): make the file, which may be empty, or remove `users` from cluster.toml")
    })?;
    if length as u64 > FILE_BYTES_MAX {
        return Err(format!("{name} is longer than {FILE_BYTES_MAX} bytes: name a file of users"));
    }
    parse(&text.into()).map_err(|(line, what)| format!("{name}:{line}: {what}"))
}

/// The users in a text; or the number of a line, what is wrong with it, and the mend.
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
        let wrong = |what: String| (at + 1, what);
        if line.len() > LINE_BYTES_MAX {
            return Err(wrong(format!(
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
                return Err(wrong(
                    "a line is `user NAME rules...`: correct it, or begin it with `#`".to_owned(),
                ));
            }
        };
        let shown = args::text(name);
        if !is_name(name) || *name == super::RING {
            return Err(wrong(format!(
                "the name '{shown}' has characters that are none for a name: choose another one"
            )));
        }
        if users.contains_key(name) {
            return Err(wrong(format!("user '{shown}' is there twice: keep one of the two lines")));
        }
        let words = acl::merged(words).map_err(|_| {
            wrong(format!("a parenthesis of user '{shown}' is not closed: add `)`"))
        })?;
        let mut rules = UserRules::default();
        rules.set_all(&words).map_err(|(word, error)| {
            let word = without_password(&word);
            wrong(format!("user '{shown}', '{word}': {}: correct or remove it", error.text()))
        })?;
        users.insert(name.clone(), rules);
    }
    Ok(users)
}

/// A rule as a message may show it.
pub(super) fn without_password(word: &[u8]) -> String {
    match word {
        [sign @ (b'>' | b'<' | b'#' | b'!'), ..] => format!("{}(hidden)", char::from(*sign)),
        _ => args::text(word),
    }
}

/// The lines of a file. The rules of each user come without the passwords in `hidden`.
pub(super) fn lines<'a>(
    users: impl Iterator<Item = (&'a Bytes, &'a UserRules)>,
    hidden: &[PasswordHash],
) -> Vec<u8> {
    let line = |(name, rules): (&Bytes, &UserRules)| {
        let rules = rules.describe(|password| !hidden.contains(password));
        [b"user ", &name[..], b" ", &rules, b"\n"].concat()
    };
    users.flat_map(line).collect()
}

/// Replaces the file as a whole. It belongs to its user alone.
///
/// # Errors
/// The file system's. The old file is there then.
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
        // It may not be there.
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
    /// The error of `ACL SETUSER` for a word of it.
    pub(crate) fn told(self, word: &[u8]) -> String {
        format!("Error in ACL SETUSER modifier '{}': {}", args::text(word), self.text())
    }
}
