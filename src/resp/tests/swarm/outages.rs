//! Commands whose clients wait while their node is cut off.

use super::{
    scene::{BUSY_NODE, IDLE_NODE, Scene, play_with},
    servers::{ClientPipe, is_failure},
};
use futures::future::join_all;
use simpledynamo_actors::harness::{Failure, Sim, ms};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The time from the start of a script to the cut.
const CUT_AT: Duration = Duration::from_secs(4);

/// A pipeline for each route of a pop. `#` stands for a prefix of its own.
const POPS: [&str; 8] = [
    "RPOP #a",
    "RPOP #a\r\nRPOP #a",
    "LMPOP 2 #none #a LEFT",
    "BRPOP #none #a 0",
    "RPOP #a\r\nRPOP #b\r\nRPOP #c\r\nRPOP #d\r\nRPOP #e",
    "LMPOP 2 g:#:none g:#:a LEFT",
    "EVAL \"return redis.call('RPOP', KEYS[1])\" 1 #a",
    "MULTI\r\nLRANGE #a 0 0\r\nLTRIM #a 1 -1\r\nDEL #none\r\nEXEC",
];
/// Writes on the same routes, which are not followed.
const CONTROLS: [&str; 5] = [
    "MULTI\r\nLPUSH #a 1\r\nLTRIM #a 0 99\r\nLLEN #a\r\nEXEC",
    "LPUSH #a 1",
    "RENAME #a #none",
    "LPUSH #a 1\r\nLPUSH #b 1\r\nLPUSH #c 1\r\nLPUSH #d 1\r\nLPUSH #e 1",
    "RENAME g:#:a g:#:none",
];

fn cut_for<const SECONDS: u64>(t: &mut Sim) {
    for from in t.ids() {
        for to in t.ids().into_iter().filter(|to| *to != from) {
            t.latency(from, to, ms(4)..ms(5));
        }
    }
    t.after(CUT_AT, |t| drop(t.partition(&[BUSY_NODE])));
    t.after(CUT_AT + Duration::from_secs(SECONDS), |t| t.heal());
}

fn lists(pipeline: &str) -> Vec<&str> {
    let is_list = |word: &&str| word.contains('@') && !word.ends_with("none");
    let mut lists = Vec::from_iter(pipeline.split_whitespace().filter(is_list));
    lists.dedup();
    lists
}

async fn replies(client: &mut ClientPipe, pipeline: &str) -> Vec<String> {
    client.send(pipeline).unwrap();
    let mut replies = Vec::new();
    for _ in pipeline.lines() {
        replies.extend(client.reply().await);
    }
    replies
}

/// Sends copies of each pipeline so shortly before the cut that it meets each of their steps.
/// Returns the copies with their replies.
async fn send_into_cut(scene: &mut Scene, pipelines: &[&str]) -> Vec<Vec<(String, Vec<String>)>> {
    let cut = Instant::now() + CUT_AT;
    let scene = &*scene;
    let send = async |pipeline: String, lead: u64| {
        let mut client = scene.connect();
        for list in lists(&pipeline) {
            client.call(&format!("RPUSH {list} job job")).await.unwrap();
        }
        sleep_until(cut - ms(lead)).await;
        let replies = replies(&mut client, &pipeline).await;
        (pipeline, replies)
    };
    let copies = |(route, pipeline): (usize, &&str)| {
        let copy = |lead| send(pipeline.replace('#', &format!("{route}-{lead}@")), lead);
        join_all((2..46).step_by(4).map(copy))
    };
    join_all(pipelines.iter().enumerate().map(copies)).await
}

fn is_unknown(reply: &str) -> bool {
    reply.starts_with("-UNKNOWN")
}

#[test]
fn a_pop_is_followed_to_its_end_on_every_route() -> Result<(), Failure> {
    play_with(cut_for::<20>, async |mut scene| {
        let copies = send_into_cut(&mut scene, &POPS).await;
        sleep(ms(2_000)).await;
        for (pipeline, replies) in copies.concat() {
            assert!(!replies.iter().any(|it| is_unknown(it)), "{pipeline}: {replies:?}");
            let mut jobs = replies.concat().matches("job").count();
            for list in lists(&pipeline) {
                let length = scene.admin.call(&format!("LLEN {list}")).await.unwrap();
                jobs += length.parse::<usize>().unwrap();
            }
            assert_eq!(jobs, 2 * lists(&pipeline).len(), "{pipeline}: {replies:?}");
        }
    })
}

#[test]
fn the_same_cut_leaves_other_writes_unknown_on_every_route() -> Result<(), Failure> {
    play_with(cut_for::<20>, async |mut scene| {
        for copies in send_into_cut(&mut scene, &CONTROLS).await {
            assert!(copies.iter().flat_map(|(_, it)| it).any(|it| is_unknown(it)), "{copies:?}");
        }
        sleep(ms(20_000)).await;
    })
}

