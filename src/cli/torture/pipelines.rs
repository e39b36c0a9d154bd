//! Pipeline workload: clients pipeline commands on several keys, which must take effect in order.

use super::{faults::wait, load::LoadClient};
use futures::future::join_all;
use simpledynamo_actors::harness::{
    Rng,
    pipelines::{CLIENTS, Commands, draw_round},
};
use simpledynamo_protocol::checker::{self, history::Operation};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(mut clients: [LoadClient; CLIENTS]) {
    let [first, ..] = &mut clients;
    let shared = first.shared();
    let mut rng = Rng::new(first.below(u64::MAX), 0);
    for round in (0..).take_while(|_| shared.running()) {
        let work = clients.iter_mut().zip(draw_round(round, &mut rng));
        let history = join_all(work.map(|(client, pipelines)| send(client, pipelines))).await;
        if let Err(violation) = checker::pipelines::check(&history.concat()) {
            return shared.events.violation(violation);
        }
        shared.events.count("rounds of pipelines checked");
        wait(&shared, PAUSE).await;
    }
}

async fn send(client: &mut LoadClient, pipelines: Vec<Commands>) -> Vec<Vec<Operation>> {
    client.go_to_any();
    let mut history = Vec::new();
    for commands in pipelines {
        if client.connected().await {
            history.push(client.pipeline(commands).await);
        }
    }
    history
}
