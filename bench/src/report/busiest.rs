//! The report's sections on the busiest thread, and on its prediction for one host per node.

use super::{
    median,
    tables::{columns, heading, row, thousands},
};
use crate::{
    meter::Record,
    suite::{
        duels::{DUELS, Data},
        servers::{Group, LEADER, PRIMARY},
    },
    threads::ServerCpu,
};

const MEASURED: &str = "\
## Busiest thread

User and system CPU time in the paired runs, in µs per operation of the whole cluster. Two adjacent
rows form a pair. Each figure is the median of the turns, and a name is that of the median turn. A
main thread has the name of its program.

*Unattributed* is the largest time of one server that belongs to no thread at the end of a turn. No
thread that exited during the turn used more. Child processes, such as Redis's AOF rewrite, and
kernel threads are not counted.

etcd's busiest thread is no serial bound, because Go moves goroutines between threads. One
goroutine may use more time than the busiest thread, or much less. Compare etcd by its processes.";

const PREDICTED: &str = "\
## Prediction: one host per node

**The limits in this table are predictions. No run used more than one host.** A thread can use one
core, and a process all cores of its host. A limit in operations/s is therefore the lower of
1 / *busiest thread* and cores / *busiest process*. The assumptions are:

- The cores are as fast as this host's, and the clients run elsewhere.
- An operation costs the same CPU time as here. Servers that share cores handle larger batches, but
  have colder caches. Loopback charges a sender for the receiver's network stack.
- Keys and clients are spread evenly, and there are enough clients to hide the network's latency.
- Neither disks nor networks limit the rate. This is optimistic for durable writes: Redis's main
  thread and SimpleDynamo's writer also wait for their syncs.
- All of etcd's work runs in parallel. Its serial part was not measured, so its limit is looser than
  the others, the more so with more cores.

SimpleDynamo would use five hosts, and Redis and etcd three. Redis's reads use only its primary.";

/// The host sizes of the prediction.
const CORES: [u32; 2] = [2, 8];

/// One system's turns in one scenario.
struct Side {
    operations: &'static str,
    group: Group,
    turns: Vec<Record>,
}

type Time = fn(&ServerCpu) -> f64;

impl Side {
    /// Takes the server with the most `time` in each turn, and returns the median of these.
    fn busiest(&self, time: Time, is_wanted: fn(&&ServerCpu) -> bool) -> Option<&ServerCpu> {
        let by_time = |one: &&ServerCpu, two: &&ServerCpu| time(one).total_cmp(&time(two));
        let servers = self.turns.iter().map(|turn| turn.servers.iter().filter(is_wanted));
        let mut busiest: Vec<_> = servers.filter_map(|servers| servers.max_by(by_time)).collect();
        busiest.sort_by(by_time);
        busiest.get(busiest.len() / 2).copied()
    }

    fn leader(&self) -> Option<String> {
        let is_leader = |cpu: &&ServerCpu| [LEADER, PRIMARY].contains(&cpu.server.as_str());
        let process = self.busiest(|cpu| cpu.process_us, is_leader)?.process_us;
        let thread = self.busiest(|cpu| cpu.thread_us, is_leader)?.thread_us;
        Some(format!("{process:.1} / {thread:.1}"))
    }

    /// The rows of the measurement and of the prediction.
    fn rows(&self) -> Option<[Vec<String>; 2]> {
        let process = self.busiest(|cpu| cpu.process_us, |_| true)?;
        let thread = self.busiest(|cpu| cpu.thread_us, |_| true)?;
        let unattributed = self.busiest(|cpu| cpu.unattributed_us, |_| true)?.unattributed_us;
        let mut measured = columns(&[self.operations, self.group.name()]);
        let mut predicted = measured.clone();
        measured.extend([
            format!("{:.1}", median(&self.turns, |turn| turn.server_cpu_us.unwrap_or(f64::NAN))),
            format!("{:.1} ({})", process.process_us, process.server),
            format!("{:.1} (`{}` of {})", thread.thread_us, thread.thread, thread.server),
            self.leader().unwrap_or_else(|| "-".to_owned()),
            format!("{unattributed:.1}"),
        ]);
        let serial_us = (self.group != Group::Etcd).then_some(thread.thread_us);
        predicted.push(thousands(median(&self.turns, |turn| turn.ops_per_second)));
        predicted.extend(CORES.map(|cores| limit(serial_us, process.process_us, cores)));
        Some([measured, predicted])
    }
}

