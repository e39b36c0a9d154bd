//! Imports between the modules of one package: no cycles, and the documented layers.

use crate::{
    assert_no_findings,
    repository::{is_test, members, production_code, read, rust_files},
};
use std::collections::{BTreeMap, BTreeSet};

/// The source folders of the packages whose modules must not import each other in a cycle.
const LAYERED: [&str; 6] =
    ["src", "src/resp", "actors/src", "actors/base/src", "actors/protocol/src", "actors/data/src"];
/// The same for packages in which the files beside `lib.rs` count as one module with it.
const LAYERED_BY_FOLDER: [&str; 2] = ["src/config", "actors/bridge/src"];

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

#[test]
fn only_an_inline_test_module_is_left_out() {
    let text =
        "#[cfg(test)]\nmod tests;\nuse crate::a;\n#[cfg(test)]\nmod more {\n    use crate::b;\n}";
    assert_eq!(paths(&production_code(text)), [["crate", "a"]]);
}

/// Returns the modules that a `lib.rs` takes from other packages of the workspace.
fn reexports(code: &str) -> BTreeSet<&str> {
    let statements = code.split("use simpledynamo_").skip(1).filter_map(|it| it.split(';').next());
    let items = statements.flat_map(|it| it.split([',', '}']));
    let names = items.filter_map(|it| it.trim().rsplit([' ', ':', '{']).next());
    names.filter(|name| name.starts_with(char::is_lowercase)).collect()
}

#[test]
fn reexports_have_their_new_names() {
    let code = "pub use simpledynamo_x::{self as a, b, y::Z};\nuse simpledynamo_y as c;\nuse d::e;";
    assert_eq!(reexports(code), BTreeSet::from(["a", "b", "c"]));
}

/// Returns the module path of a file below its package's source folder.
fn module_path<'a>(folder: &str, file: &'a str) -> Vec<&'a str> {
    let names = file[folder.len() + 1..].trim_end_matches(".rs").split('/');
    names.filter(|name| !matches!(*name, "mod" | "lib" | "main")).collect()
}

/// Returns the path and the production code of each file of the package with this source folder.
fn sources(folder: &str) -> Vec<(String, String)> {
    let is_below = |path: &str, folder: &str| path.starts_with(&format!("{folder}/"));
    let mut nested = members();
    nested.retain(|member| is_below(member, folder));
    rust_files()
        .into_iter()
        .filter(|(file, _)| is_below(file, folder) && !is_test(file))
        .filter(|(file, _)| !nested.iter().any(|member| is_below(file, member)))
        .map(|(file, text)| (file, production_code(&text)))
        .collect()
}

/// Maps each top-level module of a package to the own or re-exported modules that it imports, each
/// with one importing file. An item of `lib.rs` counts as the module `self`.
fn imports(folder: &str) -> BTreeMap<String, BTreeMap<String, String>> {
    let sources = sources(folder);
    let library = production_code(&read(&format!("{folder}/lib.rs")));
    let mut modules = reexports(&library);
    for (file, _) in &sources {
        if !LAYERED_BY_FOLDER.contains(&folder) || file.ends_with("/mod.rs") {
            modules.extend(module_path(folder, file).first());
        }
    }
    let module_of =
        |path: &[&str]| *path.first().and_then(|it| modules.get(*it)).unwrap_or(&"self");
    let mut imports: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (file, code) in &sources {
        let own_path = module_path(folder, file);
        let importer = module_of(&own_path);
        // `lib.rs` names its modules directly, and any file can name a re-exported package.
        let prefix = if own_path.is_empty() { "" } else { "simpledynamo_" };
        let mut imported = modules.clone();
        imported.retain(|module| code.contains(&format!("{prefix}{module}::")));
        for path in paths(code) {
            let ups = path.iter().take_while(|name| **name == "super").count();
            let start =
                if ups == 0 { &[] } else { &own_path[..own_path.len().saturating_sub(ups)] };
            imported.insert(module_of(&[start, &path[ups.max(1)..]].concat()));
        }
        imported.remove(importer);
        let edges = imported.into_iter().map(|module| (module.to_owned(), file.clone()));
        imports.entry(importer.to_owned()).or_default().extend(edges);
    }
    imports
}

#[test]
fn modules_have_no_import_cycles() {
    let mut cycles = Vec::new();
    for folder in LAYERED.into_iter().chain(LAYERED_BY_FOLDER) {
        let imports = imports(folder);
        assert!(imports.values().any(|it| !it.is_empty()), "no imports found in {folder}");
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
    let section = page.split("\n#").find(|it| it.starts_with("## The runtime's layers")).unwrap();
    let rows: Vec<_> = section.lines().filter_map(|line| line.split('|').nth(1)).collect();
    let depth = |module: &str| {
        let row = rows.iter().position(|row| row.contains(&format!("`{module}`")));
        row.unwrap_or_else(|| panic!("docs/architecture.md has no layer for {module}"))
    };
    let mut imports = imports("actors/src");
    imports.retain(|module, _| module != "self");
    assert!(imports["detector"].contains_key("messages"), "{imports:?}");
    assert!(imports["replica"].contains_key("storage"), "{imports:?}");
    let mut upward = Vec::new();
    for (module, others) in &imports {
        let higher = others.iter().filter(|(other, _)| depth(other) < depth(module));
        upward.extend(higher.map(|(other, file)| format!("{file} imports {other}")));
    }
    assert_no_findings("a lower layer must not import a higher one", upward);
}
