//! Replacement of one section in a Markdown report.

/// Replaces the section that has the same `## ` heading as `section`. If there is none, `section`
/// is inserted before the section `next`, or else appended.
pub fn replace(report: &str, section: &str, next: &str) -> String {
    let heading = section.trim_start().lines().next().unwrap_or_default();
    let start_of = |heading: &str| report.find(&format!("\n{heading}\n"));
    let replaced = match start_of(heading) {
        Some(start) => {
            let length = report[start + 1..].find("\n## ");
            start..length.map_or(report.len(), |length| start + 1 + length)
        }
        None => {
            let start = start_of(next).unwrap_or(report.len());
            start..start
        }
    };
    [&report[..replaced.start], section, &report[replaced.end..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: &str = "\n## B\n\nnew\n";

    #[test]
    fn only_the_section_with_the_same_heading_is_replaced() {
        let report = "# R\n\n## B2\n\na\n\n## B\n\nold\n\n### Old\n\nold\n\n## C\n\nc\n";
        assert_eq!(replace(report, NEW, "## C"), "# R\n\n## B2\n\na\n\n## B\n\nnew\n\n## C\n\nc\n");
        assert_eq!(replace("# R\n\n## B\n\nold\n", NEW, "## C"), "# R\n\n## B\n\nnew\n");
    }

    #[test]
    fn a_missing_section_is_added() {
        assert_eq!(replace("# R\n\n## C\n\nc\n", NEW, "## C"), "# R\n\n## B\n\nnew\n\n## C\n\nc\n");
        assert_eq!(replace("# R\n\n## A\n\na\n", NEW, "## C"), "# R\n\n## A\n\na\n\n## B\n\nnew\n");
    }
}
