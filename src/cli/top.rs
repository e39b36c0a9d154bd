//! `top`: the ring in the terminal, redrawn every second.
//!
//! The same looks as `status`, drawn by ratatui: it knows the terminal's size and changes, redraws only
//! what is new, and gives the terminal back as it was, after a panic too. Keys are read by a thread of
//! their own, since reading them waits.
//!
//! Caveat: a narrow window leaves out whole columns, the least important first. A low window leaves
//! out the warnings and the last nodes.

use super::{
    Failure, Place,
    status::{LOAD_COLUMNS, Seen, all},
};
use crate::{
    common::printable::printable,
    config::{Cluster, Node},
    flow::diagram::micros,
    http::{StatusPage, ask},
};
use ratatui::{
    DefaultTerminal, Frame,
    crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers},
    layout::{Constraint, Layout},
    style::{Color, Style, Stylize},
    text::Line,
    widgets::{Block, Paragraph, Row, Sparkline, Table, Wrap},
};
use serde::Deserialize;
use std::{
    collections::VecDeque,
    io::{self, IsTerminal},
    time::Duration,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

/// How often every node is asked.
const EVERY: Duration = Duration::from_secs(1);
/// Looks that the line of throughput remembers: more than a terminal has columns.
const KEPT: usize = 512;
/// Lines of the throughput's picture, its frame included.
const PICTURE_LINES: u16 = 6;
/// The columns that a narrow window keeps longest. The others follow from left to right.
const FIRST_COLUMNS: [&str; 7] = ["NODE", "STATE", "OP/S", "P99", "FAILED/S", SUSPECTED, "KEYS"];
const SUSPECTED: &str = "SUSPECTED BY";
/// Blanks between two columns.
const COLUMN_GAP: u16 = 2;

/// For so long the slowest request is shown, until a slower one ends.
const SLOWEST_FOR: Duration = Duration::from_secs(60);
/// How long a node may take to list the latest requests.
const LIST_TIME: Duration = Duration::from_millis(500);

/// A request that has ended, as the page lists it.
#[derive(Clone, Debug, Deserialize)]
struct EndedRequest {
    node: u32,
    command: String,
    key: String,
    took: Option<u64>,
}

/// What is on the screen.
#[derive(Default)]
struct Screen {
    seen: Vec<Seen>,
    /// The slowest of the requests that were seen lately, and when.
    slowest: Option<(Instant, EndedRequest)>,
    /// Operations a second of all nodes, newest first.
    rates: VecDeque<u64>,
}

/// Shows the ring until q or Ctrl-C.
pub(super) async fn run(cluster: &Cluster, place: &Place) -> Result<(), Failure> {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        let instead = place.command("status --watch");
        let what =
            format!("top needs a terminal to draw on and to hear keys from; as text: {instead}");
        return Err(Failure::usage(what));
    }
    let mut stop = signal(SignalKind::terminate())?;
    let mut terminal = ratatui::try_init()?;
    let end = tokio::select! {
        end = watch(cluster, place, &mut terminal) => end,
        _ = stop.recv() => Ok(()),
    };
    ratatui::restore();
    end
}

async fn watch(
    cluster: &Cluster,
    place: &Place,
    terminal: &mut DefaultTerminal,
) -> Result<(), Failure> {
    let mut events = events();
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut screen = Screen::default();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                screen.look(all(cluster, place).await?);
                let answers = |node: &&Node| screen.seen.iter().any(|it| it.id == node.id.0 && it.status.is_some());
                if let Some(node) = cluster.nodes.iter().find(answers) {
                    screen.note(latest(node, cluster).await);
                }
            }
            event = events.recv() => match event {
                Some(Event::Key(key)) if ends(key) => return Ok(()),
                // Another size, or anything else: drawn anew below.
                Some(_) => {}
                None => return Err(Failure::new("the terminal is gone")),
            },
        }
        terminal.draw(|frame| screen.draw(frame))?;
    }
}

