//! Benchmark report: turns records into tables and plots.
//!
//! A *cell* is a set of runs that differ only in their round. The report shows the median of each
//! cell.

mod busiest;
mod overload;
mod plots;
mod provenance;
mod section;
mod tables;

use crate::{
    meter::Record,
    plan::Workload,
    suite::{self, scripts::SCRIPTS},
};
use std::{collections::BTreeMap, fs, io, path::Path};
pub use tables::thousands;

const SEPARATE: &str = "**This section was measured separately from the rest of the report.**";

/// The parameters that identify a measurement. Its repetitions share them, and form one cell of the
/// report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub kind: String,
    pub workload: Option<Workload>,
    pub pipeline: usize,
    pub connections: usize,
    pub value_bytes: usize,
    pub keys: u64,
    pub system: String,
    pub fault: Option<String>,
    pub name: Option<String>,
}

pub type Cells = BTreeMap<Key, Vec<Record>>;

/// The median of a metric over the runs, or 0 if there are none.
pub fn median(runs: &[Record], metric: impl Fn(&Record) -> f64) -> f64 {
    let mut all: Vec<_> = runs.iter().map(metric).collect();
    all.sort_by(f64::total_cmp);
    let middle = all.len() / 2;
    match all.len() {
        0 => 0.0,
        odd if odd % 2 == 1 => all[middle],
        _ => f64::midpoint(all[middle - 1], all[middle]),
    }
}

/// Reads all records of a file, ignoring a truncated last line.
pub fn read(path: &Path) -> io::Result<Vec<Record>> {
    let text = fs::read_to_string(path)?;
    let line = |(at, line): (usize, &str)| {
        serde_json::from_str(line)
            .map_err(|error| io::Error::other(format!("{}:{}: {error}", path.display(), at + 1)))
    };
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole.lines().enumerate().map(line).collect()
}

fn cells(records: &[Record]) -> Cells {
    let mut cells = Cells::new();
    for record in records {
        let key = Key {
            kind: record.kind.clone(),
            workload: record.workload,
            pipeline: record.pipeline,
            connections: record.connections,
            value_bytes: record.value_bytes,
            keys: record.keys,
            system: record.system.clone(),
            fault: record.fault.clone(),
            name: record.name.clone(),
        };
        cells.entry(key).or_default().push(record.clone());
    }
    cells
}

/// A system's best median rate without pipelining, or 0 if it was not measured.
pub fn best(records: &[Record], system: &str, workload: Workload) -> f64 {
    let cells = cells(records);
    let wanted = |key: &Key| {
        key.kind == "throughput"
            && key.system == system
            && key.workload == Some(workload)
            && key.pipeline == 1
    };
    let rates = cells.iter().filter(|(key, _)| wanted(key));
    rates.map(|(_, runs)| median(runs, |run| run.ops_per_second)).fold(0.0, f64::max)
}

/// Writes report.md and its plots into a directory.
pub fn write(records: &[Record], out: &Path) -> io::Result<()> {
    let cells = cells(records);
    let plots = plots::draw(&cells, out)?;
    fs::write(out.join("report.md"), tables::write(records, &cells, &plots))?;
    update_sections(records, out)
}

