//! Black-box tests of users' programs: one that has the subcommands, and one that calls `join`.
//!
//! This executable is also those programs. The tests link it under the names `shop`, `preset`,
//! `service` and `joiner`, and `main` chooses by the name.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a test fails by panicking"
)]

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, JobCx, Look, Ring, entity};
use std::{
    env,
    error::Error,
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    thread,
};
use support::{LocalNodes, until};

#[path = "program/service.rs"]
mod service;
mod support;

const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];

#[derive(Default, Serialize, Deserialize)]
struct Order(u64);
#[derive(Serialize, Deserialize)]
struct Pay(u64);
#[derive(Serialize, Deserialize)]
struct Paid;

impl Handle<Pay> for Order {
    type Reply = u64;
    fn handle(&mut self, Pay(amount): Pay, cx: &mut Cx<Self>) -> u64 {
        assert!(amount < u64::MAX, "the total is too large");
        self.0 += amount;
        cx.job("mail", self.0);
        self.0
    }
}

impl Look<Paid> for Order {
    type Reply = u64;
    fn look(&self, _: Paid, _: &Cx<Self>) -> u64 {
        self.0
    }
}

entity!(Order as "order": Pay, Paid);

/// Writes the file `mail-TOTAL`, after a request through the job's own handle to the cluster.
async fn send(total: u64, cx: JobCx) -> Result<(), Box<dyn Error>> {
    let paid = cx.ring.get::<Order>("a").look(Paid).await?;
    Ok(fs::write(format!("mail-{total}"), format!("paid {paid}"))?)
}

/// `joiner WHEN ID...` runs these nodes until it is killed. It installs a logger `before` or
/// `after` it joins, or `never`.
fn joiner(arguments: &[String]) -> ExitCode {
    let install_logger = |when: &str| {
        if arguments[0] == when {
            env_logger::Builder::new().filter_level(log::LevelFilter::Info).init();
        }
    };
    install_logger("before");
    let join = |id: &String| {
        Ring::open("cluster.toml").unwrap().with::<Order>().join(id.parse().unwrap()).unwrap()
    };
    let _nodes: Vec<Ring> = arguments[1..].iter().map(join).collect();
    install_logger("after");
    println!("joined");
    loop {
        thread::park();
    }
}

const TESTS: &[(&str, fn())] = &[
    ("help_hints_and_errors_name_the_program", help_hints_and_errors_name_the_program),
    ("subcommands_run_nodes_with_types_and_jobs", subcommands_run_nodes_with_types_and_jobs),
    ("the_builder_sets_the_default_paths", the_builder_sets_the_default_paths),
    ("each_joined_node_has_its_own_log", each_joined_node_has_its_own_log),
    ("the_programs_logger_keeps_working", the_programs_logger_keeps_working),
    ("start_refuses_the_node_of_a_joiner", start_refuses_the_node_of_a_joiner),
    (
        "a_stop_finishes_the_task_the_jobs_and_the_tells",
        service::a_stop_finishes_the_task_the_jobs_and_the_tells,
    ),
    (
        "the_readiness_probes_fail_from_the_signal_on",
        service::the_readiness_probes_fail_from_the_signal_on,
    ),
    (
        "lost_tells_and_a_failed_task_change_the_exit_code",
        service::lost_tells_and_a_failed_task_change_the_exit_code,
    ),
    (
        "nodes_that_stop_together_wait_for_the_last_tell",
        service::nodes_that_stop_together_wait_for_the_last_tell,
    ),
    (
        "a_program_without_descriptors_leaves_its_node_running",
        service::a_program_without_descriptors_leaves_its_node_running,
    ),
    ("the_operator_sees_jobs_lags_and_restarts", service::the_operator_sees_jobs_lags_and_restarts),
    (
        "a_deep_state_stays_usable_on_every_thread",
        service::a_deep_state_stays_usable_on_every_thread,
    ),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().collect();
    match Path::new(&arguments[0]).file_name().unwrap().to_str().unwrap() {
        "shop" => simpledynamo::program().with::<Order>().job("mail", send).main(),
        "preset" => Ring::open("other.toml").unwrap().data_dir("stores").main(),
        "service" => service::main(),
        "joiner" => joiner(&arguments[1..]),
        _ => {
            run_tests(&arguments[1..]);
            ExitCode::SUCCESS
        }
    }
}

