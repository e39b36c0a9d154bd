//! The source of a new project's dependency on SimpleDynamo: the one that an option names, or the
//! one from which this program was installed.

use super::read_manifest;
use clap::{Args, builder::NonEmptyStringValueParser};
use semver::VersionReq;
use std::{
    env, fmt, fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const PACKAGE: &str = env!("CARGO_PKG_NAME");
const VERSION: &str = env!("CARGO_PKG_VERSION");
const BUILD_FOLDER: &str = env!("CARGO_MANIFEST_DIR");

#[derive(Args, Debug)]
pub(super) struct SourceArguments {
    /// Depend on the clone of SimpleDynamo in this folder.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["git", "rev", "version", "registry"])]
    path: Option<PathBuf>,
    /// Depend on this git repository.
    #[arg(long, value_name = "URL", value_parser = url, conflicts_with_all = ["version", "registry"])]
    git: Option<String>,
    /// The commit or tag of that repository. Default: the newest commit at the first build.
    #[arg(long, value_name = "COMMIT", value_parser = NonEmptyStringValueParser::new())]
    #[arg(requires = "git", conflicts_with_all = ["version", "registry"])]
    rev: Option<String>,
    /// Depend on this version in a registry, such as 0.7.0.
    #[arg(long, value_parser = version)]
    version: Option<String>,
    /// The name of that registry in Cargo's configuration, unless it is the default one.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    #[arg(requires = "version")]
    registry: Option<String>,
}

fn url(typed: &str) -> Result<String, &'static str> {
    match typed.split_once("://") {
        Some((scheme, rest)) if !scheme.is_empty() && !rest.is_empty() => Ok(typed.to_owned()),
        _ => Err("Cargo needs a URL with a scheme, such as https://, ssh:// or file://"),
    }
}

