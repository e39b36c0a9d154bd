//! The terminal renderer: Unicode diagrams of at most [`WIDTH`] columns, with time running down.
//!
//! ```text
//!            client     5554      5558
//!      0 µs    │─SET x─▶│         │
//! ```
//!
//! A label is drawn inside its arrow if it fits, otherwise above it. A note starts on its node's
//! lifeline with `◆`, or with `✗` for a problem. An arrow that ends in `╳` did not arrive.

use super::diagram::{Arrow, Diagram, Note, Row, micros};
use crate::common::date::utc;

pub const WIDTH: usize = 100;
const TIME: usize = 10;
/// Maximum width of a participant's column.
const CELL_MAX: usize = 18;

#[must_use]
pub fn draw(diagram: &Diagram) -> String {
    let cell = ((WIDTH - TIME) / diagram.columns.len().max(1)).clamp(2, CELL_MAX);
    let centers: Vec<_> =
        (0..diagram.columns.len()).map(|at| TIME + cell * at + cell / 2).collect();
    let mut canvas = Canvas { centers, text: String::new() };
    canvas.text.push_str(&heading(diagram));
    canvas.names(diagram);
    for row in &diagram.rows {
        match row {
            Row::Arrow(arrow) => canvas.arrow(arrow),
            Row::Note(note) => canvas.note(note),
        }
    }
    for what in &diagram.missing {
        canvas.text.push_str(&format!("missing: {what}\n"));
    }
    canvas.text
}

/// Formats the title line: `SET x  5554-17-203  done in 1.2 ms  2026-01-31 12:00:00.123456 UTC`.
#[must_use]
pub fn heading(diagram: &Diagram) -> String {
    let Diagram { title, request, outcome, took, began, .. } = diagram;
    let title = if title.is_empty() { "(command record missing)" } else { title };
    let end = match took {
        Some(took) => format!("{outcome} in {}", micros(*took)),
        None => "not answered".to_owned(),
    };
    format!("{title}  {request}  {end}  {}\n", utc(*began))
}

struct Canvas {
    centers: Vec<usize>,
    text: String,
}

impl Canvas {
    fn center(&self, column: usize) -> usize {
        self.centers.get(column).copied().unwrap_or(TIME)
    }

    fn names(&mut self, diagram: &Diagram) {
        let mut line = vec![' '; WIDTH];
        for (column, center) in diagram.columns.iter().zip(&self.centers) {
            let start = center.saturating_sub(column.label.chars().count() / 2);
            put(&mut line, start, &column.label);
        }
        self.push(&line);
    }

    /// Creates a line that holds only the time, if given, and the lifelines.
    fn blank(&self, at: Option<u64>) -> Vec<char> {
        let mut line = vec![' '; WIDTH];
        for center in &self.centers {
            put(&mut line, *center, "│");
        }
        if let Some(at) = at {
            put(&mut line, 0, &format!("{:>8}", micros(at)));
        }
        line
    }

    fn push(&mut self, line: &[char]) {
        let line: String = line.iter().collect();
        self.text.push_str(line.trim_end());
        self.text.push('\n');
    }

    fn arrow(&mut self, arrow: &Arrow) {
        let (from, to) = (self.center(arrow.from), self.center(arrow.to));
        let (left, right) = (from.min(to), from.max(to));
        let mut label = arrow.label.clone();
        match arrow.travel {
            Some(travel @ 1_000..) => label.push_str(&format!(" ({} in transit)", micros(travel))),
            None => label.push_str(&format!(", {}", arrow.lost)),
            Some(_) => {}
        }
        let space = right.saturating_sub(left + 3);
        let length = label.chars().count();
        let inside = length <= space && arrow.travel.is_some();
        if !inside {
            let mut line = self.blank(None);
            // Start at the arrow's left end, or further left if the label would not fit.
            let start = (left + 2).min(WIDTH.saturating_sub(length));
            put(&mut line, start, &label);
            self.push(&line);
        }
        let mut line = self.blank(Some(arrow.at));
        for at in left + 1..right {
            put(&mut line, at, "─");
        }
        match (arrow.travel.is_some(), from < to) {
            (true, true) => put(&mut line, right - 1, "▶"),
            (true, false) => put(&mut line, left + 1, "◀"),
            (false, forward) => {
                // A lost message stops halfway.
                let half = left + (right - left) / 2;
                let (gap, end) = if forward { (half..right, half) } else { (left + 1..half, half) };
                for at in gap {
                    put(&mut line, at, " ");
                }
                put(&mut line, end, "╳");
                for center in self.centers.iter().filter(|center| **center != end) {
                    if line.get(*center) == Some(&' ') {
                        put(&mut line, *center, "│");
                    }
                }
            }
        }
        if inside {
            let start = left + 1 + (right - left - 1).saturating_sub(length) / 2;
            put(&mut line, start, &label);
        }
        self.push(&line);
    }

    fn note(&mut self, note: &Note) {
        let mut line = self.blank(Some(note.at));
        let center = self.center(note.column);
        put(&mut line, center, if note.bad { "✗" } else { "◆" });
        let length = note.label.chars().count();
        let start = if center + 2 + length <= WIDTH {
            center + 2
        } else {
            center.saturating_sub(length + 1).max(TIME)
        };
        let before = start < center;
        let width = if before { center.saturating_sub(start + 1) } else { WIDTH - start };
        put(&mut line, start, &cut(&note.label, width));
        self.push(&line);
    }
}

fn put(line: &mut [char], at: usize, text: &str) {
    for (slot, shown) in line.iter_mut().skip(at).zip(text.chars()) {
        *slot = shown;
    }
}

fn cut(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}
