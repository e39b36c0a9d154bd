//! `load`: a load generator for key-value servers, with the benchmark suite and its report.
//!
//! All servers get the same keys, values, clients and clocks. The generator speaks the Redis
//! protocol ([`redis`]) and etcd's v3 API ([`etcd`]).
//!
//! | module | purpose |
//! |---|---|
//! | [`plan`] | parameters of a run: clients, keys, values, rate |
//! | [`address`] | resolves host names |
//! | [`drive`] | executes one run and returns its [`meter::Record`] |
//! | [`pool`] | the bounded connection pool of an open loop |
//! | [`meter`] | latency, gap and error statistics |
//! | [`redis`], [`etcd`] | protocol clients |
//! | [`fill`] | preloading and readiness probes |
//! | [`host`] | CPU time, a high-resolution timer, signals, stalls |
//! | [`threads`] | CPU time per thread |
//! | [`page_cache`] | forces reads from the disk |
//! | [`slots`] | the keys of a cluster-aware client |
//! | [`suite`] | starts servers, schedules runs, stores results |
//! | [`instructions`] | instruction counts with callgrind |
//! | [`report`] | tables and plots |
//!
//! The generator uses one thread, because it shares the processors with the servers. Every record
//! includes its CPU time per operation. `bench/run` calls `load suite`; `load run` suits custom
//! setups, such as profiling.

mod address;
mod drive;
mod etcd;
mod fill;
mod grpc;
mod host;
mod instructions;
#[path = "../../src/processes/launcher.rs"]
#[allow(dead_code, reason = "the tests use the other parts")]
mod launcher;
mod meter;
mod page_cache;
mod plan;
mod pool;
mod redis;
mod report;
mod resp;
mod slots;
mod suite;
mod threads;

use clap::{Args, Parser, Subcommand};
use std::{io, net::SocketAddr, process::ExitCode};

#[derive(Parser)]
#[command(about = "Load generator and benchmark suite for key-value servers; see bench/run")]
struct Arguments {
    #[command(subcommand)]
    command: Subcommands,
}

#[derive(Subcommand)]
enum Subcommands {
    /// Measure etcd, Redis and SimpleDynamo, and write the report; bench/run calls this
    Suite(Box<suite::Suite>),
    /// Count the instructions of a read and a write; bench/instructions calls this
    Instructions(instructions::Instructions),
    /// Do one run against running servers, and print the result as a line of JSON; fails if no
    /// operation succeeds
    Run(Box<plan::Plan>),
    /// Write all keys of a run once
    Fill(Fill),
}

/// `load fill`
#[derive(Args)]
struct Fill {
    #[arg(long, value_enum, default_value = "redis")]
    protocol: plan::Protocol,
    /// The servers, as HOST:PORT
    #[arg(long, value_delimiter = ',', required = true, value_parser = address::resolve)]
    address: Vec<SocketAddr>,
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
}

/// Entry point of `examples/load.rs`.
pub fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == io::ErrorKind::Interrupted => {
            eprintln!(
                "load: interrupted; the results so far are kept, and the next run resumes there"
            );
            ExitCode::from(130)
        }
        Err(error) => {
            eprintln!("load: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Subcommands) -> io::Result<()> {
    match command {
        Subcommands::Suite(suite) => suite.run(),
        Subcommands::Instructions(instructions) => instructions.run(),
        Subcommands::Run(plan) => {
            let record = block_on(drive::run(*plan))?;
            println!("{}", serde_json::to_string(&record)?);
            match (record.operations, record.failures()) {
                (0, Some(failures)) => return Err(io::Error::other(failures)),
                (0, None) => return Err(io::Error::other("no operation ended during the run")),
                (_, Some(failures)) => eprintln!("load: {failures}"),
                (_, None) => {}
            }
            Ok(())
        }
        Subcommands::Fill(Fill { protocol, address, keys, value_bytes }) => {
            let fill = fill::Fill { protocol, address, keys, value_bytes };
            block_on(fill.run(|progress| eprintln!("{progress}")))
        }
    }
}

/// Runs a future on a new single-threaded runtime.
fn block_on<T>(future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, future)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::{Read, Write},
        net::TcpListener,
    };

    /// Runs `load run` on `localhost`, against a server that gives `replies` in a cycle.
    fn run_against(workload: &str, replies: &'static [&str]) -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                for reply in replies.iter().cycle() {
                    let is_asked = matches!(stream.read(&mut [0; 1024]), Ok(1..));
                    if !is_asked || stream.write_all(reply.as_bytes()).is_err() {
                        break;
                    }
                }
            }
        });
        let line = format!(
            "load run --system test --address localhost:{port} --workload {workload} --keys 10 \
             --connections 1 --warmup 0 --seconds 1 --timeout 1000"
        );
        run(Arguments::try_parse_from(line.split(' ')).unwrap().command)
    }

    #[test]
    fn a_run_fails_if_every_read_fails() {
        let error = run_against("read", &["$-1\r\n"]).unwrap_err().to_string();
        assert!(error.contains("missing key") && error.contains("`load fill`"), "{error}");
    }

    #[test]
    fn a_run_fails_if_the_server_is_silent() {
        run_against("write", &[""]).unwrap_err();
    }

    #[test]
    fn a_run_with_some_refusals_is_a_result() {
        run_against("write", &["+OK\r\n", "-BUSY op 1\r\n"]).unwrap();
    }
}
