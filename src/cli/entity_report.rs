//! `entities show`: prints one entity's state, rows and pending work.

use super::{
    ClusterPaths, Failure,
    entity_faults::{date, shown},
    keys::InDatabase,
    out::{self, BOLD, PLAIN, RED},
    view_client::ViewClient,
};
use crate::{
    common::{
        plural::plural,
        printable::{printable, printable_json, printable_lines, quoted},
    },
    config::Cluster,
    http::{
        entity_report::{EntityReport, Listed, TableReport, Tries},
        hex,
    },
};
use clap::Args;
use serde::Serialize;
use std::io;

/// Times from the year 10000 on stand for "never".
const DATES_END: u64 = 253_402_300_800_000;

#[derive(Args, Debug)]
pub(super) struct ShowArguments {
    /// The entity.
    #[arg(value_name = "TYPE/NAME")]
    key: String,
    #[command(flatten)]
    database: InDatabase,
    /// Show up to 100 rows of this table, instead of the first rows of each.
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Skip this many rows of the table.
    #[arg(long, value_name = "N", default_value_t, requires = "table")]
    from: usize,
    /// Print a JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    ShowArguments { key, database, table, from, json }: &ShowArguments,
) -> Result<(), Failure> {
    let Some((type_name, _)) = key.split_once('/') else {
        return Err(Failure::usage(
            "an entity's key is TYPE/NAME; `dynamo entities` lists the types",
        ));
    };
    let mut path = format!("/view/entity?db={}&key={}", database.db, hex::encode(key.as_bytes()));
    if let Some(table) = table {
        path += &format!("&table={}&from={from}", hex::encode(table.as_bytes()));
    }
    let report: Option<EntityReport> =
        ViewClient::new(cluster, paths).await?.get(type_name, &path).await?;
    let missing = || Failure::new(format!("there is no entity {}", quoted(key.as_bytes())));
    let report = report.ok_or_else(missing)?;
    if *json { print_json(&report) } else { Ok(print(key, &report)?) }
}

pub(super) fn print_json(value: &impl Serialize) -> Result<(), Failure> {
    let json = serde_json::to_string_pretty(value).map_err(io::Error::from)?;
    Ok(out::line(printable_json(&json))?)
}

/// Formats milliseconds in the largest unit that gives at least 2.
pub(super) fn duration(millis: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| millis >= 2 * size).unwrap_or((1, "ms"));
    format!("{} {unit}", (millis as f64 / size as f64).round())
}

pub(super) fn due(at: u64, now: u64) -> String {
    match at.checked_sub(now) {
        _ if at >= DATES_END => "never due".to_owned(),
        Some(wait) => format!("due in {} ({} UTC)", duration(wait), date(at)),
        None => format!("due for {} ({} UTC)", duration(now - at), date(at)),
    }
}

fn print(key: &str, report: &EntityReport) -> io::Result<()> {
    let EntityReport { version, state, paused, now, tables, warnings, .. } = report;
    let pause = if *paused { ", paused by a restore" } else { "" };
    match state {
        Some(state) => {
            out::line(format!("{BOLD}{}{PLAIN}, version {version}{pause}", shown(key)))?;
            out::line(printable_lines(&state.text))?;
        }
        None => out::line(format!("{BOLD}{}{PLAIN} has ended{pause}", shown(key)))?,
    }
    tables.iter().try_for_each(print_table)?;
    print_list("timer", &report.timers, |it| {
        let name = it.name.as_ref().filter(|name| **name != it.message);
        let name = name.map(|name| format!("{name}: ")).unwrap_or_default();
        let period = it.period_millis.map(|it| format!(", every {}", duration(it)));
        let when = due(it.due, *now) + &period.unwrap_or_default();
        (format!("{name}{} {}, {when}", it.message, it.payload.text), &it.tries)
    })?;
    print_list("outgoing message", &report.outgoing, |it| {
        let when = it.due.map(|at| format!(", {}", due(at, *now))).unwrap_or_default();
        (format!("{} {} {} to {}{when}", it.kind, it.message, it.payload.text, it.to), &it.tries)
    })?;
    print_list("subscription", &report.subscriptions, |it| {
        (format!("{} as {}, at position {}", it.topic, it.message, it.position), &it.tries)
    })?;
    print_list("open job", &report.jobs, |it| {
        let input = it.payload.as_ref().map(|it| format!(" {}", it.text)).unwrap_or_default();
        let running = it.node.map(|node| format!(", running at node {node}"));
        let when = running.or(it.due.map(|at| format!(", {}", due(at, *now)))).unwrap_or_default();
        (format!("{}{input} as {}{when}", it.name, it.key), &it.tries)
    })?;
    warnings.iter().for_each(|warning| out::note(shown(warning)));
    Ok(())
}

fn print_table(TableReport { name, key_type, count, rows }: &TableReport) -> io::Result<()> {
    let [name, key_type] = [name, key_type].map(|it| shown(it));
    out::line(format!("{BOLD}table {name}{PLAIN}: {} by {key_type}", plural(count, "row")))?;
    for row in rows {
        out::line(format!("  {}: {}", printable(&row.key), printable(&row.value.text)))?;
    }
    match rows.last().map(|row| row.position + 1).filter(|end| end < count) {
        Some(end) => out::line(format!("  … {} more: --table {name} --from {end}", count - end)),
        None => Ok(()),
    }
}

fn print_list<T>(
    noun: &str,
    Listed { count, items }: &Listed<T>,
    describe: impl Fn(&T) -> (String, &Tries),
) -> io::Result<()> {
    if *count == 0 {
        return out::line(format!("no {noun}s"));
    }
    out::line(format!("{BOLD}{}{PLAIN}", plural(count, noun)))?;
    for item in items {
        let (text, Tries { tries, last_error, .. }) = describe(item);
        out::line(format!("  {}", printable(&text)))?;
        if *tries > 0 || last_error.is_some() {
            let error =
                last_error.as_ref().map(|it| format!(", last error: {it}").replace('\n', " "));
            let tries = if *tries == 1 { "1 try".to_owned() } else { format!("{tries} tries") };
            out::line(format!("    {tries}{RED}{}{PLAIN}", printable(&error.unwrap_or_default())))?;
        }
    }
    match count.saturating_sub(items.len()) {
        0 => Ok(()),
        more => out::line(format!("  … {more} more")),
    }
}