/// The latest requests of all nodes; none where the node does not say.
async fn latest(node: &Node, cluster: &Cluster) -> Vec<EndedRequest> {
    #[derive(Deserialize)]
    struct EndedRequests {
        requests: Vec<EndedRequest>,
    }
    let passwords = cluster.passwords();
    let asked = ask::get(node, "/view/requests", &passwords);
    let text = timeout(LIST_TIME, asked).await.ok().and_then(Result::ok);
    let recent = text.and_then(|text| serde_json::from_str::<EndedRequests>(&text).ok());
    recent.map(|recent| recent.requests).unwrap_or_default()
}

/// What the terminal says. The thread ends with the process, or with the terminal.
fn events() -> mpsc::Receiver<Event> {
    let (tell, heard) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if tell.blocking_send(event).is_err() {
                return;
            }
        }
    });
    heard
}

fn ends(key: KeyEvent) -> bool {
    match key.code {
        KeyCode::Char('q' | 'Q') | KeyCode::Esc => true,
        KeyCode::Char('c') => key.modifiers.contains(KeyModifiers::CONTROL),
        _ => false,
    }
}

impl Screen {
    fn look(&mut self, seen: Vec<Seen>) {
        let rates = seen.iter().filter_map(|node| node.status.as_ref());
        let rate: f64 = rates.map(|page| page.load.operations_per_second).sum();
        self.rates.push_front(rate.round() as u64);
        self.rates.truncate(KEPT);
        self.seen = seen;
    }

    fn note(&mut self, ended: Vec<EndedRequest>) {
        self.slowest.take_if(|(at, _)| at.elapsed() > SLOWEST_FOR);
        let Some(slowest) = ended.into_iter().max_by_key(|it| it.took) else { return };
        if self.slowest.as_ref().is_none_or(|(_, known)| known.took < slowest.took) {
            self.slowest = Some((Instant::now(), slowest));
        }
    }

    fn draw(&self, frame: &mut Frame<'_>) {
        let nodes = u16::try_from(self.seen.len() + 1).unwrap_or(u16::MAX);
        let parts = [
            Constraint::Length(1),
            Constraint::Length(nodes),
            Constraint::Length(PICTURE_LINES),
            Constraint::Fill(1),
            Constraint::Length(1),
        ];
        let [title, table, picture, below, keys] = Layout::vertical(parts).areas(frame.area());
        let answering = self.seen.iter().filter(|node| node.status.is_some()).count();
        let rate = self.rates.front().copied().unwrap_or(0);
        let words = format!(
            "SimpleDynamo: {answering} of {} nodes answer, {rate} operations a second",
            self.seen.len()
        );
        frame.render_widget(Line::from(words).bold(), title);
        frame.render_widget(self.table(table.width), table);
        let rates: Vec<u64> = self.rates.iter().take(picture.width.into()).copied().rev().collect();
        let most = rates.iter().max().copied().unwrap_or(0);
        let block = Block::bordered().title(format!(" operations a second, at most {most} "));
        frame.render_widget(Sparkline::default().data(rates).block(block), picture);
        let warnings = self.seen.iter().flat_map(|node| {
            let warnings = node.status.iter().flat_map(StatusPage::warnings);
            warnings.map(|what| {
                Line::from(format!("{}: {}", node.id, printable(what))).fg(Color::Yellow)
            })
        });
        let slowest = self.slowest.iter().filter_map(|(_, it)| {
            let took = micros(it.took?);
            Some(Line::from(format!(
                "slowest lately: {} {}, {took}, at node {}",
                it.command, it.key, it.node
            )))
        });
        let lines = Paragraph::new(slowest.chain(warnings).collect::<Vec<_>>());
        frame.render_widget(lines.wrap(Wrap { trim: true }), below);
        frame.render_widget(
            Line::from("q quits; redrawn every second; figures are those of five seconds").dim(),
            keys,
        );
    }