#[test]
fn a_blocking_command_outlasts_an_outage() -> Result<(), Failure> {
    for has_users in [false, true] {
        play_with(cut_for::<15>, async move |mut scene| {
            let cut = Instant::now() + CUT_AT;
            if has_users {
                scene.user().await;
            }
            scene.admin.call("XGROUP CREATE s g $ MKSTREAM").await.unwrap();
            let mut admin = scene.servers.connect(IDLE_NODE).unwrap();
            let wait = async |line: &str, from: Instant| {
                let mut client = scene.connect();
                sleep_until(from).await;
                loop {
                    let began = Instant::now();
                    let reply = client.ask(line).await.unwrap();
                    assert!(!reply.starts_with('-'), "{line}: {reply}");
                    let is_cut = |at| at > cut + ms(50) && at < cut + ms(15_000);
                    assert!(!is_cut(began) || !is_cut(Instant::now()), "{line} saw no key");
                    if reply.contains("job") {
                        return;
                    }
                }
            };
            let lines = [
                "BRPOP q 1",
                "BRPOP q 0",
                "BLPOP none q 1",
                "XREAD BLOCK 1000 STREAMS s $",
                "XREADGROUP GROUP g c COUNT 1 BLOCK 1000 STREAMS s >",
            ];
            let starts = [cut - ms(1_500), cut + ms(4_000)];
            let workers = lines.into_iter().flat_map(|line| starts.map(|from| wait(line, from)));
            let produce = async {
                sleep_until(cut + ms(18_000)).await;
                for _ in 0..6 {
                    admin.call("RPUSH q job").await.unwrap();
                    admin.call("XADD s * f job").await.unwrap();
                }
            };
            futures::join!(join_all(workers), produce);
        })?;
    }
    Ok(())
}

/// Sends a pipeline as `library`, at a time after the cut.
async fn send_as(scene: &Scene, library: &str, at: Instant, pipeline: &str) -> Vec<String> {
    let mut client = scene.connect();
    client.call(&format!("CLIENT SETINFO LIB-NAME {library}")).await.unwrap();
    // An earlier pipeline does not count.
    client.call("INCR earlier").await.unwrap();
    sleep_until(at).await;
    replies(&mut client, pipeline).await
}

#[test]
fn only_repeatable_pipelines_of_patient_libraries_wait_through_an_outage() -> Result<(), Failure> {
    play_with(cut_for::<15>, async |scene| {
        let cut = Instant::now() + CUT_AT;
        let transaction = "MULTI\r\nZADD z 1 job\r\nHSET h job 1\r\nEXEC";
        let cases = [
            ("redis-py", "GET a", true),
            ("redis-py(django)", "SET a 1\r\nEXPIRE a 99", true),
            ("redis-py", transaction, true),
            ("ioredis", "GET a", false),
            ("ioredis", transaction, false),
            ("redis-py", "INCR n", false),
            ("redis-py", "SET lock 1 NX", false),
            ("redis-py", "SET lock 1 IFNE 1", false),
            ("redis-py", "MULTI\r\nLRANGE q 0 -1\r\nDEL q\r\nEXEC", false),
            ("redis-py", "ZADD z INCR 1 job", false),
            ("redis-py", "INCR n\r\nGET a", false),
            // The keys that begin with a tilde are not among the patient ones.
            ("redis-py", "SADD ~seen id", false),
            ("redis-py", "GET ~page", false),
            ("redis-py", "MGET a ~page", false),
            ("redis-py", "MULTI\r\nSET ~a 1\r\nSET a 1\r\nEXEC", false),
        ];
        let send = async |(library, pipeline, waits): (&str, &str, bool), delay| {
            // Without a catalog lease, the node holds a pipeline before it has seen all of it.
            let waits = waits || (delay > 10 && pipeline.contains("LRANGE"));
            let replies = send_as(&scene, library, cut + ms(delay), pipeline).await;
            assert_eq!(replies.len(), pipeline.lines().count(), "{library}: {pipeline}");
            let has_failed = replies.iter().any(|it| is_failure(it));
            assert_eq!(has_failed, !waits, "{library} at {delay}: {pipeline}: {replies:?}");
        };
        join_all(cases.into_iter().flat_map(|case| [10, 4_000].map(|it| send(case, it)))).await;
    })
}

