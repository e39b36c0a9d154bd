//! The table of `status` with each node's zone and its round trips to its peers.

use super::{
    out::{self, BOLD, PLAIN},
    status::PolledNode,
};
use crate::{common::printable::printable, http::StatusPage};
use simpledynamo_protocol::ring::Ring;
use std::{collections::BTreeSet, io};

/// A larger cluster gets no column for each peer, because the lines would not fit a terminal.
const PEER_COLUMNS_MAX: usize = 9;

/// Prints nothing for a cluster on one host without named zones.
pub(super) fn print(ring: &Ring, polled: &[PolledNode]) -> io::Result<()> {
    let zones = BTreeSet::from_iter(polled.iter().map(|node| &node.zone));
    if zones.len() < 2 && ring.map().nodes.iter().all(|node| node.zone.is_empty()) {
        return Ok(());
    }
    let mut nodes = Vec::from_iter(polled.iter().map(|it| NodeLinks {
        id: it.id,
        zone: &it.zone,
        page: it.status.as_ref(),
    }));
    nodes.sort_by_key(|node| (node.zone, node.id));
    let mut lines = table(&nodes).into_iter();
    lines.next().into_iter().try_for_each(|titles| out::line(format!("{BOLD}{titles}{PLAIN}")))?;
    lines.try_for_each(out::line)
}

struct NodeLinks<'a> {
    id: u32,
    zone: &'a str,
    page: Option<&'a StatusPage>,
}

impl NodeLinks<'_> {
    fn title(&self) -> String {
        format!("TO {}", self.id)
    }

    fn round_trip(&self, peer: u32) -> String {
        let Some(page) = self.page.filter(|_| peer != self.id) else { return "-".to_owned() };
        match page.links.iter().find(|link| link.to == peer).and_then(|it| it.round_trip_micros) {
            _ if !page.heard.contains(&peer) => "silent".to_owned(),
            Some(time) => format_time(time),
            None => "-".to_owned(),
        }
    }

    /// The shortest and the longest round trip, each with its peer.
    fn extremes(&self) -> Vec<String> {
        let links = self.page.into_iter().flat_map(|page| &page.links);
        let times = links.filter_map(|link| Some((link.round_trip_micros?, link.to)));
        let cell = |(time, peer)| format!("{} to {peer}", format_time(time));
        [times.clone().min(), times.max()].map(|it| it.map_or_else(|| "-".to_owned(), cell)).into()
    }
}

/// Status polls measure whole milliseconds.
fn format_time(micros: u64) -> String {
    match micros / 1_000 {
        0 => "<1 ms".to_owned(),
        millis => format!("{millis} ms"),
    }
}

/// Returns the titles, and a line for each node.
fn table(nodes: &[NodeLinks<'_>]) -> Vec<String> {
    let is_matrix = nodes.len() <= PEER_COLUMNS_MAX;
    let mut titles = vec!["ROUND TRIP".to_owned(), "ZONE".to_owned()];
    match is_matrix {
        true => titles.extend(nodes.iter().map(NodeLinks::title)),
        false => titles.extend(["SHORTEST", "LONGEST"].map(str::to_owned)),
    }
    let mut rows = vec![titles];
    for node in nodes {
        let mut row = vec![format!("from {}", node.id), printable(node.zone).into_owned()];
        match is_matrix {
            true => row.extend(nodes.iter().map(|peer| node.round_trip(peer.id))),
            false => row.extend(node.extremes()),
        }
        rows.push(row);
    }
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let padded = |(column, cell): (usize, &String)| match column {
        0 | 1 => format!("{cell:<0$}", width(column)),
        _ => format!("{cell:>0$}", width(column)),
    };
    rows.iter().map(|row| Vec::from_iter(row.iter().enumerate().map(padded)).join("  ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::LinkRow;

    /// The page of node 1, which hears the nodes 2 and 3.
    fn page() -> StatusPage {
        let link = |to, round_trip_micros| LinkRow { to, round_trip_micros, ..LinkRow::default() };
        let links = vec![link(2, Some(70_000)), link(3, Some(0)), link(4, None)];
        StatusPage { id: 1, heard: vec![2, 3], links, ..StatusPage::default() }
    }

    fn lines(count: u32, zone: &str) -> Vec<String> {
        let page = page();
        let node = |id| NodeLinks { id, zone, page: (id == 1).then_some(&page) };
        table(&Vec::from_iter((1..=count).map(node)))
    }

    #[test]
    fn each_link_has_its_round_trip_or_is_silent() {
        let expected = [
            "ROUND TRIP  ZONE  TO 1   TO 2   TO 3    TO 4",
            "from 1      eu       -  70 ms  <1 ms  silent",
            "from 2      eu       -      -      -       -",
        ];
        assert_eq!(lines(4, "eu")[..3], expected);
        assert!(!lines(4, "\x1b[2J").concat().contains('\x1b'));
    }

    #[test]
    fn a_large_cluster_gets_the_extremes_of_each_node() {
        let expected = [
            "ROUND TRIP  ZONE    SHORTEST     LONGEST",
            "from 1      eu    <1 ms to 3  70 ms to 2",
        ];
        assert_eq!(lines(10, "eu")[..2], expected);
    }
}
