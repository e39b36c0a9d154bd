//! `top`: a live view of the cluster in the terminal, redrawn every second.
//!
//! It shows the same data as `status`. ratatui handles resizing and restores the terminal, also
//! after a panic. A separate thread reads key presses, because that call blocks.
//!
//! A narrow window omits whole columns, the least important first. A short window omits the
//! warnings and the last nodes.

use super::{
    ClusterPaths, Failure,
    status::{LOAD_COLUMNS, PolledNode, all, verdict},
};
use crate::{
    common::printable::printable,
    config::{Cluster, Node},
    flow::diagram::micros,
    http::{StatusPage, client},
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

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Throughput samples kept for the chart: more than a terminal has columns.
const RATE_SAMPLES: usize = 512;
const CHART_HEIGHT: u16 = 6;
/// The columns that a narrow window keeps, most important first. The remaining columns follow in
/// their table order.
const FIRST_COLUMNS: [&str; 7] = ["NODE", "STATE", "OP/S", "P99", "FAILED/S", SUSPECTED, "KEYS"];
const SUSPECTED: &str = "SUSPECTED BY";
const COLUMN_GAP: u16 = 2;

/// How long the slowest request stays on screen, unless a slower one replaces it.
const SLOWEST_FOR: Duration = Duration::from_secs(60);
const LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// A request as `/view/requests` lists it.
#[derive(Clone, Debug, Deserialize)]
struct RecentRequest {
    node: u32,
    command: String,
    key: String,
    took: Option<u64>,
}

#[derive(Default)]
struct Screen {
    verdict: String,
    zone_warning: Option<String>,
    polled: Vec<PolledNode>,
    /// The slowest recent request, and when it was seen.
    slowest: Option<(Instant, RecentRequest)>,
    /// Cluster-wide operations per second, newest first.
    rates: VecDeque<u64>,
}

pub(super) async fn run(cluster: &Cluster, paths: &ClusterPaths) -> Result<(), Failure> {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        let instead = paths.command("status --watch");
        let what = format!("top needs a terminal; for plain text use: {instead}");
        return Err(Failure::usage(what));
    }
    let mut stop = signal(SignalKind::terminate())?;
    let mut terminal = ratatui::try_init()?;
    let end = tokio::select! {
        end = watch(cluster, paths, &mut terminal) => end,
        _ = stop.recv() => Ok(()),
    };
    ratatui::restore();
    end
}

async fn watch(
    cluster: &Cluster,
    paths: &ClusterPaths,
    terminal: &mut DefaultTerminal,
) -> Result<(), Failure> {
    let mut events = events();
    let mut ticks = interval(REFRESH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut screen = Screen::default();
    let mut current = cluster.clone();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                current = crate::client::ring::current(&current).await;
                let cluster = &current;
                screen.update(all(cluster, paths).await?);
                let verdict = verdict(cluster, paths, &screen.polled);
                screen.verdict = verdict.line;
                screen.zone_warning = verdict.zone_warning;
                let answers = |node: &&Node| screen.polled.iter().any(|it| it.id == node.id.0 && it.status.is_some());
                if let Some(node) = cluster.nodes.iter().find(answers) {
                    screen.track_slowest(latest(node, cluster).await);
                }
            }
            event = events.recv() => match event {
                Some(Event::Key(key)) if is_quit(key) => return Ok(()),
                // A resize or another event: redraw below.
                Some(_) => {}
                None => return Err(Failure::new("the terminal was closed")),
            },
        }
        terminal.draw(|frame| screen.draw(frame))?;
    }
}

/// Fetches the recent requests of all nodes through `node`. Returns an empty list on failure.
async fn latest(node: &Node, cluster: &Cluster) -> Vec<RecentRequest> {
    #[derive(Deserialize)]
    struct RecentRequests {
        requests: Vec<RecentRequest>,
    }
    let passwords = cluster.passwords();
    let fetch = client::get(node, "/view/requests", &passwords);
    let text = timeout(LIST_TIMEOUT, fetch).await.ok().and_then(Result::ok);
    let recent = text.and_then(|text| serde_json::from_str::<RecentRequests>(&text).ok());
    recent.map(|recent| recent.requests).unwrap_or_default()
}

/// Starts a thread that forwards terminal events. It ends with the process or the terminal.
fn events() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                return;
            }
        }
    });
    receiver
}

fn is_quit(key: KeyEvent) -> bool {
    match key.code {
        KeyCode::Char('q' | 'Q') | KeyCode::Esc => true,
        KeyCode::Char('c') => key.modifiers.contains(KeyModifiers::CONTROL),
        _ => false,
    }
}

impl Screen {
    fn update(&mut self, polled: Vec<PolledNode>) {
        let rates = polled.iter().filter_map(|node| node.status.as_ref());
        let rate: f64 = rates.map(|page| page.load.operations_per_second).sum();
        self.rates.push_front(rate.round() as u64);
        self.rates.truncate(RATE_SAMPLES);
        self.polled = polled;
    }

