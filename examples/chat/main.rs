//! A messenger: a room stores its lines in a table and publishes them to a topic, and every node
//! serves a web page that shows them. `docs/services.md` explains the design.
//!
//! ```console
//! $ cargo run --example chat up         # five nodes, and the page at http://127.0.0.1:16108/
//! $ cargo run --example chat as ann     # the room "lounge" in another terminal
//! $ cargo run --example chat kill 5554  # the chat continues; no line is lost or repeated
//! $ cargo test --example chat           # the rooms in simulated time, with crashes
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "an example prints its results")]

mod room;
mod terminal;
#[cfg(test)]
mod tests;
mod web;

use room::{Directory, Room};
use serde::Deserialize;
use std::{collections::BTreeMap, env, error::Error, fs, process::ExitCode};

/// A node serves the page this far above its `http` port, so each cluster has its own ports.
const PORT_OFFSET: u16 = 3_000;

/// Returns the page's port at each node of the configuration that the subcommands use.
fn page_ports() -> Result<BTreeMap<u32, u16>, Box<dyn Error>> {
    #[derive(Deserialize)]
    struct Config {
        node: Vec<Node>,
    }
    #[derive(Deserialize)]
    struct Node {
        id: u32,
        http: String,
    }
    let option = env::args().skip_while(|word| word != "--config").nth(1);
    let option = option.or(env::args().find_map(|it| Some(it.strip_prefix("--config=")?.into())));
    let file = option.or(env::var("DYNAMO_CONFIG").ok()).unwrap_or("cluster.toml".into());
    let text = match fs::read_to_string(&file) {
        Err(_) if file == "cluster.toml" => include_str!("../../cluster.toml").to_owned(),
        text => text?,
    };
    let ports = toml::from_str::<Config>(&text)?.node.into_iter().map(|Node { id, http }| {
        let port = http.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
        let port = port.and_then(|port| port.checked_add(PORT_OFFSET));
        Ok((id, port.ok_or(format!("node {id} needs an `http` port of at most 62535"))?))
    });
    ports.collect()
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    match &Vec::from_iter(env::args())[..] {
        [_, word, name] if word == "as" => return terminal::chat(name).map(|()| ExitCode::SUCCESS),
        [_, word, ..] if word == "as" => return Err("usage: chat as NAME".into()),
        [_, word, ..] | [_, _, _, word] if word == "up" => {
            // `up` itself reports a bad configuration.
            if let Some(port) = page_ports().unwrap_or_default().values().next() {
                eprintln!("the messenger starts at http://127.0.0.1:{port}/");
            }
        }
        _ => {}
    }
    let program = simpledynamo::program().with::<Room>().with::<Directory>();
    let web =
        |ring, id, stopping| async move { web::serve(ring, id, page_ports()?, stopping).await };
    Ok(program.serve(web).main())
}
