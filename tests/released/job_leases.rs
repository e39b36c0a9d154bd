//! Data format 13. Three nodes wrote `backup.rdb` and were killed, while the first tries of each
//! courier's jobs ran. Those of `claimed` had no keys yet, and `cancelled` had cancelled its typed job.

use crate::{
    Cluster,
    courier::{Answers, Courier, DELIVER, NOTIFY},
    support::{runtime, until},
};
use simpledynamo::JobCx;
use std::{
    future::ready,
    sync::{Arc, Mutex},
};

fn check(archive: &str, is_restored: bool) {
    let cluster = Cluster::unpack(archive);
    if is_restored {
        std::fs::remove_dir_all(cluster.nodes.path("data")).unwrap();
    }
    let tries = Arc::new(Mutex::new(Vec::new()));
    let recorder = |job: &'static str| {
        let tries = tries.clone();
        move |courier: String, cx: JobCx| {
            tries.lock().unwrap().push(format!("{job} {courier} {}", cx.attempt));
            format!("try {}", cx.attempt)
        }
    };
    let rings = cluster.join(|program| {
        let [deliver, notify] = [DELIVER.name(), NOTIFY].map(recorder);
        program
            .with::<Courier>()
            .worker(DELIVER, move |input, cx| ready(Ok(deliver(input, cx))))
            .job(NOTIFY, move |input, cx| {
                notify(input, cx);
                ready(Ok::<_, String>(()))
            })
    });
    cluster.nodes.wait_in_sync();
    if is_restored {
        cluster.nodes.run("restore backup.rdb").unwrap();
    }
    let expected =
        [("claimed", "try 2"), ("leased", "try 2"), ("cancelled", "Cancelled after 1 tries")];
    for (name, answer) in expected {
        let answers = || runtime().block_on(rings[0].get::<Courier>(name).look(Answers)).unwrap();
        until("the job answers", || !answers().is_empty());
        assert_eq!(answers(), [answer], "{name}");
    }
    until("all jobs have run", || tries.lock().unwrap().len() >= 5);
    until("all jobs have ended", || cluster.clients()[0].lines("KEYS @job/*").is_empty());
    let mut tries = tries.lock().unwrap().clone();
    tries.sort();
    let expected = [
        "deliver claimed",
        "deliver leased",
        "notify cancelled",
        "notify claimed",
        "notify leased",
    ];
    assert_eq!(tries, expected.map(|it| format!("{it} 2")));
}

archive_tests!(data_of_841aa88, "841aa88", |it| check(it, false), quick, long);
archive_tests!(backups_of_841aa88, "841aa88", |it| check(it, true), long, long);
