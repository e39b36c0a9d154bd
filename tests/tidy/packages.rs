//! The dependencies between the packages of the workspace.

use crate::{
    assert_no_findings,
    repository::{members, read},
};
use std::collections::BTreeSet;
use toml::Table;

/// The folder of each package, and the packages that it and its tests may depend on.
const ALLOWED: [(&str, &[&str]); 10] = [
    (".", &["resp", "config", "actors", "protocol", "data", "log"]),
    ("src/resp", &["config", "actors", "protocol", "data", "log"]),
    ("src/config", &["actors", "protocol", "data", "log"]),
    ("actors", &["bridge", "storage", "base", "protocol", "data", "log"]),
    ("actors/bridge", &["base", "protocol", "data", "log"]),
    ("actors/storage", &["base", "protocol", "data", "log"]),
    ("actors/base", &["protocol", "data", "log"]),
    ("actors/protocol", &["data"]),
    ("actors/data", &[]),
    // This dependency is the crate `log` itself.
    ("actors/log", &["log"]),
];

/// Returns the names in one kind of a package's dependency tables, for all targets.
fn dependencies(folder: &str, kind: &str) -> BTreeSet<String> {
    let manifest: Table = read(&format!("{folder}/Cargo.toml")).parse().unwrap();
    let targets = manifest.get("target").into_iter().flat_map(|it| it.as_table().unwrap().values());
    let tables = targets.filter_map(|target| target.get(kind)).chain(manifest.get(kind));
    tables.flat_map(|table| table.as_table().unwrap().keys().cloned()).collect()
}

#[test]
fn dependencies_point_one_way() {
    let mut found = Vec::new();
    for (folder, allowed) in ALLOWED {
        let kinds = ["dependencies", "dev-dependencies", "build-dependencies"];
        for name in kinds.iter().flat_map(|kind| dependencies(folder, kind)) {
            let is_member = name.starts_with("simpledynamo") || name == "log";
            if is_member && !allowed.contains(&name.trim_start_matches("simpledynamo-")) {
                found.push(format!("{folder}/Cargo.toml: {name}"));
            }
        }
    }
    assert_no_findings("a package depends only on those that `ALLOWED` lists", found);
}

#[test]
fn every_package_has_a_rule_and_is_documented() {
    let page = read("docs/architecture.md");
    for member in members() {
        assert!(ALLOWED.iter().any(|(folder, _)| *folder == member), "`ALLOWED` lacks {member}");
        assert!(page.contains(&format!("\n| [`{member}`]")), "docs/architecture.md lacks {member}");
    }
}

#[test]
fn the_protocol_package_stays_pure() {
    let allowed =
        ["bytes", "postcard", "serde", "simpledynamo-data", "smallvec"].map(str::to_owned);
    assert_eq!(dependencies("actors/protocol", "dependencies"), BTreeSet::from(allowed));
}