    fn table(&self, width: u16) -> Table<'_> {
        let titles = ["NODE", "STATE"].into_iter().chain(LOAD_COLUMNS.map(|(title, _)| title));
        let titles: Vec<_> = titles.chain([SUSPECTED]).collect();
        let rows: Vec<_> = self.seen.iter().map(|node| self.row(node)).collect();
        fitted(&titles, &rows, width)
    }

    fn row(&self, node: &Seen) -> Vec<Line<'static>> {
        let colour = match node.state {
            "serving" => Color::Green,
            "starting" | "learning" | "paused" => Color::Yellow,
            _ => Color::Red,
        };
        let mut cells = vec![Line::from(node.id.to_string()), Line::from(node.state).fg(colour)];
        match &node.status {
            Some(page) => cells.extend(LOAD_COLUMNS.map(|(_, words)| Line::from(words(page)))),
            None => cells.extend(LOAD_COLUMNS.map(|_| Line::from("-"))),
        }
        cells.push(Line::from(self.suspects(node.id)));
        cells
    }

    /// Who believes the node silent.
    fn suspects(&self, id: u32) -> String {
        let suspects = |other: &&Seen| {
            let rows = other.status.iter().flat_map(|page| &page.nodes);
            rows.into_iter().any(|row| row.id == id && row.standing == "suspected")
        };
        let by: Vec<_> =
            self.seen.iter().filter(suspects).map(|other| other.id.to_string()).collect();
        if by.is_empty() { "-".to_owned() } else { by.join(" ") }
    }
}

/// A table of those columns that fit into `width` with their longest cell.
fn fitted(titles: &[&'static str], rows: &[Vec<Line<'static>>], width: u16) -> Table<'static> {
    let column = |(at, title): (usize, &&'static str)| {
        let longest = rows.iter().filter_map(|row| row.get(at)).map(Line::width).max();
        // A minimum keeps the columns in place while their figures change.
        let needed = longest.unwrap_or(0).max(title.len()).max(7);
        (at, *title, u16::try_from(needed).unwrap_or(u16::MAX))
    };
    let mut columns: Vec<_> = titles.iter().enumerate().map(column).collect();
    columns.sort_by_key(|(_, title, _)| {
        FIRST_COLUMNS.iter().position(|first| first == title).unwrap_or(usize::MAX)
    });
    let mut used = 0;
    columns.retain(|(_, _, needed)| {
        used += usize::from(*needed) + usize::from(COLUMN_GAP);
        used <= usize::from(width) + usize::from(COLUMN_GAP)
    });
    columns.sort_unstable();
    let cells = |row: &Vec<Line<'static>>| {
        Row::new(columns.iter().filter_map(|(at, ..)| row.get(*at).cloned()))
    };
    let header = Row::new(columns.iter().map(|(_, title, _)| *title)).style(Style::new().bold());
    let widths = columns.iter().map(|(.., needed)| Constraint::Length(*needed));
    Table::new(rows.iter().map(cells), widths).header(header).column_spacing(COLUMN_GAP)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratatui::{buffer::Buffer, layout::Rect, widgets::Widget};

    #[test]
    fn a_narrow_window_shows_whole_cells_only() {
        let titles = ["NODE", "STATE", "P50", "P99", "QUEUE", SUSPECTED];
        let cells = ["4294967294", "starting", "123.4ms", "1234.5ms", "17", "5556,5558,5560"];
        for width in 10..90 {
            let mut screen = Buffer::empty(Rect::new(0, 0, width, 2));
            fitted(&titles, &[cells.map(Line::from).to_vec()], width)
                .render(screen.area, &mut screen);
            let line: String = (0..width).map(|x| screen[(x, 1)].symbol()).collect();
            let shown: Vec<_> = line.split_whitespace().collect();
            assert!(shown.iter().all(|word| cells.contains(word)), "{width}: {line}");
            assert!(width < 46 || shown.contains(&cells[5]), "{width}: {line}");
            assert!(width < 64 || shown == cells, "{width}: {line}");
        }
    }
}
