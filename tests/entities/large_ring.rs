//! In a ring of more than eight nodes, a job is offered to one worker at a time.

use crate::{
    Add, Clerk, Counter, Mail, Write, ask_until_handled, joining,
    support::{LocalNodes, runtime},
};
use std::collections::BTreeSet;

#[test]
#[ignore = "long tier"]
fn workers_share_the_jobs_and_a_watcher_sees_the_last_state_also_during_a_move() {
    const JOBS: u64 = 60;
    let ids = Vec::from_iter(1..=9);
    let mut cluster = LocalNodes::configure(&ids, "");
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let start = |&id: &u32| {
        let sender = sender.clone();
        let mail = move |Mail(number), _| {
            std::future::ready(sender.send((number, id)).map_err(|_| "the test has ended"))
        };
        let node = joining(&cluster);
        if id <= 3 { node.job("mail", mail).join(id) } else { node.join(id) }.unwrap()
    };
    let nodes = Vec::from_iter(ids.iter().map(start));
    runtime().block_on(async {
        let mut watch = nodes[7].get::<Counter>("all").watch();
        let (mut done, mut workers) = (BTreeSet::new(), BTreeSet::new());
        let mut run_job = async |job: u64| {
            let id = job.to_string();
            ask_until_handled::<Clerk, _>(&nodes[8], "a", &id, || Write).await;
            while !done.contains(&job) {
                let (number, worker) = received.recv().await.unwrap();
                done.insert(number);
                workers.insert(worker);
            }
            ask_until_handled::<Counter, _>(&nodes[8], "all", &id, || Add(1)).await;
            while watch.changed().await.unwrap().0 < job {}
        };
        for job in 1..=JOBS {
            run_job(job).await;
        }
        cluster.spawn("change", &mut cluster.command("ring weight 5 0 --yes --wait"));
        for job in (JOBS + 1..).take_while(|_| cluster.is_running("change")) {
            run_job(job).await;
        }
        assert_eq!(cluster.exit_code("change"), Some(0));
        assert_eq!(workers.len(), 3);
    });
}