/// Runs the tests whose names contain a filter, or all of them if there is no filter.
fn run_tests(arguments: &[String]) {
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    let mut filters = Vec::new();
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--skip" | "--test-threads" => drop(words.next()),
            word if word.starts_with('-') => {}
            word => filters.push(word),
        }
    }
    let is_chosen = |name: &str| filters.is_empty() || filters.iter().any(|it| name.contains(*it));
    for (name, test) in TESTS.iter().filter(|(name, _)| is_chosen(name) && !has("--ignored")) {
        if has("--list") {
            println!("{name}: test");
        } else {
            test();
            println!("test {name} ... ok");
        }
    }
}

/// A directory with `cluster.toml` and the programs. Dropping it kills all its nodes.
struct Site(LocalNodes);

impl Site {
    fn new() -> Site {
        Site::of(&IDS, "")
    }

    fn of(ids: &[u32], settings: &str) -> Site {
        // A hard link needs the file system of the executable.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut nodes = LocalNodes::in_dir(dir);
        ids.iter().for_each(|id| nodes.add_table(&id.to_string()));
        nodes.edit(|text| format!("{settings}\n{text}"));
        for name in ["shop", "preset", "service", "joiner"] {
            fs::hard_link(env::current_exe().unwrap(), nodes.path(name)).unwrap();
        }
        fs::hard_link(env!("CARGO_BIN_EXE_dynamo"), nodes.path("dynamo")).unwrap();
        Site(nodes)
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.dir.path().canonicalize().unwrap().join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap_or_default()
    }