/// Formats the predicted rate with two significant digits, and names its cause.
fn limit(serial_us: Option<f64>, process_us: f64, cores: u32) -> String {
    let parallel_us = process_us / f64::from(cores);
    let (micros, cause) = match serial_us {
        Some(serial_us) if serial_us >= parallel_us => (serial_us, "thread"),
        Some(_) => (parallel_us, "cores"),
        None => (parallel_us, "cores, if fully parallel"),
    };
    let rate = 1e6 / micros;
    let step = 10f64.powf(rate.log10().floor() - 1.0);
    format!("{} ({cause})", thousands((rate / step).round() * step))
}

/// The closed loops of the default configuration beside Redis and etcd.
fn sides(records: &[Record]) -> Vec<Side> {
    let mut sides = Vec::new();
    for duel in DUELS {
        let is_rival = matches!(duel.baseline, Group::RedisAof | Group::Etcd);
        if duel.cluster != Group::DEFAULT || duel.data != Data::Warm || !is_rival {
            continue;
        }
        for scenario in duel.scenarios {
            let Some(operations) = scenario.operations() else { continue };
            let both =
                duel.turns(*scenario, records).into_iter().zip([duel.cluster, duel.baseline]);
            sides.extend(both.map(|(turns, group)| Side { operations, group, turns }));
        }
    }
    sides
}

/// Appends both sections, if there are results.
pub fn write(text: &mut String, records: &[Record]) {
    let rows: Vec<_> = sides(records).iter().filter_map(Side::rows).collect();
    if rows.is_empty() {
        return;
    }
    let titles = columns(&[
        "operations",
        "system",
        "all servers",
        "busiest process",
        "busiest thread",
        "primary or leader: process / busiest thread",
        "unattributed",
    ]);
    heading(text, MEASURED, &titles);
    rows.iter().for_each(|[measured, _]| row(text, measured));
    let mut titles = columns(&["operations", "system", "measured on one host"]);
    titles.extend(CORES.map(|cores| format!("predicted limit, {cores} cores per host")));
    heading(text, PREDICTED, &titles);
    rows.iter().for_each(|[_, predicted]| row(text, predicted));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server is given by its name, its time and that of its busiest thread.
    fn turn(side: &str, servers: &[(&str, f64, f64)]) -> Record {
        let cpu = |&(server, process_us, thread_us): &(&str, f64, f64)| ServerCpu {
            server: server.to_owned(),
            process_us,
            thread: "t".to_owned(),
            thread_us,
            unattributed_us: 0.5,
        };
        Record {
            system: side.to_owned(),
            name: Some("ring-sync/etcd/warm/rate".to_owned()),
            ops_per_second: 1_234.0,
            server_cpu_us: Some(300.0),
            servers: servers.iter().map(cpu).collect(),
            ..Record::default()
        }
    }

    fn assert_rows(records: &[Record], rows: [&str; 2]) {
        let mut text = String::new();
        write(&mut text, records);
        assert!(rows.iter().all(|row| text.contains(row)), "{text}");
    }

    #[test]
    fn the_busiest_thread_or_the_cores_limit_the_predicted_rate() {
        let of = |thread| turn("ring", &[("node 1", 80.0, 10.0), ("node 2", 60.0, thread)]);
        let rows = [
            "| writes | ring-sync | 300.0 | 80.0 (node 1) | 30.0 (`t` of node 2) | - | 0.5 |",
            "| writes | ring-sync | 1,234 | 25,000 (cores) | 33,000 (thread) |",
        ];
        assert_rows(&[30.0, 50.0, 20.0].map(of), rows);
    }

    #[test]
    fn a_thread_of_etcd_is_no_limit() {
        let rows = [
            "| etcd | 300.0 | 200.0 (follower) | 150.0 (`t` of follower) | 100.0 / 40.0 |",
            "| 10,000 (cores, if fully parallel) | 40,000 (cores, if fully parallel) |",
        ];
        assert_rows(&[turn("rival", &[(LEADER, 100.0, 40.0), ("follower", 200.0, 150.0)])], rows);
    }

    #[test]
    fn turns_without_accounting_predict_nothing() {
        let mut text = String::new();
        write(&mut text, &[turn("ring", &[])]);
        assert_eq!(text, "");
    }
}
