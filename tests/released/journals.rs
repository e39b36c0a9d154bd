//! Journals with places and unsent steps. Three nodes wrote `backup.rdb` and were killed, while each
//! run was where its plan says.

use crate::{
    Cluster,
    booking::{BOOK, Booking, PAY, Plan},
    support::runtime,
};
use simpledynamo::{FailureKind, RunStatus};
use std::future::ready;

fn check(archive: &str, is_restored: bool) {
    let cluster = Cluster::unpack(archive);
    if is_restored {
        std::fs::remove_dir_all(cluster.nodes.path("data")).unwrap();
    }
    let rings = cluster.join(|program| {
        let program = program.workflow::<Booking>();
        [BOOK, PAY].into_iter().fold(program, |it, job| it.worker(job, |key, _| ready(Ok(key))))
    });
    cluster.nodes.wait_in_sync();
    if is_restored {
        cluster.nodes.run("restore backup.rdb").unwrap();
    }
    runtime().block_on(async {
        let run = |key: &str| rings[0].workflow::<Booking>(key);
        assert_eq!(run("signals").progress().await, Ok(Some("first".to_owned())));
        let reused = run("parent").start(Plan::Child).await.unwrap_err();
        assert_eq!(reused.kind(), FailureKind::IdempotencyKeyReused);
        assert_eq!(run("failed").retry().await, Ok(true));
        let outputs = [
            ("signals", "first second"),
            ("parent", "child"),
            ("failed", "failed"),
            ("unsent", "unsent"),
        ];
        for (key, output) in outputs {
            assert_eq!(run(key).output().await, Ok(Ok(output.to_owned())), "{key}");
        }
        assert!(run("compensating").output().await.unwrap().is_err());
        assert_eq!(run("compensating").status().await, Ok(RunStatus::Cancelled));
    });
}

archive_tests!(data_of_be9d2d7, "be9d2d7", |it| check(it, false), quick, long);
archive_tests!(backups_of_be9d2d7, "be9d2d7", |it| check(it, true), long, long);
