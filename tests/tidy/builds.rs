//! Rules for the builds: the README's commands share one, and every test belongs to a tier.

use crate::{
    assert_no_findings,
    repository::{read, root, rust_files},
};
use std::{collections::BTreeSet, process::Command};

/// Returns each package that these options of `cargo tree` select, with its features.
fn packages(options: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--locked", "--prefix=none", "--format={p} [{f}]"]).args(options);
    let out = tree.current_dir(root()).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let text = String::from_utf8(out.stdout).unwrap();
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_tests_rebuild_no_package_of_the_program() {
    let program = packages(&["--edges=normal,build"]);
    let tests = packages(&["--workspace", "--edges=normal,build,dev"]);
    assert!(program.iter().any(|package| package.starts_with("actix ")), "{program:?}");
    assert_no_findings(
        "the tests enable further features of these packages; enable them in Cargo.toml too",
        program.difference(&tests).cloned().collect(),
    );
}

/// No command runs a test that is ignored for another reason, or in another executable.
#[test]
fn an_ignored_test_is_in_the_long_tier_or_manual() {
    let config: toml::Table = read(".cargo/config.toml").parse().unwrap();
    let command = Vec::from_iter(config["alias"]["test-long"].as_str().unwrap().split(' '));
    let executables = command.windows(2).filter(|pair| pair[0] == "--test");
    let paths = Vec::from_iter(executables.map(|pair| format!("tests/{}", pair[1])));
    let mut found = Vec::new();
    for (file, text) in rust_files().iter().filter(|it| !it.0.starts_with("tests/external/")) {
        let is_built = paths.iter().any(|path| {
            file.contains(&format!("{path}/")) || file.ends_with(&format!("{path}.rs"))
        });
        let lines = Vec::from_iter(text.lines().map(str::trim_start));
        for pair in lines.windows(2) {
            let is_manual = pair[1].contains(concat!("fn manual", "_"));
            let is_right = match pair[0] {
                "#[ignore = \"long tier\"]" => is_built && !is_manual,
                line => line.starts_with("#[ignore") == is_manual,
            };
            found.extend((!is_right).then(|| format!("{file}: {}", pair[1])));
        }
    }
    assert_no_findings("docs/testing.md has the rules of the long tier", found);
}

/// By default, systemd sends SIGTERM to every process of a unit.
#[test]
fn the_systemd_unit_spares_the_child_processes_of_jobs() {
    assert!(read("packaging/dynamo@.service").lines().any(|line| line == "KillMode=mixed"));
}
