//! The code that the manual quotes is the current code.
//!
//! Each Rust block of the tour is from the file to which the last link before it leads. Indentation
//! is ignored, and a line `// ...` stands for any number of lines.

use crate::{
    assert_no_findings,
    repository::{links, read},
};

/// Returns the first line of the first piece that `source` does not have after the earlier pieces.
fn missing_piece<'a>(excerpt: &'a str, source: &str) -> Option<&'a str> {
    let excerpt: Vec<_> = excerpt.lines().map(str::trim).collect();
    let source: Vec<_> = source.lines().map(str::trim).collect();
    let mut rest = &source[..];
    for piece in excerpt.split(|line| *line == "// ...").filter(|piece| !piece.is_empty()) {
        match rest.windows(piece.len()).position(|lines| lines == piece) {
            Some(at) => rest = &rest[at + piece.len()..],
            None => return Some(piece[0]),
        }
    }
    None
}

#[test]
fn an_excerpt_may_differ_only_in_indentation_and_marked_omissions() {
    let source = "fn f() {\n    a(1);\n    b(2);\n    c(3);\n}";
    for (case, excerpt, missing) in [
        ("other indentation", "a(1);\n  b(2);", None),
        ("marked omissions", "a(1);\n    // ...\nc(3);\n// ...", None),
        ("a changed line", "a(1);\nb(9);", Some("a(1);")),
        ("a changed line in a later piece", "a(1);\n// ...\nc(9);", Some("c(9);")),
        ("a part of a line", "a(1)", Some("a(1)")),
        ("an unmarked omission", "a(1);\nc(3);", Some("a(1);")),
        ("swapped pieces", "c(3);\n// ...\na(1);", Some("a(1);")),
        ("a repeated piece", "b(2);\n// ...\nb(2);", Some("b(2);")),
    ] {
        assert_eq!(missing_piece(excerpt, source), missing, "{case}");
    }
}

#[test]
fn the_tour_quotes_the_current_code() {
    let tour = read("docs/tour.md");
    assert!(tour.contains("```rust\n"), "docs/tour.md has no excerpt");
    let parts: Vec<_> = tour.split("```").collect();
    let mut stale = Vec::new();
    for [prose, block] in parts.as_chunks::<2>().0 {
        let (language, excerpt) = block.split_once('\n').unwrap();
        if !language.starts_with("rust") {
            continue;
        }
        let file = links(prose).pop().and_then(|link| link.strip_prefix("../"));
        let file = file.unwrap_or_else(|| panic!("no link to a file precedes:\n{excerpt}"));
        if let Some(line) = missing_piece(excerpt, &read(file)) {
            stale.push(format!("{file}: the lines from `{line}`"));
        }
    }
    assert_no_findings("update these excerpts in docs/tour.md, and the text around them", stale);
}

#[test]
fn documented_scenario_matches_its_test() {
    let shown = format!("```rust\n{}```", read("tests/scenario.rs"));
    assert!(
        read("docs/testing.md").contains(&shown),
        "docs/testing.md does not show tests/scenario.rs word for word"
    );
}