    fn command(&self, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').unwrap();
        let mut command = Command::new(self.path(program));
        command.args(arguments.split(' ')).current_dir(self.0.dir.path()).env_remove("RUST_LOG");
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command that must exit with `code`, and returns its output and its errors.
    #[track_caller]
    fn run(&self, code: i32, line: &str) -> String {
        let out = self.command(line).output().unwrap();
        let text = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert_eq!(out.status.code(), Some(code), "{line}: {text}");
        text
    }

    /// Starts a command as the process `program`, with an empty log, and waits for `text` there.
    #[track_caller]
    fn spawn(&mut self, line: &str, text: &str) {
        fs::write(self.path("program.log"), "").unwrap();
        self.0.spawn("program", &mut self.command(line));
        self.0.await_log("program", text);
    }

    /// Sends a signal to the program, and returns whether it exits with 0.
    fn end(&mut self, signal: Signal) -> bool {
        self.0.signal("program", signal);
        self.0.exit_code("program") == Some(0)
    }

    #[track_caller]
    fn wait_for(&self, file: &str, text: &str) {
        until(&format!("`{text}` in {file}"), || self.read(file).contains(text));
    }
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in:\n{text}");
}

fn help_hints_and_errors_name_the_program() {
    let site = Site::new();
    let help = site.run(0, "shop --help");
    assert_has(&help, "Usage: shop ");
    assert_has(&help, "\n  shop up ");
    let listed = help.split("Commands:\n").nth(1).unwrap().split("\n\n").next().unwrap();
    let names = listed.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let mut pages: Vec<_> = (names.filter(|name| !name.is_empty()))
        .map(|name| site.run(0, &format!("shop help {name}")))
        .collect();
    assert!(pages.len() > 20, "{help}");
    pages.push(help);
    for line in pages.iter().flat_map(|page| page.lines()) {
        // `DYNAMO` is also a command of the Redis protocol.
        assert!(!line.contains("dynamo") || line.contains("redis-cli"), "{line}");
    }
    assert_has(&site.run(2, "shop new other"), "unrecognized subcommand");
    assert_has(&site.run(0, "shop --version"), "shop (SimpleDynamo ");
    assert_has(&site.run(1, "shop get a"), "start them with `shop up`");
    assert_has(&site.run(0, "shop init --config other.toml"), "then: shop up --config");
    assert_has(&site.run(1, "dynamo get a"), "start them with `dynamo up`");
}

fn subcommands_run_nodes_with_types_and_jobs() {
    let mut site = Site::new();
    site.spawn("shop up", "all 5 nodes are up");
    // Entities are refused until the node has heard from all other nodes.
    let mut call = site.command("shop call order/first Pay 1");
    until("the first call", || call.output().unwrap().status.success());
    assert_eq!(site.run(0, "shop call order/a Pay 7"), "7\n");
    site.wait_for("mail-7", "paid 7");

    assert_has(&site.run(1, "shop call order/a Pay seven"), "it is no JSON");
    assert_has(&site.run(1, "shop call orders/a Pay 7"), "`shop entities` lists the types");
    assert_has(&site.run(1, &format!("shop call order/a Pay {}", u64::MAX)), "is too large");
    until("the panic in a log", || {
        IDS.iter().any(|id| site.read(&format!("data/{id}/log")).contains("the total is too large"))
    });

    site.0.signal("5558", Signal::SIGHUP);
    site.wait_for("data/5558/log", "cluster.toml was reloaded");

    assert_has(&site.run(2, "dynamo restart 5558"), "shop restart 5558\n");
    site.run(0, "shop kill 5558");
    let refusal = site.run(2, "dynamo start 5558");
    assert_has(&refusal, "entity types that this program lacks: order\n");
    assert_has(&refusal, &format!("instead: {} start 5558\n", site.path("shop").display()));
    site.run(0, "shop start 5558");
    site.run(0, "shop kill 5558");
    site.run(0, "dynamo start 5558 --allow-missing-types");
    site.wait_for("data/5558/log", "no longer handles their messages: order");
    site.run(0, "dynamo kill 5558");
    site.run(0, "dynamo start 5558");

    assert!(site.end(Signal::SIGTERM));
    assert_has(&site.read("data/5554/log"), "server: stopped");
    assert_has(
        &site.run(2, "dynamo up"),
        &format!("instead: {} up\n", site.path("shop").display()),
    );
    site.spawn("dynamo up --allow-missing-types", "all 5 nodes are up");
    assert!(site.end(Signal::SIGTERM));
}

fn the_builder_sets_the_default_paths() {
    let mut site = Site::new();
    fs::rename(site.path("cluster.toml"), site.path("other.toml")).unwrap();
    site.spawn("preset node 5554", "node 5554 is up");
    assert!(site.path("stores/5554/pid").exists());
    assert_has(&site.run(2, "preset node 7"), "other.toml");
    assert!(site.end(Signal::SIGINT));
}

fn each_joined_node_has_its_own_log() {
    let mut site = Site::new();
    site.spawn("joiner never 5554 5556 5558 5560 5562", "joined");
    for id in IDS {
        let log = site.read(&format!("data/{id}/log"));
        assert_has(&log, &format!("INFO  {id} simpledynamo::server: node {id} is up"));
        assert_eq!(log.matches(" is up: clients on").count(), 1, "{log}");
    }
    fs::rename(site.path("data/5556/log"), site.path("moved")).unwrap();
    site.0.edit(|text| format!("{text}[logging]\nlevel = \"debug\"\n"));
    site.0.signal("program", Signal::SIGHUP);
    for id in IDS {
        site.wait_for(&format!("data/{id}/log"), "was reloaded; in force: log level");
    }
    assert_eq!(site.read("program.log"), "joined\n");
}

fn the_programs_logger_keeps_working() {
    for when in ["before", "after"] {
        let mut site = Site::new();
        site.spawn(&format!("joiner {when} 5554"), "joined");
        site.0.signal("program", Signal::SIGHUP);
        site.wait_for("program.log", "was reloaded");
        site.wait_for("data/5554/log", "was reloaded");
    }
}

fn start_refuses_the_node_of_a_joiner() {
    let mut site = Site::new();
    site.spawn("joiner never 5554", "joined");
    site.end(Signal::SIGKILL);
    let refusal = site.run(2, "dynamo start 5554");
    assert_has(&refusal, &format!(" && {} never 5554\n", site.path("joiner").display()));
    assert_has(&refusal, "dynamo start 5554 --allow-missing-types");
    fs::write(site.path("data/5554/program.json"), "{").unwrap();
    assert_has(&site.run(2, "dynamo start 5554"), "cannot read data/5554/program.json");
}
