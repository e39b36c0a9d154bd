//! The report's section on overload: its text and table.

mod plot;

use super::tables::{columns, heading, line, ms, rank, row, saturation_mark, thousands};
use crate::{
    meter::Record,
    suite::overload::{KIND, capacity},
};
use std::{collections::BTreeMap, io, path::Path};

const PLOT_FILE: &str = "report-overload.svg";

const DESCRIPTION: &str = "\
Writes of new keys. A system's *capacity* is the best goodput of its closed loops. Open loops then
offer rising multiples of it to the same servers, through a pool of connections that each carry one
write at a time. An arrival is *dropped* if no connection is idle. No write is retried.

*Goodput* counts the writes that succeed during the run; `*` marks a run in which the generator used
over 90 % of its processor. p99 is that of the successful writes, from their scheduled arrival.
Beyond the capacity, p99 grows with the size of the pool. The last five columns are totals of the
run, and *other* includes timeouts and broken connections.";

/// One system's results.
struct Series<'a> {
    system: &'a str,
    /// The program's version.
    about: &'a str,
    capacity: f64,
    /// The closed loops, and then the open loops by rising load.
    runs: Vec<&'a Record>,
}

/// Groups the results by system, in report order.
fn series(records: &[Record]) -> Vec<Series<'_>> {
    let mut systems = BTreeMap::<_, Vec<_>>::new();
    for record in records.iter().filter(|record| record.kind == KIND) {
        systems.entry((rank(&record.system), record.system.as_str())).or_default().push(record);
    }
    let mut all = Vec::new();
    for ((_, system), mut runs) in systems {
        let about = runs.iter().find_map(|record| record.name.as_deref()).unwrap_or_default();
        runs.retain(|record| record.workload.is_some());
        runs.sort_by(|one, two| one.offered.total_cmp(&two.offered));
        all.push(Series { system, about, capacity: capacity(runs.iter().copied()), runs });
    }
    all
}

/// Draws the plot into a directory.
pub fn draw(records: &[Record], out: &Path) -> io::Result<()> {
    let svg = plot::svg(&series(records)).map_err(|error| io::Error::other(error.to_string()))?;
    std::fs::write(out.join(PLOT_FILE), svg)
}

/// Returns the section, or `None` if there are no results.
pub fn section(records: &[Record]) -> Option<String> {
    let all = series(records);
    let seconds = all.first()?.runs.first()?.seconds;
    let mut text = format!("\n## Overload\n\n{DESCRIPTION}\n\n");
    line(&mut text, &format!("Each row is one run of {seconds} s, with these programs:\n"));
    for series in &all {
        line(&mut text, &format!("- `{}`: {}", series.system, series.about));
    }
    let titles = columns(&[
        "system",
        "load / capacity",
        "connections",
        "offered/s",
        "goodput/s",
        "goodput / capacity",
        "p99, ms",
        "dropped",
        "`BUSY`",
        "`UNKNOWN`",
        "`NOQUORUM`",
        "other",
    ]);
    heading(&mut text, &format!("![Goodput and p99 by offered load]({PLOT_FILE})"), &titles);
    for series in &all {
        for run in &series.runs {
            row(&mut text, &cells(series, run));
        }
    }
    Some(text)
}

fn cells(series: &Series<'_>, run: &Record) -> Vec<String> {
    let is_open = run.offered > 0.0;
    let share = |rate: f64| format!("{:.2}", rate / series.capacity);
    let mut cells = vec![
        series.system.to_owned(),
        if is_open { share(run.offered) } else { "closed loop".to_owned() },
        thousands(run.connections as f64),
        if is_open { thousands(run.offered) } else { "-".to_owned() },
        format!("{}{}", thousands(run.goodput), saturation_mark(run.generator_busy)),
        share(run.goodput),
        if run.operations > 0 { ms(run.p99_us) } else { "-".to_owned() },
    ];
    let errors = &run.error_kinds;
    let counts = [run.dropped, errors.busy, errors.unknown, errors.no_quorum, errors.other];
    cells.extend(counts.map(|count| thousands(count as f64)));
    cells
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{meter::ErrorKinds, plan::Workload};

    pub fn run(system: &str, offered: f64, goodput: f64) -> Record {
        Record {
            kind: KIND.to_owned(),
            system: system.to_owned(),
            workload: Some(Workload::Write),
            connections: 64,
            offered,
            goodput,
            operations: goodput as u64,
            p99_us: 25_000.0,
            ..Record::default()
        }
    }

    #[test]
    fn rows_relate_each_run_to_the_capacity_of_its_own_system() {
        let error_kinds = ErrorKinds { busy: 1, unknown: 2, no_quorum: 3, other: 4 };
        let records = [
            Record { workload: None, name: Some("v1".to_owned()), ..run("ring-sync", 0.0, 0.0) },
            Record { dropped: 5_000, error_kinds, ..run("ring-sync", 8_000.0, 0.0) },
            run("ring-sync", 0.0, 2_000.0),
            run("etcd", 0.0, 1_000.0),
            Record { generator_busy: 0.95, ..run("etcd", 2_000.0, 800.0) },
            Record { kind: "throughput".to_owned(), ..run("etcd", 0.0, 9_000.0) },
        ];
        let text = section(&records).unwrap();
        let rows = "---|\n\
            | etcd | closed loop | 64 | - | 1,000 | 1.00 | 25.0 | 0 | 0 | 0 | 0 | 0 |\n\
            | etcd | 2.00 | 64 | 2,000 | 800* | 0.80 | 25.0 | 0 | 0 | 0 | 0 | 0 |\n\
            | ring-sync | closed loop | 64 | - | 2,000 | 1.00 | 25.0 | 0 | 0 | 0 | 0 | 0 |\n\
            | ring-sync | 4.00 | 64 | 8,000 | 0 | 0.00 | - | 5,000 | 1 | 2 | 3 | 4 |\n";
        assert!(text.ends_with(rows) && text.contains("- `ring-sync`: v1\n"), "{text}");
    }
}