#[test]
fn a_command_without_keys_leaves_a_later_transaction_patient() -> Result<(), Failure> {
    play_with(cut_for::<9>, async |scene| {
        let cut = Instant::now() + CUT_AT;
        let mut client = scene.connect();
        // With users, even `MULTI` needs the catalog lease.
        for line in ["ACL SETUSER app on", "CLIENT SETINFO LIB-NAME redis-py", "GET a", "TIME"] {
            client.call(line).await.unwrap();
        }
        sleep_until(cut + ms(4_000)).await;
        let replies = replies(&mut client, "MULTI\r\nSET a 1\r\nEXEC").await;
        assert!(Instant::now() >= cut + ms(9_000), "{replies:?}");
        assert!(replies.len() == 3 && !replies.iter().any(|it| is_failure(it)), "{replies:?}");
    })
}

#[test]
fn a_command_that_may_continue_a_harmful_pipeline_gets_its_error() -> Result<(), Failure> {
    play_with(cut_for::<9>, async |scene| {
        let cut = Instant::now() + CUT_AT;
        let send = async |first: String, second: String| {
            let mut client = scene.connect();
            client.call("CLIENT SETINFO LIB-NAME redis-py").await.unwrap();
            sleep_until(cut - ms(150)).await;
            client.call(&first).await.unwrap();
            sleep_until(cut + ms(10)).await;
            let last = replies(&mut client, &second).await.pop().unwrap();
            assert!(is_failure(&last), "{first:.20} and {second:.20}: {last}");
        };
        // The second part of a pipeline can arrive after the replies to the first.
        futures::join!(
            send(format!("INCR {}", "n".repeat(2_000)), "GET a".to_owned()),
            send("INCR n".to_owned(), format!("SET b {}", "v".repeat(7_000))),
            send("WATCH w".to_owned(), "MULTI\r\nSET w 1\r\nEXEC".to_owned()),
            sleep_until(cut + ms(10_000)),
        );
    })
}

#[test]
fn a_pause_holds_the_write_behind_a_patient_read() -> Result<(), Failure> {
    play_with(cut_for::<5>, async |mut scene| {
        let cut = Instant::now() + CUT_AT;
        let mut client = scene.connect();
        client.call("CLIENT SETINFO LIB-NAME redis-py").await.unwrap();
        // Once the other nodes are suspected, the batch is refused instead of in doubt.
        sleep_until(cut + ms(10)).await;
        let other = scene.connect();
        other.send("GET a").unwrap();
        sleep_until(cut + ms(1_200)).await;
        client.send("GET g:1:a\r\nSET g:1:b 1").unwrap();
        sleep(ms(10)).await;
        scene.connect().call("CLIENT PAUSE 9000 WRITE").await.unwrap();
        sleep_until(cut + ms(9_000)).await;
        assert_eq!(scene.admin.call("EXISTS g:1:b").await.unwrap(), "0");
        sleep_until(cut + ms(12_000)).await;
        assert_eq!(scene.admin.call("EXISTS g:1:b").await.unwrap(), "1");
    })
}

#[test]
fn a_patient_library_that_closes_at_once_loses_no_command_behind_a_refused_one()
-> Result<(), Failure> {
    play_with(cut_for::<3>, async |mut scene| {
        let cut = Instant::now() + CUT_AT;
        let mut client = scene.connect();
        client.call("CLIENT SETINFO LIB-NAME redis-py").await.unwrap();
        sleep_until(cut + ms(10)).await;
        client.send("GET a\r\nSET b 1").unwrap();
        let _replies = client.close_input();
        sleep_until(cut + ms(8_000)).await;
        assert_eq!(scene.admin.call("GET b").await.unwrap(), "1");
    })
}

#[test]
fn at_the_end_of_its_lifetime_a_command_in_doubt_is_unknown() -> Result<(), Failure> {
    play_with(cut_for::<45>, async |scene| {
        let at = Instant::now() + CUT_AT + ms(1);
        let keys = ["a", "b", "c", "d", "e", "f"];
        let send = async |library, verb| {
            let lines = keys.map(|key| format!("{verb} {key}"));
            join_all(lines.iter().map(|line| send_as(&scene, library, at, line))).await
        };
        let (pops, deletions) = futures::join!(
            async {
                let replies = send("ioredis", "RPOP").await;
                assert!((ms(31_000)..ms(34_000)).contains(&at.elapsed()), "{:?}", at.elapsed());
                replies
            },
            send("redis-py", "DEL"),
        );
        assert!(pops.concat().iter().any(|it| is_unknown(it)), "{pops:?}");
        // A closed connection means the same, and ends no worker.
        assert!(deletions.iter().any(Vec::is_empty), "{deletions:?}");
        assert!(!deletions.concat().iter().any(|it| is_failure(it)), "{deletions:?}");
        sleep_until(at + ms(46_000)).await;
    })
}
