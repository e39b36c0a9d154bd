//! The structure of the manual: links, paths and indexes.

use crate::{
    assert_no_findings,
    repository::{links, pages, read, root, rust_files},
};
use std::fs;

const INDEXES: [&str; 2] = ["docs/README.md", "docs/internals.md"];
/// A path that starts with one of these folders is a path in the repository.
const FOLDERS: [&str; 10] =
    [".ci", ".fuzz", "actors", "bench", "docs", "examples", "fuzz", "packaging", "src", "tests"];
/// A folder that the benchmark creates, and a placeholder.
const EXEMPT: [&str; 2] = ["bench/results", "name/mod.rs"];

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

/// Returns the words of a page's inline code that could be literal paths.
fn quoted_words(text: &str) -> Vec<&str> {
    let prose = text.split("```").step_by(2);
    let quoted = prose.flat_map(|it| it.split('`').skip(1).step_by(2));
    let is_plain = |word: &&str| word.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    quoted.flat_map(str::split_whitespace).filter(is_plain).collect()
}

#[test]
fn only_inline_code_is_searched_for_paths() {
    let text = "a/b `c/d --e` `f/*.rs`\n```\n`g/h`\n```\n[`i.rs`](j)";
    assert_eq!(quoted_words(text), ["c/d", "--e", "i.rs"]);
}

/// A page may name a Rust file by the end of its path.
#[test]
fn quoted_paths_exist() {
    let sources = rust_files();
    let mut missing = Vec::new();
    for name in pages() {
        for word in quoted_words(&read(&name)) {
            let exists = match word.split_once('/') {
                _ if EXEMPT.iter().any(|start| word.starts_with(start)) => continue,
                Some((folder, _)) if FOLDERS.contains(&folder) => root().join(word).exists(),
                _ if word.ends_with(".rs") => {
                    sources.iter().any(|(file, _)| file.ends_with(&format!("/{word}")))
                }
                _ => continue,
            };
            if !exists {
                missing.push(format!("{name}: {word}"));
            }
        }
    }
    assert_no_findings("paths in backticks exist in the repository", missing);
}

#[test]
fn every_page_is_in_an_index() {
    let indexes = INDEXES.map(read).concat();
    let listed: Vec<_> = links(&indexes).iter().filter_map(|it| it.split('#').next()).collect();
    let mut missing = pages();
    missing.retain(|name| {
        let link = name.strip_prefix("docs/").map_or_else(|| format!("../{name}"), str::to_owned);
        name != "README.md" && !listed.contains(&link.as_str())
    });
    assert_no_findings("docs/README.md or docs/internals.md links every page", missing);
}

#[test]
fn the_readme_links_both_indexes() {
    let readme = read("README.md");
    for index in INDEXES {
        assert!(links(&readme).contains(&index), "README.md does not link {index}");
    }
}

#[test]
fn the_readme_is_short() {
    let lines = read("README.md").lines().count();
    assert!(lines < 180, "README.md has {lines} lines: move details to their pages");
}

#[test]
fn the_tutorial_is_short() {
    let words = read("docs/tutorial.md").split_whitespace().count();
    assert!(words <= 1_500, "docs/tutorial.md has {words} words: move details to the guides");
}
