//! The terminal renderer: Unicode diagrams of at most [`WIDTH`] columns, with time running down.
//!
//! ```text
//!            client     5554      5558
//!      0 µs    │─SET x─▶│         │
//! ```
//!
//! A label is drawn inside its arrow if it fits, otherwise above it. A note starts on its node's
//! lifeline with `◆`, or with `✗` for a problem. An arrow that ends in `╳` did not arrive.

use super::{
    diagram::{Arrow, Diagram, Note, Row, micros},
    wrap::{char_width, cut, width, wrap},
};
use crate::common::date::utc;

pub const WIDTH: usize = 100;
const TIME: usize = 10;
/// Maximum width of a participant's column.
const CELL_MAX: usize = 18;
/// The most lines of a participant's name.
const NAME_LINES_MAX: usize = 4;

#[must_use]
pub fn draw(diagram: &Diagram) -> String {
    let cell = ((WIDTH - TIME) / diagram.columns.len().max(1)).clamp(2, CELL_MAX);
    let centers: Vec<_> =
        (0..diagram.columns.len()).map(|at| TIME + cell * at + cell / 2).collect();
    let mut canvas = Canvas { centers, text: String::new() };
    canvas.text.push_str(&heading(diagram));
    canvas.names(diagram, cell);
    for row in &diagram.rows {
        match row {
            Row::Arrow(arrow) if arrow.from == arrow.to => canvas.self_arrow(arrow),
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

    fn names(&mut self, diagram: &Diagram, cell: usize) {
        // Node ids stay whole, even if they touch.
        let columns = (cell - 1).max(6);
        let mut lines = Vec::new();
        for (column, center) in diagram.columns.iter().zip(&self.centers) {
            let mut parts: Vec<_> =
                wrap(&column.label, columns).into_iter().map(String::from).collect();
            if parts.len() > NAME_LINES_MAX {
                let rest = parts.split_off(NAME_LINES_MAX - 1).concat();
                parts.push(cut(&rest, columns));
            }
            lines.resize(lines.len().max(parts.len()), empty_line());
            for (line, part) in lines.iter_mut().zip(parts) {
                put(line, center.saturating_sub(width(&part) / 2), &part);
            }
        }
        lines.iter().for_each(|line| self.push(line));
    }

    /// Creates a line that holds only the time, if given, and the lifelines.
    fn blank(&self, at: Option<u64>) -> Vec<String> {
        let mut line = empty_line();
        for center in &self.centers {
            put(&mut line, *center, "│");
        }
        if let Some(at) = at {
            put(&mut line, 0, &format!("{:>8}", micros(at)));
        }
        line
    }

    fn push(&mut self, line: &[String]) {
        self.text.push_str(line.concat().trim_end());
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
        let length = width(&label);
        let inside = length <= space && arrow.travel.is_some();
        if !inside {
            self.label_above(&label, left + 2);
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
                    if line.get(*center).is_some_and(|cell| cell == " ") {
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

    /// Writes a label from `start` on, or from further left if it would not fit.
    fn label_above(&mut self, label: &str, start: usize) {
        for part in wrap(label, WIDTH - TIME) {
            let mut line = self.blank(None);
            put(&mut line, start.min(WIDTH.saturating_sub(width(part))), part);
            self.push(&line);
        }
    }

    /// Draws a message from a lane to itself as a loop.
    fn self_arrow(&mut self, arrow: &Arrow) {
        let center = self.center(arrow.from);
        let mut line = self.blank(None);
        put(&mut line, center, "├─╮");
        if center + 4 + width(&arrow.label) <= WIDTH {
            put(&mut line, center + 4, &arrow.label);
        } else {
            self.label_above(&arrow.label, center);
        }
        self.push(&line);
        let mut line = self.blank(Some(arrow.at));
        put(&mut line, center + 1, "◀╯");
        self.push(&line);
    }

    /// Draws a note to the right of its lifeline if it fits there, or else on the wider side.
    fn note(&mut self, note: &Note) {
        let center = self.center(note.column);
        let (left, right) = (center.saturating_sub(TIME + 1), WIDTH.saturating_sub(center + 2));
        let is_right = width(&note.label) <= right || right >= left;
        let parts = wrap(&note.label, if is_right { right } else { left });
        let widest = parts.iter().map(|part| width(part)).max().unwrap_or(0);
        let start = if is_right { center + 2 } else { center.saturating_sub(widest + 1) };
        for (at, part) in parts.into_iter().enumerate() {
            let mut line = self.blank((at == 0).then_some(note.at));
            if at == 0 {
                put(&mut line, center, if note.bad { "✗" } else { "◆" });
            }
            put(&mut line, start, part);
            self.push(&line);
        }
    }
}

/// One cell for each column. A cell holds a character with its combining marks, or is empty after
/// a wide character.
fn empty_line() -> Vec<String> {
    vec![" ".to_owned(); WIDTH]
}

fn put(line: &mut [String], at: usize, text: &str) {
    let mut cells = Vec::<String>::new();
    for c in text.chars() {
        match char_width(c) {
            0 => cells.last_mut().into_iter().for_each(|cell| cell.push(c)),
            1 => cells.push(c.into()),
            _ => cells.extend([c.into(), String::new()]),
        }
    }
    for (slot, cell) in line.iter_mut().skip(at).zip(cells) {
        *slot = cell;
    }
}
