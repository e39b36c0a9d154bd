//! The parts that are scripts in `bench/large/`, with their own servers and load generators.

use super::{Session, plan::Size};
use crate::meter::Record;
use std::{fs, io, process::Command};

/// The baseline of the part `actors`, which its script builds.
const RACTOR: &str = "examples/ractor-calls";

/// The part that can measure Restate.
pub const MESSAGES: &str = "messages";

pub struct Script {
    /// The name of the file and of the part, and the `kind` of its result.
    pub name: &'static str,
    pub title: &'static str,
    pub description: &'static str,
    /// Estimated duration with `options`.
    pub seconds: f64,
    options: &'static str,
    full_options: &'static str,
}

pub const SCRIPTS: [Script; 5] = [
    Script {
        name: "actors",
        title: "Actors",
        description: "\
Calls of 100 B to a remote actor, beside a cluster of two ractor nodes, and durable increments of
entities, beside `INCR`. The five nodes embed the library of the source tree. Each figure is
the median of alternating turns; the range of a ratio is in parentheses.",
        seconds: 100.0,
        options: "--rounds 5",
        full_options: "--rounds 9",
    },
    Script {
        name: MESSAGES,
        title: "Messages between entities",
        description: "\
Calls to entities over HTTP, messages between entities, and jobs, on three nodes. The rate of a
chain counts its ten messages, and its latency covers all of them. Each figure is the median of the
turns. With `--restate`, they alternate with Restate's; the range of a ratio is in parentheses.",
        seconds: 70.0,
        options: "--rounds 3",
        full_options: "--rounds 9",
    },
    Script {
        name: "tables",
        title: "Tables",
        description: "\
The cost of one operation on an entity's table, beside a sorted set with the same lines of 64 B. The
columns are the numbers of rows. Each figure is the sum over five nodes, includes their idle work,
and is the median of alternating turns; the range of a ratio is in parentheses.",
        seconds: 70.0,
        options: "--rounds 3",
        full_options: "--rounds 9",
    },
    Script {
        name: "shared-connection",
        title: "Shared connection",
        description: "\
A web application on ioredis, with one connection per process: `8 x 16` means eight processes with
16 web requests at a time each. A proxy adds 1.5 ms to a round trip between servers. Redis has
`appendfsync always`. *Ordered* pipelines are SimpleDynamo's default; *concurrent* ones are not.",
        seconds: 170.0,
        options: "--rounds 3 --requests 16 200",
        full_options: "--rounds 5",
    },
    Script {
        name: "job-queue",
        title: "Job queue",
        description: "\
Unchanged BullMQ; `one-queue` has 8 workers and 4 producers. *Groups* are the key groups that
`dynamo init` configures, and the clients use one or all of five nodes. Here `redis-aof` is a single
server with `appendfsync always`. Each figure is the median of alternating turns. `*` marks a rate
at which workers found the queue empty, so that the producers may have limited it.",
        seconds: 130.0,
        options: "--rounds 3 --seconds 2 --backlog 80000 --rivals redis-aof --workloads one-queue \
                  --only-groups",
        full_options: "--rounds 3 --seconds 3 --backlog 200000 --rivals redis-aof",
    },
];

impl Script {
    fn options(&self, size: Size, restate: bool) -> String {
        let options = if size == Size::Full { self.full_options } else { self.options };
        let restate = if restate && self.name == MESSAGES { " --restate" } else { "" };
        format!("{options}{restate}")
    }
}

impl Session {
    /// Returns one record with the script's command line and output.
    pub(super) fn script(&self, script: &Script) -> io::Result<Vec<Record>> {
        let options = script.options(self.size, self.restate);
        let mut command = Command::new(self.here.join("large").join(script.name));
        command.args(options.split_whitespace()).env("TMPDIR", &self.data);
        // `bench/run` has built the programs. Another build could include later edits of the tree.
        if matches!(script.name, "actors" | MESSAGES | "tables") {
            let program = format!("../target/bench/actor_calls_{}", self.profile);
            command.arg("--program").arg(self.here.join(program));
        } else {
            command.arg("--dynamo").arg(&self.dynamo);
        }
        if script.name == "actors" {
            command.arg("--ractor").arg(self.built(RACTOR));
        }
        fs::create_dir_all(&self.data)?;
        let output = self.output(command);
        // The next part clears this directory too.
        let _ = fs::remove_dir_all(&self.data);
        let text = format!("$ bench/large/{} {options}\n{}", script.name, output?.trim());
        println!("{text}");
        Ok(vec![Record { kind: script.name.to_owned(), name: Some(text), ..Record::default() }])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_part_messages_measures_restate_and_only_on_request() {
        let measuring = |size, restate| {
            let has_option = |script: &&Script| script.options(size, restate).contains("--restate");
            Vec::from_iter(SCRIPTS.iter().filter(has_option).map(|script| script.name))
        };
        for size in [Size::Default, Size::Full] {
            assert_eq!(measuring(size, true), ["messages"]);
            assert!(measuring(size, false).is_empty());
        }
    }

    #[test]
    fn the_suite_runs_the_ractor_program_that_the_script_builds() {
        let script = include_str!("../../large/actors");
        assert!(script.contains(&format!("return TARGET / \"release/{RACTOR}\"")));
    }
}
