//! Repository lints: the project's rules for layout, names and documentation, as tests.
//!
//! The checks read the text of files, not their syntax. A rule that needs a parser belongs in
//! clippy.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use simpledynamo_protocol::message::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const SOURCES: [&str; 4] = ["src", "actors/src", "actors/protocol/src", "actors/data/src"];
/// Folders whose modules must not import each other in a cycle.
const LAYERED: [&str; 5] = [SOURCES[0], SOURCES[1], SOURCES[2], SOURCES[3], "src/resp"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the files with this extension below `folder`, sorted.
fn files(folder: &str, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![root().join(folder)];
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
        {
            let path = entry.unwrap().path();
            if path.is_dir() {
                open.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    assert!(!found.is_empty(), "no {extension} files below {folder}");
    found
}

/// Returns the relative path and the text of every Rust file, including tests.
fn rust_files() -> Vec<(String, String)> {
    ["src", "tests", "actors"]
        .iter()
        .flat_map(|folder| files(folder, "rs"))
        .map(|path| (relative(&path), fs::read_to_string(&path).unwrap()))
        .collect()
}

/// Returns the Markdown pages whose links and commands are checked.
fn pages() -> Vec<String> {
    let docs = files("docs", "md").into_iter().map(|path| relative(&path));
    docs.chain(["README.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(str::to_owned)).collect()
}

fn relative(path: &Path) -> String {
    path.strip_prefix(root()).unwrap().display().to_string()
}

fn is_test(file: &str) -> bool {
    file.contains("/tests/") || file.ends_with("tests.rs")
}

#[track_caller]
fn assert_no_findings(rule: &str, findings: Vec<String>) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}

/// Returns a file's text without its comments and its inline test module, which ends the file.
fn production_code(text: &str) -> String {
    let inline_tests = text.match_indices("#[cfg(test)]\nmod ").map(|(at, _)| at).find(|at| {
        text[*at..].lines().nth(1).is_some_and(|declaration| declaration.ends_with('{'))
    });
    let production_code = &text[..inline_tests.unwrap_or(text.len())];
    production_code
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn only_an_inline_test_module_is_left_out() {
    let text =
        "#[cfg(test)]\nmod tests;\nuse crate::a;\n#[cfg(test)]\nmod more {\n    use crate::b;\n}";
    assert_eq!(paths(&production_code(text)), [["crate", "a"]]);
}

/// Returns the paths in `text` that start with `crate` or `super`, with `use` groups expanded.
fn paths(text: &str) -> Vec<Vec<&str>> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    let (mut rest, mut path, mut groups) = (text, Vec::new(), Vec::<Vec<&str>>::new());
    while let Some(first) = rest.chars().next() {
        let length = rest.find(|c| !is_name(c)).unwrap_or(rest.len()).max(first.len_utf8());
        let (token, after) = rest.split_at(length);
        rest = after;
        if is_name(first) && (!path.is_empty() || matches!(token, "crate" | "super")) {
            path.push(token);
            if let Some(after) = rest.strip_prefix("::") {
                rest = after;
            } else {
                found.push(std::mem::take(&mut path));
            }
            continue;
        }
        match first {
            '{' if !path.is_empty() => groups.push(path.clone()),
            ',' => path = groups.last().cloned().unwrap_or_default(),
            _ if first.is_whitespace() => {}
            _ => {
                groups.pop_if(|_| first == '}');
                path.clear();
            }
        }
    }
    found.retain(|path| path.len() > 1);
    found
}

#[test]
fn use_groups_are_expanded() {
    let text =
        "use crate::{\n    a::{b, c::d},\n    e as f,\n};\npub(super) fn g() { super::h(i, j) }";
    let found: Vec<_> = paths(text).iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["crate::a::b", "crate::a::c::d", "crate::e", "super::h"]);
}

/// Returns the module path of a source file or folder within its package.
fn module_path(file: &str) -> Vec<&str> {
    let names = file.trim_end_matches(".rs").split('/').skip_while(|name| *name != "src").skip(1);
    names.filter(|name| !matches!(*name, "mod" | "lib" | "main")).collect()
}

/// Maps each module directly below `folder` to the siblings that it imports, each with one
/// importing file. An item of the folder's own `mod.rs` or `lib.rs` counts as the module `self`.
fn imports(folder: &str) -> BTreeMap<String, BTreeMap<String, String>> {
    let base = module_path(folder);
    let mut sources = rust_files();
    sources.retain(|(file, _)| file.starts_with(&format!("{folder}/")) && !is_test(file));
    let child = |path: &[&str]| Some((*path.strip_prefix(&base[..])?.first()?).to_owned());
    let modules: BTreeSet<_> =
        sources.iter().filter_map(|(file, _)| child(&module_path(file))).collect();
    let mut imports: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (file, text) in &sources {
        let own_path = module_path(file);
        let importer = child(&own_path).unwrap_or("self".to_owned());
        let text = production_code(text);
        if importer == "self" {
            let used = modules.iter().filter(|module| text.contains(&format!("{module}::")));
            imports.entry(importer).or_default().extend(used.map(|m| (m.clone(), file.clone())));
            continue;
        }
        for path in paths(&text) {
            let ups = path.iter().take_while(|name| **name == "super").count();
            let start = if ups == 0 { &[] } else { &own_path[..own_path.len() - ups] };
            let Some(imported) = child(&[start, &path[ups.max(1)..]].concat()) else { continue };
            let imported = if modules.contains(&imported) { imported } else { "self".to_owned() };
            if imported != importer {
                imports.entry(importer.clone()).or_default().insert(imported, file.clone());
            }
        }
    }
    imports
}

#[test]
fn modules_have_no_import_cycles() {
    let mut cycles = Vec::new();
    for folder in LAYERED {
        let imports = imports(folder);
        assert!(imports.len() > 3, "no imports found in {folder}: {imports:?}");
        for (module, others) in &imports {
            for (other, file) in others {
                let (mut reached, mut open) = (BTreeSet::new(), vec![other]);
                while let Some(next) = open.pop() {
                    if reached.insert(next) {
                        open.extend(imports.get(next).into_iter().flat_map(BTreeMap::keys));
                    }
                }
                if reached.contains(module) {
                    cycles.push(format!("{file} imports {other}, which leads back to {module}"));
                }
            }
        }
    }
    assert_no_findings("a lower layer must not import a higher one", cycles);
}

#[test]
fn the_runtime_has_the_documented_layers() {
    let page = read("docs/architecture.md");
    let section = page.split("\n### ").find(|it| it.starts_with("`actors/src/`")).unwrap();
    let rows: Vec<_> = section.lines().filter_map(|line| line.split('|').nth(1)).collect();
    let depth = |module: &str| {
        let row = rows.iter().position(|row| row.contains(&format!("`{module}/`")));
        row.unwrap_or_else(|| panic!("docs/architecture.md has no layer for {module}"))
    };
    let mut imports = imports("actors/src");
    imports.retain(|module, _| !matches!(module.as_str(), "self" | "former_paths"));
    assert!(imports["detector"].contains_key("messages"), "{imports:?}");
    let mut upward = Vec::new();
    for (module, others) in &imports {
        let higher = others.iter().filter(|(other, _)| depth(other) < depth(module));
        upward.extend(higher.map(|(other, file)| format!("{file} imports {other}")));
    }
    assert_no_findings("a lower layer must not import a higher one", upward);
}

#[test]
fn every_file_has_a_module_comment() {
    let undocumented = rust_files()
        .into_iter()
        .filter(|(_, text)| !text.starts_with("//! "))
        .map(|(name, _)| name)
        .collect();
    assert_no_findings("every file needs a module comment", undocumented);
}

/// A path or a weak sync compiles for macOS, so `.ci/cross-check` cannot find these.
#[test]
fn only_the_platform_layer_depends_on_linux() {
    let words = ["\"/proc", "fsync(", "fdatasync(", "O_SYNC", "O_DIRECT"];
    let mut found = Vec::new();
    for (file, text) in rust_files() {
        if is_test(&file) || file.starts_with("tests/") || file.contains("/platform/") {
            continue;
        }
        let code = production_code(&text);
        let used = words.iter().filter(|word| code.contains(*word));
        found.extend(used.map(|word| format!("{file}: {word}")));
    }
    assert_no_findings("use actors/base/src/platform, and sync with the methods of `File`", found);
}

/// `docs/protocol/groups.md` describes the boundary.
#[test]
fn only_their_own_modules_open_key_groups_or_branch_on_them() {
    let own = ["/key_group", "/group_", "/members.rs", "/broken/groups.rs"];
    let internal = "KeyGroup GroupContext GroupHeader GroupOperation GROUP_KIND GROUP_MARKER \
        is_group group_of only_group group_root split_register member_name member_counts";
    let mut found = Vec::new();
    for (file, text) in rust_files() {
        if is_test(&file) || file.starts_with("tests/") || own.iter().any(|it| file.contains(it)) {
            continue;
        }
        let code = production_code(&text);
        let names = BTreeSet::from_iter(code.split(|c: char| !c.is_alphanumeric() && c != '_'));
        let used = internal.split(' ').filter(|name| names.contains(name));
        found.extend(used.map(|name| format!("{file}: {name}")));
    }
    // The definitions of stored keys and values list all their kinds, and the planner all routes.
    let expected = [
        "actors/data/src/value/database.rs: GROUP_MARKER",
        "actors/data/src/value/mod.rs: GROUP_KIND",
        "actors/protocol/src/execution/plan.rs: only_group",
    ];
    assert_eq!(found, expected, "move the decision into a module of the key groups");
}

#[test]
fn nothing_is_left_unfinished() {
    // Each forbidden word is split in two, so that the check does not flag this file.
    let words = [("TO", "DO"), ("FIX", "ME"), ("XX", "X:"), ("dbg", "!("), ("todo", "!(")];
    let words = words.map(|(a, b)| format!("{a}{b}"));
    let mut found = Vec::new();
    for (name, text) in rust_files() {
        for (at, line) in text.lines().enumerate() {
            if words.iter().any(|word| line.contains(word.as_str())) {
                found.push(format!("{name}:{}: {}", at + 1, line.trim()));
            }
        }
    }
    assert_no_findings("finish the work, or file an issue", found);
}

/// Returns the names in one dependency table of a manifest.
fn dependencies(manifest: &str, table: &str) -> BTreeSet<String> {
    let manifest: toml::Table = read(manifest).parse().unwrap();
    manifest[table].as_table().unwrap().keys().cloned().collect()
}

#[test]
fn dependencies_point_one_way() {
    let protocol = dependencies("actors/protocol/Cargo.toml", "dependencies");
    let allowed =
        ["bytes", "postcard", "serde", "simpledynamo-data", "smallvec"].map(str::to_owned);
    assert_eq!(protocol, BTreeSet::from(allowed), "the protocol package stays pure");
    let data = dependencies("actors/data/Cargo.toml", "dependencies");
    assert!(
        !data.iter().any(|name| name.starts_with("simpledynamo")),
        "the data package is below all"
    );
    let actors = dependencies("actors/Cargo.toml", "dependencies");
    assert!(actors.contains("simpledynamo-protocol") && !actors.contains("simpledynamo"));
    for manifest in ["Cargo.toml", "actors/Cargo.toml"] {
        assert!(!dependencies(manifest, "dev-dependencies").contains("simpledynamo"), "{manifest}");
    }
}

fn dynamo(arguments: &[&str]) -> String {
    let out = Command::new(env!("CARGO_BIN_EXE_dynamo")).args(arguments).output().unwrap();
    assert!(out.status.success(), "dynamo {arguments:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Returns every subcommand X that the text shows as `dynamo X` or `cargo run --release -- X`.
fn commands_named(text: &str) -> BTreeSet<String> {
    let mut named = BTreeSet::new();
    for before in ["dynamo ", "--release -- "] {
        for (at, _) in text.match_indices(before) {
            // `dynamo X` counts as a command, and not as prose, only after a backtick, a slash or a
            // line break.
            let typed = text[..at].chars().next_back().is_none_or(|c| "`/\n".contains(c));
            if before == "dynamo " && !typed {
                continue;
            }
            let rest = &text[at + before.len()..];
            let word = rest.split(|c: char| !(c.is_ascii_lowercase() || c == '-')).next();
            named.extend(
                word.filter(|word| !word.is_empty() && !word.starts_with('-')).map(str::to_owned),
            );
        }
    }
    named
}

#[test]
fn documented_commands_exist() {
    let help = dynamo(&["--help"]);
    let readme = commands_named(&read("README.md"));
    assert!(readme.contains("up") && readme.contains("kill"), "{readme:?}");
    for text in pages() {
        for command in commands_named(&read(&text)) {
            assert!(help.contains(&format!("\n  {command} ")), "{text} names `dynamo {command}`");
        }
    }
    let readme = read("README.md");
    for command in ["cargo run --release -- up", "cargo test --workspace", "tests/outside"] {
        assert!(readme.contains(command), "README.md does not name `{command}`");
    }
}

/// Returns the field names of the struct `of` in `src/config/file.rs`.
fn fields(of: &str) -> Vec<String> {
    let text = read("src/config/file.rs");
    let start = text.find(&format!("struct {of} {{")).unwrap_or_else(|| panic!("no struct {of}"));
    let fields: Vec<_> = text[start..]
        .lines()
        .skip(1)
        .take_while(|line| *line != "}")
        .filter_map(|line| line.trim().strip_prefix("pub(super) ")?.split(':').next())
        .map(str::to_owned)
        .collect();
    assert!(!fields.is_empty(), "no fields of {of}");
    fields
}

/// Whether the shipped `cluster.toml` shows the field with a comment. Node fields share one
/// comment.
fn described(shipped: &str, of: &str, field: &str) -> bool {
    let lines: Vec<_> = shipped.lines().collect();
    // `secret` and `password` are shown commented out.
    let shows = |line: &&str| line.trim_start_matches("# ").starts_with(&format!("{field} = "));
    let Some(at) = lines.iter().position(shows) else { return false };
    if of == "NodeFile" {
        return shipped.contains(&format!(" `{field}`: "));
    }
    let above = lines[..at].iter().rev().take_while(|line| !line.is_empty());
    above.into_iter().any(|line: &&str| line.starts_with("# "))
}

#[test]
fn every_field_of_the_configuration_is_documented() {
    let shipped = read("cluster.toml");
    let reference = read("docs/configuration.md");
    let mut missing = Vec::new();
    for of in ["ClusterFile", "TlsFile", "LimitsFile", "LoggingFile", "NodeFile"] {
        for field in fields(of) {
            // These fields are TOML tables. Their own fields are checked with the other structs.
            if ["limits", "logging", "node", "tls"].contains(&field.as_str()) {
                continue;
            }
            if !described(&shipped, of, &field) {
                missing.push(format!("{field} is not shown and described in cluster.toml"));
            }
            if !reference.contains(&format!("`{field}`")) {
                missing.push(format!("{field} is not in docs/configuration.md"));
            }
        }
    }
    assert_no_findings("every field of cluster.toml is documented", missing);
}

#[test]
fn every_message_is_documented() {
    let text = read("docs/protocol.md");
    let mut rows: Vec<(u16, String)> = Vec::new();
    for line in text.lines() {
        let mut cells = line.split('|').map(str::trim).skip(1);
        let (Some(tag), Some(name)) = (cells.next(), cells.next()) else { continue };
        if let Ok(tag) = tag.parse() {
            rows.push((tag, name.trim_matches('`').to_owned()));
        }
    }
    let tags: Vec<_> = Message::TAGS.iter().map(|(tag, name)| (*tag, (*name).to_owned())).collect();
    assert_eq!(rows, tags, "the table of messages in docs/protocol.md");
}

/// Returns the targets of a text's Markdown links, `[…](target)`.
fn links(text: &str) -> Vec<&str> {
    text.match_indices("](").filter_map(|(at, _)| text[at + 2..].split(')').next()).collect()
}

/// Converts a Markdown heading to the anchor by which links refer to it.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase();
    kept.chars()
        .filter(|c| c.is_alphanumeric() || *c == ' ' || *c == '-' || *c == '_')
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

#[test]
fn links_resolve() {
    let mut broken = Vec::new();
    for name in &pages() {
        let text = read(name);
        let dir = root().join(name).parent().unwrap().to_owned();
        for link in links(&text).into_iter().filter(|link| !link.contains("://")) {
            let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { root().join(name) } else { dir.join(path) };
            if !target.exists() {
                broken.push(format!("{name}: {link}: there is no such file"));
            } else if !fragment.is_empty() {
                let there = fs::read_to_string(&target).unwrap();
                let mut headings = there.lines().filter(|line| line.starts_with('#'));
                if !headings.any(|heading| anchor(heading) == fragment) {
                    broken.push(format!("{name}: {link}: there is no such heading"));
                }
            }
        }
    }
    assert_no_findings("links lead to files and headings that exist", broken);
}

#[test]
fn documented_scenario_matches_its_test() {
    let shown = format!("```rust\n{}```", read("tests/scenario.rs"));
    assert!(
        read("docs/testing.md").contains(&shown),
        "docs/testing.md does not show tests/scenario.rs word for word"
    );
}

#[test]
fn readme_links_every_page() {
    let readme = read("README.md");
    for name in pages().iter().filter(|name| *name != "README.md") {
        assert!(readme.contains(&format!("({name})")), "README.md does not link {name}");
    }
}