    fn track_slowest(&mut self, ended: Vec<RecentRequest>) {
        self.slowest.take_if(|(at, _)| at.elapsed() > SLOWEST_FOR);
        let Some(slowest) = ended.into_iter().max_by_key(|it| it.took) else { return };
        if self.slowest.as_ref().is_none_or(|(_, known)| known.took < slowest.took) {
            self.slowest = Some((Instant::now(), slowest));
        }
    }

    fn draw(&self, frame: &mut Frame<'_>) {
        let nodes = u16::try_from(self.polled.len() + 1).unwrap_or(u16::MAX);
        let parts = [
            Constraint::Length(1),
            Constraint::Length(nodes),
            Constraint::Length(CHART_HEIGHT),
            Constraint::Fill(1),
            Constraint::Length(1),
        ];
        let [title, table, chart, below, keys] = Layout::vertical(parts).areas(frame.area());
        frame.render_widget(Line::from(self.title()).bold(), title);
        frame.render_widget(self.table(table.width), table);
        let rates: Vec<u64> = self.rates.iter().take(chart.width.into()).copied().rev().collect();
        let peak = rates.iter().max().copied().unwrap_or(0);
        let block = Block::bordered().title(format!(" operations per second, peak {peak} "));
        frame.render_widget(Sparkline::default().data(rates).block(block), chart);
        let warnings = self.polled.iter().flat_map(|node| {
            let warnings = node.status.iter().flat_map(StatusPage::warnings);
            warnings.map(|what| {
                Line::from(format!("{}: {}", node.id, printable(what))).fg(Color::Yellow)
            })
        });
        let zones = self.zone_warning.iter().map(|it| Line::from(it.as_str()).fg(Color::Yellow));
        let warnings = warnings.chain(zones);
        let slowest = self.slowest.iter().filter_map(|(_, it)| {
            let took = micros(it.took?);
            Some(Line::from(format!(
                "slowest recent request: {} {}, {took}, at node {}",
                it.command, it.key, it.node
            )))
        });
        let verdict = std::iter::once(Line::from(self.verdict.as_str()).bold());
        let lines = Paragraph::new(verdict.chain(slowest).chain(warnings).collect::<Vec<_>>());
        frame.render_widget(lines.wrap(Wrap { trim: true }), below);
        frame.render_widget(
            Line::from("q quits; refreshes every second; values cover the last five seconds").dim(),
            keys,
        );
    }

    /// Counts the overloaded nodes too, because a short window omits the verdict.
    fn title(&self) -> String {
        let pages = || self.polled.iter().filter_map(|node| node.status.as_ref());
        let overloaded = match pages().filter(|page| page.overloaded.is_some()).count() {
            0 => String::new(),
            count => format!(", {count} overloaded"),
        };
        let rate = self.rates.front().copied().unwrap_or(0);
        format!(
            "SimpleDynamo: {} of {} nodes answer{overloaded}, {rate} operations per second",
            pages().count(),
            self.polled.len()
        )
    }

    fn table(&self, width: u16) -> Table<'_> {
        let titles = ["NODE", "STATE"].into_iter().chain(LOAD_COLUMNS.map(|(title, _)| title));
        let titles: Vec<_> = titles.chain([SUSPECTED]).collect();
        let rows: Vec<_> = self.polled.iter().map(|node| self.row(node)).collect();
        fitted(&titles, &rows, width)
    }

    fn row(&self, node: &PolledNode) -> Vec<Line<'static>> {
        let color = match node.state {
            "serving" => Color::Green,
            "starting" | "learning" | "paused" => Color::Yellow,
            _ => Color::Red,
        };
        let mut cells = vec![Line::from(node.id.to_string()), Line::from(node.state).fg(color)];
        match &node.status {
            Some(page) => cells.extend(LOAD_COLUMNS.map(|(_, text)| Line::from(text(page)))),
            None => cells.extend(LOAD_COLUMNS.map(|_| Line::from("-"))),
        }
        cells.push(Line::from(self.suspects(node.id)));
        cells
    }

    /// Lists the nodes that suspect node `id`.
    fn suspects(&self, id: u32) -> String {
        let suspects = |other: &&PolledNode| {
            let rows = other.status.iter().flat_map(|page| &page.nodes);
            rows.into_iter().any(|row| row.id == id && row.standing == "suspected")
        };
        let by: Vec<_> =
            self.polled.iter().filter(suspects).map(|other| other.id.to_string()).collect();
        if by.is_empty() { "-".to_owned() } else { by.join(" ") }
    }
}

/// Builds a table from the most important columns that fit into `width` without truncation.
fn fitted(titles: &[&'static str], rows: &[Vec<Line<'static>>], width: u16) -> Table<'static> {
    let column = |(at, title): (usize, &&'static str)| {
        let longest = rows.iter().filter_map(|row| row.get(at)).map(Line::width).max();
        // A minimum width keeps the columns steady while their values change.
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