/// Writes the sections on overload and of the scripts, if they have results, and keeps the rest of
/// a directory's report. A section states its provenance if the report's head states another.
pub fn update_sections(records: &[Record], out: &Path) -> io::Result<()> {
    let of_kind = |kind: &'static str| records.iter().filter(move |record| record.kind == kind);
    let mut sections = Vec::new();
    if let Some(text) = overload::section(records) {
        overload::draw(records, out)?;
        sections.push((suite::overload::KIND, text));
    }
    for script in &SCRIPTS {
        if let Some(output) = of_kind(script.name).find_map(|record| record.name.as_ref()) {
            let head = format!("\n## {}\n\n{}", script.title, script.description);
            sections.push((script.name, format!("{head}\n\n```text\n{output}\n```\n")));
        }
    }
    let path = out.join("report.md");
    let mut report = if path.exists() { fs::read_to_string(&path)? } else { tables::head(records) };
    for (kind, mut text) in sections {
        let statement = provenance::statement(of_kind(kind));
        if !report.split("\n## ").next().is_some_and(|head| head.contains(&statement)) {
            text = text.replacen("\n\n", &format!("\n\n{SEPARATE}\n{statement}\n\n"), 1);
        }
        report = section::replace(&report, &text, tables::ERRORS);
    }
    fs::write(path, report)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(round: u32, system: &str, rate: f64) -> Record {
        Record {
            kind: "throughput".to_owned(),
            system: system.to_owned(),
            round,
            workload: Some(Workload::Write),
            connections: 64,
            pipeline: 1,
            ops_per_second: rate,
            p99_us: 1e6 / rate,
            ..Record::default()
        }
    }

    #[test]
    fn medians_are_of_one_cell() {
        let runs = [run(1, "etcd", 30.0), run(2, "etcd", 10.0), run(3, "etcd", 20.0)];
        let cells = cells(&[runs.to_vec(), vec![run(1, "redis", 99.0)]].concat());
        assert_eq!(cells.len(), 2);
        let of = |system| cells.iter().find(|(key, _)| key.system == system).unwrap().1;
        assert_eq!(median(of("etcd"), |run| run.ops_per_second), 20.0);
        assert_eq!(median(&runs[..2], |run| run.ops_per_second), 20.0);
        assert_eq!(median(&[], |run| run.ops_per_second), 0.0);
    }

    #[test]
    fn updating_the_overload_section_keeps_the_rest_of_the_report() {
        let out = std::env::temp_dir().join(format!("report-{}", std::process::id()));
        fs::create_dir_all(&out).unwrap();
        let report = || fs::read_to_string(out.join("report.md")).unwrap();
        let other = run(1, "etcd", 2_000.0);
        let [old, new] = [700.0, 800.0].map(|rate| overload::tests::run("etcd", 0.0, rate));
        write(&[other.clone(), new.clone()], &out).unwrap();
        let expected = report();
        assert!(
            expected.contains("| etcd | 2,000 |") && expected.contains("| 800 |"),
            "{expected}"
        );
        write(&[other], &out).unwrap();
        for records in [vec![old], vec![new], vec![]] {
            update_sections(&records, &out).unwrap();
        }
        assert_eq!(report(), expected);
        assert!(fs::read_to_string(out.join("report-overload.svg")).unwrap().contains("800/s"));
        fs::remove_dir_all(out).unwrap();
    }

    #[test]
    fn report_names_every_system_and_its_ratio() {
        let records = [
            run(1, "etcd", 2_000.0),
            run(1, "redis-aof-wait", 10_000.0),
            run(1, "ring-sync", 20_000.0),
        ];
        let text = tables::write(&records, &cells(&records), &[]);
        for part in ["| etcd | 2,000 |", "10.00", "2.00"] {
            assert!(text.contains(part), "no {part} in:\n{text}");
        }
    }

    #[test]
    fn a_section_of_another_run_says_so() {
        let out = std::env::temp_dir().join(format!("report-mixed-{}", std::process::id()));
        fs::create_dir_all(&out).unwrap();
        let report = || fs::read_to_string(out.join("report.md")).unwrap();
        let script = |origin: &str| Record {
            kind: "job-queue".to_owned(),
            name: Some(format!("jobs {origin}")),
            origin: origin.to_owned(),
            ..Record::default()
        };
        fs::write(out.join("report-keys.svg"), "an earlier run's plot").unwrap();
        write(&[script("earlier")], &out).unwrap();
        assert!(!out.join("report-keys.svg").exists());
        assert!(report().contains("jobs earlier") && !report().contains(SEPARATE));
        for _ in 0..2 {
            update_sections(&[script("later")], &out).unwrap();
            assert!(report().contains(&format!("## Job queue\n\n{SEPARATE}\nMeasured later.\n")));
            assert!(report().contains("Measured earlier.") && !report().contains("jobs earlier"));
        }
        fs::remove_dir_all(out).unwrap();
    }
}
