//! `dynamo new`. `tests/external/tutorial` builds and runs the project.

use crate::support::run_in;
use std::{fs, os::unix::fs::symlink, path::Path};
use toml::{Table, Value};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn manifest(folder: &Path) -> Table {
    fs::read_to_string(folder.join("Cargo.toml")).unwrap().parse().unwrap()
}

/// Returns the fields of the dependency that name its source.
fn source(options: &[&str]) -> Table {
    let dir = tempfile::tempdir().unwrap();
    let (code, text) = run_in(dir.path(), &[&["new", "shop"], options].concat());
    assert_eq!(code, 0, "{options:?}: {text}");
    let dependency = &manifest(&dir.path().join("shop"))["dependencies"]["simpledynamo"];
    let mut fields = dependency.as_table().unwrap().clone();
    assert_eq!(fields.remove("features"), Some(Value::from(vec!["cli"])));
    assert_eq!(fields.remove("default-features"), Some(Value::from(false)));
    fields
}

fn table(fields: &[(&str, &str)]) -> Table {
    fields.iter().map(|(key, value)| (key.to_string(), Value::from(*value))).collect()
}

#[test]
fn a_project_has_its_name_a_valid_cluster_and_the_tested_versions() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("a b")).unwrap();
    let (code, text) = run_in(dir.path(), &["new", "a b/my-shop"]);
    assert!(code == 0 && text.ends_with("cd 'a b/my-shop' && cargo run -- up\n"), "{text}");
    let project = dir.path().join("a b/my-shop");
    assert_eq!(manifest(&project)["package"]["name"].as_str(), Some("my-shop"));
    assert_eq!(manifest(&project)["profile"]["release"].get("panic"), None, "a handler may panic");
    for (file, original) in [("Cargo.lock", "Cargo.lock"), ("src/main.rs", "examples/shop/main.rs")]
    {
        let original = fs::read(Path::new(ROOT).join(original)).unwrap();
        assert!(fs::read(project.join(file)).unwrap() == original, "{file}");
    }
    assert!(fs::read_to_string(project.join(".gitignore")).unwrap().contains("/data\n"));
    assert!(project.join("cluster.toml").exists());
    assert_eq!(run_in(&project, &["check-config"]).0, 0);
}

/// The example is compiled with the workspace's versions, which the lock file must also allow.
#[test]
fn a_project_requires_the_versions_of_the_workspace() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_in(dir.path(), &["new", "shop"]).0, 0);
    let workspace = &manifest(Path::new(ROOT))["workspace"];
    let project = manifest(&dir.path().join("shop"));
    for field in ["edition", "rust-version"] {
        assert_eq!(project["package"][field], workspace["package"][field]);
    }
    // The workspace may accept a range of versions, but it is tested with the locked one.
    let lock = fs::read_to_string(Path::new(ROOT).join("Cargo.lock")).unwrap();
    let lock: toml::Table = lock.parse().unwrap();
    for (name, dependency) in project["dependencies"].as_table().unwrap() {
        if name != "simpledynamo" {
            let mut packages = lock["package"].as_array().unwrap().iter();
            let locked = packages.find(|it| it["name"].as_str() == Some(name)).unwrap();
            let ours = locked["version"].as_str().unwrap();
            let theirs = dependency["version"].as_str().unwrap();
            assert!(format!("{ours}.").starts_with(&format!("{theirs}.")), "{name}");
        }
    }
}

#[test]
fn the_source_is_this_clone_or_the_named_one() {
    let root = fs::canonicalize(ROOT).unwrap();
    let clone = table(&[("path", root.to_str().unwrap())]);
    assert_eq!(source(&[]), clone);
    assert_eq!(source(&["--path", &format!("{ROOT}/src/..")]), clone);
    assert_eq!(source(&["--version", "0.7.1-rc.1"]), table(&[("version", "0.7.1-rc.1")]));
    assert_eq!(
        source(&["--version", "1", "--registry", "ours"]),
        table(&[("version", "1"), ("registry", "ours")])
    );
    let url = "file:///NAME/SOURCE\"\n[patch]\n'''\\";
    assert_eq!(source(&["--git", url, "--rev", "v1"]), table(&[("git", url), ("rev", "v1")]));
}

#[test]
fn a_bad_name_or_source_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let long = "a".repeat(65);
    let invalid =
        ["Shop", "läden", "1shop", "./-shop", "a.b", "a b", "a\"b", ".", "..", "/", &long];
    let mut cases = Vec::from_iter(invalid.map(|name| (vec![name], 2, "a valid name")));
    for (line, code, reason) in [
        ("match", 2, "keyword"),
        ("test", 2, "standard library"),
        ("proc-macro", 2, "standard library"),
        ("deps", 2, "Cargo's build"),
        ("serde", 2, "dependency"),
        ("dynamo", 2, "such as my-dynamo"),
        ("missing/shop", 1, "parent folder"),
        ("shop --path missing", 2, "--path missing"),
        ("shop --path .", 2, "no Cargo.toml of `simpledynamo`"),
        ("shop --git git@host:repository", 2, "ssh://"),
        ("shop --version latest", 2, "such as 0.7.0"),
        ("shop --rev a", 2, "--git"),
        ("shop --rev a --version 1", 2, "cannot be used with"),
        ("shop --git file:///a --version 1", 2, "cannot be used with"),
    ] {
        cases.push((line.split(' ').collect(), code, reason));
    }
    for (arguments, expected, reason) in cases {
        let (code, text) = run_in(dir.path(), &[&["new"], &arguments[..]].concat());
        assert!(code == expected && text.contains(reason), "{arguments:?}: {code}, {text}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0, "{arguments:?}");
    }
}

#[test]
fn nothing_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    fs::create_dir(path("folder")).unwrap();
    fs::write(path("folder/Cargo.toml"), "mine").unwrap();
    fs::write(path("file"), "mine").unwrap();
    symlink("nowhere", path("link")).unwrap();
    for name in ["folder", "file", "link"] {
        let (code, text) = run_in(dir.path(), &["new", name]);
        assert!(code == 1 && text.contains("already exists"), "{name}: {text}");
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 3);
    assert_eq!(fs::read_dir(path("folder")).unwrap().count(), 1);
    for file in ["folder/Cargo.toml", "file"] {
        assert_eq!(fs::read_to_string(path(file)).unwrap(), "mine");
    }
}

#[test]
fn a_project_inside_a_workspace_is_its_own() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("Cargo.toml"), "[workspace]").unwrap();
    let (code, text) = run_in(dir.path(), &["new", "shop"]);
    assert!(code == 0 && text.contains("`exclude`"), "{text}");
    assert!(manifest(&dir.path().join("shop")).contains_key("workspace"));
}
