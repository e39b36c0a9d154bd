//! The stored entities of data format 5. Their cluster was killed with a repeating timer, an ask in
//! its backoff, a job without a worker, and a dead letter.

use crate::{
    Cluster,
    diary::{Diary, Do},
    support::{RespConnection, WAIT_TIMEOUT},
};
use simpledynamo::{Failed, JobCx, Ring};

async fn write_note(note: String, cx: JobCx) -> Result<(), Failed> {
    cx.ring.get::<Diary>("jobs").once(cx.id).ask(Do::Note(note)).await.map(drop)
}

/// Waits until a diary has `count` notes, and returns them.
async fn notes(ring: &Ring, name: &str, count: usize) -> Vec<String> {
    let mut watch = ring.get::<Diary>(name).watch();
    loop {
        let diary = tokio::time::timeout(WAIT_TIMEOUT, watch.changed()).await.unwrap().unwrap();
        if diary.notes().len() >= count {
            return diary.notes().to_vec();
        }
    }
}

async fn check_data_of_a85240e(archive: &str) {
    let cluster = Cluster::unpack(archive);
    let nodes = cluster.join(|it| it.with::<Diary>().job("note", write_note));
    let ring = &nodes[0];
    assert_eq!(notes(ring, "a", 2).await, ["first", r#"b Note("asked") true"#]);
    assert_eq!(notes(ring, "jobs", 1).await, ["job"]);
    assert_eq!(notes(ring, "clock", 4).await[..4], ["tick"; 4]);

    let mut client = RespConnection::to(cluster.client_ports[0]);
    assert_eq!(notes(ring, "waiting", 1).await, [r#"empty Continue("never") false"#]);
    ring.get::<Diary>("dead").ask(Do::Note("fixed".to_owned())).await.unwrap();
    let ids = client.lines("HKEYS @entities/dead-letters");
    let retries = ids.iter().flat_map(|id| client.lines(&format!("DYNAMO RETRY {id}")));
    // The other dead letter is the ask that has just been answered.
    assert_eq!((retries.filter(|reply| reply == ":1").count(), ids.len()), (1, 2));
    assert_eq!(notes(ring, "dead", 2).await, ["fixed", "retried"]);
}

archive_tests!(data_of_a85240e, "a85240e", crate::awaited(check_data_of_a85240e), long, long);