/// Accepts what Cargo accepts in a manifest.
fn version(typed: &str) -> Result<String, &'static str> {
    match VersionReq::parse(typed) {
        Ok(_) => Ok(typed.to_owned()),
        Err(_) => Err("write a version such as 0.7.0"),
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Source {
    Path(String),
    Git { url: String, rev: Option<String> },
    Registry { version: String, name: Option<String> },
}

impl SourceArguments {
    pub(super) fn resolve(&self) -> Result<Source, String> {
        if let Some(folder) = &self.path {
            return clone_in(folder);
        }
        if let Some(url) = self.git.clone() {
            return Ok(Source::Git { url, rev: self.rev.clone() });
        }
        if let Some(version) = self.version.clone() {
            return Ok(Source::Registry { version, name: self.registry.clone() });
        }
        installed(Path::new(BUILD_FOLDER), &install_record().unwrap_or_default()).ok_or_else(|| {
            format!(
                "the source of this program is not on this host, or is unknown: name SimpleDynamo \
                 {VERSION} with --path DIR, --git URL or --version VERSION"
            )
        })
    }
}

fn clone_in(folder: &Path) -> Result<Source, String> {
    let shown = folder.display();
    let absolute = folder.canonicalize().map_err(|error| format!("--path {shown}: {error}"))?;
    let name = || read_manifest(&absolute)?.get("package")?.get("name")?.as_str().map(String::from);
    if name().as_deref() != Some(PACKAGE) {
        return Err(format!("--path {shown}: the folder has no Cargo.toml of `{PACKAGE}`"));
    }
    let text = absolute.to_str().ok_or(format!("--path {shown}: Cargo needs a path in UTF-8"))?;
    Ok(Source::Path(text.to_owned()))
}

/// Reads the list that `cargo install` keeps beside its folder `bin`.
fn install_record() -> Option<String> {
    let program = env::current_exe().and_then(fs::canonicalize).ok()?;
    fs::read_to_string(program.parent()?.parent()?.join(".crates.toml")).ok()
}

/// Finds the source of a program that was built in this folder.
///
/// A folder in Cargo's cache is no source, because Cargo may delete it.
fn installed(build_folder: &Path, install_record: &str) -> Option<Source> {
    if let Some(source) = recorded(build_folder, install_record) {
        return Some(source);
    }
    // On another host, any user might create a build folder such as /tmp/build.
    let owner = fs::metadata(build_folder).ok()?.uid();
    let is_trusted = owner == 0 || owner == nix::unistd::geteuid().as_raw();
    let manifest = read_manifest(build_folder)?;
    let version = manifest.get("workspace")?.get("package")?.get("version")?.as_str()?;
    let is_cached = build_folder.join(".cargo-ok").exists();
    clone_in(build_folder).ok().filter(|_| is_trusted && !is_cached && version == VERSION)
}

/// Returns the repository or the default registry that Cargo has recorded for this program.
///
/// The name of the build folder shows whether the record describes this executable, which may have
/// been copied over the installed one.
fn recorded(build_folder: &Path, install_record: &str) -> Option<Source> {
    let folder = build_folder.file_name()?.to_str()?;
    let record: toml::Table = install_record.parse().ok()?;
    let prefix = format!("{PACKAGE} {VERSION} (");
    let mut packages = record.get("v1")?.as_table()?.keys();
    let id = packages.find_map(|package| package.strip_prefix(&prefix)?.strip_suffix(')'))?;
    match id.split_once('+')? {
        ("git", location) => {
            let (url, rev) = location.rsplit_once('#')?;
            let url = url.split('?').next()?;
            // A password must not reach a file that the user will commit.
            let authority = url.split('/').nth(2)?;
            let has_password = authority.split_once('@').is_some_and(|(user, _)| {
                user.contains(':') || url.starts_with("http") // A token may be the user name.
            });
            (rev.starts_with(folder) && !has_password)
                .then(|| Source::Git { url: url.to_owned(), rev: Some(rev.to_owned()) })
        }
        // A manifest names any other registry by a name, which the record lacks.
        ("registry", index) if index.ends_with("/rust-lang/crates.io-index") => (folder == PACKAGE
            || folder == format!("{PACKAGE}-{VERSION}"))
        .then(|| Source::Registry { version: VERSION.to_owned(), name: None }),
        _ => None,
    }
}

impl Source {
    /// Returns the lines that name this source in a dependency's table.
    pub(super) fn fields(&self) -> String {
        let field =
            |key: &str, value: &String| format!("{key} = {}\n", toml::Value::from(&**value));
        let optional = |key, value: &Option<String>| {
            value.as_ref().map(|value| field(key, value)).unwrap_or_default()
        };
        match self {
            Source::Path(path) => field("path", path),
            Source::Git { url, rev } => field("git", url) + &optional("rev", rev),
            Source::Registry { version, name } => {
                field("version", version) + &optional("registry", name)
            }
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Path(path) => write!(f, "in {path}"),
            Source::Git { url, rev: None } => write!(f, "at {url}"),
            Source::Git { url, rev: Some(rev) } => write!(f, "at {url}, commit {rev}"),
            Source::Registry { version, name: None } => write!(f, "{version}"),
            Source::Registry { version, name: Some(name) } => write!(f, "{version} from {name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const COMMIT: &str = "0123abcd0123abcd0123abcd0123abcd0123abcd";

    fn record(id: &str) -> String {
        format!(
            "[v1]\n\"other 1.0.0 (path+file:///a)\" = [\"other\"]\n\
             \"{PACKAGE} {VERSION} ({id})\" = [\"dynamo\"]\n"
        )
    }

    fn write_clone(folder: &Path, version: &str) {
        let text = format!("package.name = '{PACKAGE}'\nworkspace.package.version = '{version}'");
        fs::write(folder.join("Cargo.toml"), text).unwrap();
    }

    #[test]
    fn an_install_from_git_pins_its_commit_without_the_cache() {
        let source = |url: &str, folder: &str| {
            installed(&Path::new("/gone").join(folder), &record(&format!("git+{url}#{COMMIT}")))
        };
        let pinned = |url: &str| Some(Source::Git { url: url.into(), rev: Some(COMMIT.into()) });
        assert_eq!(source("https://a.test/b?branch=c", "0123abc"), pinned("https://a.test/b"));
        assert_eq!(source("ssh://git@a.test/b", "0123abc"), pinned("ssh://git@a.test/b"));
        assert_eq!(source("https://a.test/b", "fedcba9"), None, "another build");
        assert_eq!(source("https://ann:secret@a.test/b", "0123abc"), None);
        assert_eq!(source("https://token@a.test/b", "0123abc"), None);
    }

    #[test]
    fn only_the_default_registry_is_known_by_its_record() {
        let folder = PathBuf::from(format!("/gone/{PACKAGE}-{VERSION}"));
        let default = record("registry+https://a.test/rust-lang/crates.io-index");
        let expected = Source::Registry { version: VERSION.into(), name: None };
        assert_eq!(installed(&folder, &default), Some(expected));
        assert_eq!(installed(Path::new("/gone/src"), &default), None, "another build");
        assert_eq!(installed(&folder, &record("registry+https://a.test/index")), None);
    }

    #[test]
    fn the_build_folder_counts_only_as_a_clone_of_this_version() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().canonicalize().unwrap();
        assert_eq!(installed(&folder.join("gone"), ""), None);
        assert_eq!(installed(&folder, ""), None);
        write_clone(&folder, "0.0.1");
        assert_eq!(installed(&folder, ""), None);
        write_clone(&folder, VERSION);
        assert_eq!(installed(&folder, ""), Some(Source::Path(folder.display().to_string())));
        // Only root can give a folder away.
        if nix::unistd::geteuid().is_root() && std::os::unix::fs::chown(&dir, Some(1), None).is_ok()
        {
            assert_eq!(installed(&folder, ""), None, "another user's folder");
            std::os::unix::fs::chown(&dir, Some(0), None).unwrap();
        }
        fs::write(folder.join(".cargo-ok"), "").unwrap();
        assert_eq!(installed(&folder, ""), None, "Cargo's cache");
    }

    proptest! {
        #[test]
        fn any_text_stays_one_value(text in "(?s)(.|[\"'\\\\\n\r\0]){0,20}") {
            let source = Source::Git { url: text.clone(), rev: Some(text.clone()) };
            let table: toml::Table = source.fields().parse().unwrap();
            let values = Vec::from_iter(table.values().map(toml::Value::as_str));
            prop_assert_eq!(values, [Some(&*text); 2]);
        }

        #[test]
        fn no_record_or_option_panics(text in "(git\\+|registry\\+)?[a0é:/@#?+.-]{0,20}") {
            let _ = (recorded(Path::new("a"), &record(&text)), url(&text), version(&text));
        }
    }
}
