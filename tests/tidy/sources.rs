//! Rules for the text of each Rust file.

use crate::{
    assert_no_findings,
    repository::{is_test, production_code, rust_files},
};
use std::collections::BTreeSet;

#[test]
fn every_file_has_a_module_comment() {
    let undocumented = rust_files()
        .into_iter()
        .filter(|(_, text)| !text.starts_with("//! "))
        .map(|(name, _)| name)
        .collect();
    assert_no_findings("every file needs a module comment", undocumented);
}

/// Returns the lines that rustdoc shows of a file's examples, if they name an inner package.
fn inner_packages_in_examples(text: &str) -> Vec<&str> {
    let comments = text.lines().map(str::trim_start);
    let comments = comments.filter_map(|it| it.strip_prefix("///").or(it.strip_prefix("//!")));
    let mut is_example = false;
    let mut found = Vec::new();
    for line in comments.map(str::trim) {
        is_example ^= line.starts_with("```");
        if is_example && !line.starts_with("# ") && line.contains("simpledynamo_") {
            found.push(line);
        }
    }
    found
}

#[test]
fn only_the_visible_lines_of_an_example_count() {
    let text = "//! simpledynamo_a\n  /// ```\n  /// # use simpledynamo_b;\n  /// use simpledynamo_c;\n\
                /// ```\n/// simpledynamo_d\nuse simpledynamo_e;";
    assert_eq!(inner_packages_in_examples(text), ["use simpledynamo_c;"]);
}

/// A user depends only on `simpledynamo`, whose documentation includes that of its re-exports.
#[test]
fn examples_show_only_the_public_package() {
    let mut found = Vec::new();
    for (file, text) in rust_files().iter().filter(|it| !it.0.starts_with("tests/")) {
        found.extend(inner_packages_in_examples(text).iter().map(|line| format!("{file}: {line}")));
    }
    assert_no_findings("hide the line, or add `# use simpledynamo_actors as simpledynamo;`", found);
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
