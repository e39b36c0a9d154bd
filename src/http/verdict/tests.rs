//! Tests of the verdict, on made-up status pages.

use super::*;
use crate::http::{AdmissionReport, EntityStatus};
use std::collections::BTreeMap;

/// In ring order: 5562 (33.3 %), 5556 (3.5 %), 5554 (7.5 %), 5558 (46.9 %), 5560 (8.8 %).
const FIVE: [u32; 5] = [5554, 5556, 5558, 5560, 5562];

/// A cluster that starts healthy, with 30 keys at each node.
struct Scene {
    rules: QuorumRules,
    pages: BTreeMap<u32, StatusPage>,
    absent: BTreeMap<u32, StatusAnswer<'static>>,
    host: &'static str,
}

impl Scene {
    fn new(ids: &[u32], replicas: usize, replication: Replication) -> Scene {
        let page = |id: &u32| {
            let heard: Vec<_> = ids.iter().copied().filter(|peer| peer != id).collect();
            let mut page = StatusPage {
                id: *id,
                phase: "serving".to_owned(),
                level: true,
                caught_up: true,
                live: 30,
                voting_peers: heard.clone(),
                heard,
                disk_bytes: 1 << 20,
                ..StatusPage::default()
            };
            page.load.operations_per_second = 2.0;
            (*id, page)
        };
        let (ring, quorum) =
            (Ring::new(ids.iter().copied().map(NodeId), replicas), replicas / 2 + 1);
        Scene {
            rules: QuorumRules {
                ring,
                replication,
                replicas,
                read_quorum: quorum,
                write_quorum: quorum,
            },
            pages: ids.iter().map(page).collect(),
            absent: BTreeMap::new(),
            host: "127.0.0.1",
        }
    }

    fn quorum(ids: &[u32]) -> Scene {
        Scene::new(ids, 3, Replication::Quorum)
    }

    fn with(mut self, id: u32, change: impl FnOnce(&mut StatusPage)) -> Scene {
        change(self.pages.get_mut(&id).unwrap());
        self
    }

    fn unheard(mut self, id: u32) -> Scene {
        self.pages.values_mut().for_each(|page| page.heard.retain(|peer| *peer != id));
        self.pages.values_mut().for_each(|page| page.voting_peers.retain(|peer| *peer != id));
        self
    }

    fn without(mut self, id: u32, answer: StatusAnswer<'static>) -> Scene {
        self.absent.insert(id, answer);
        self.unheard(id)
    }

    fn down(self, id: u32) -> Scene {
        self.without(id, StatusAnswer::Down)
    }

    fn verdict(&self) -> ClusterVerdict {
        let at = Address::read(&format!("{}:1", self.host)).unwrap();
        let node = |id| Node {
            id: NodeId(id),
            client: at,
            peer: at,
            http: at,
            cluster: None,
            sentinel: None,
            tls: None,
        };
        let answers = self.pages.iter().map(|(id, page)| {
            (node(*id), self.absent.get(id).copied().unwrap_or(StatusAnswer::Page(page)))
        });
        let answers: Vec<_> = answers.collect();
        ClusterVerdict::new(&self.rules, &answers, &|command| format!("dynamo {command}"))
    }

    #[track_caller]
    fn says(&self, start: &str, next: &str) {
        let ClusterVerdict { line, health, .. } = self.verdict();
        assert!(line.starts_with(start) && start.starts_with(health.name()), "{line}");
        assert!(line.split_once(". Next: ").unwrap().1.starts_with(next), "{line}");
    }
}

#[test]
fn a_healthy_cluster_counts_each_key_once() {
    assert_eq!(
        Scene::quorum(&FIVE).verdict().line,
        "healthy: one failure would stop nothing. 5 of 5 nodes voting, 50 keys, 10 op/s, 5 MiB on \
         disk. Next: nothing to do"
    );
    let warned = Scene::quorum(&FIVE).with(5554, |page| page.certificate = Some("expires".into()));
    warned.says("healthy: ", "read the 1 warning below");
}

#[test]
fn dead_letters_and_the_quarantine_are_a_next_step_of_a_healthy_cluster() {
    let with = |dead_letters, quarantined| {
        let entities = EntityStatus { dead_letters, quarantined, ..EntityStatus::default() };
        Scene::quorum(&FIVE).with(5558, |page| page.entities = entities)
    };
    with(2, 1).says("healthy: ", "retry or drop the 2 dead letters with `dynamo dead-letters`");
    with(0, 1).says("healthy: ", "fix the 1 message type in quarantine, see `dynamo entities`");
    with(0, 0).says("healthy: ", "nothing to do");
}

#[test]
fn one_node_down_names_the_critical_nodes_and_two_stop_their_common_ranges() {
    for replication in [Replication::Quorum, Replication::Chain] {
        let scene = Scene::new(&FIVE, 3, replication).down(5558);
        scene.says(
            "degraded: node 5558 is down; one more failure could stop reads and writes of 54.4 % \
             of the keys. 4 of 5 nodes voting, about ",
            "run `dynamo start 5558`",
        );
        scene.down(5560).says(
            "unavailable: nodes 5558 and 5560 are down; reads and writes of 54.4 % of the keys fail",
            "run `dynamo start 5558 --no-wait`",
        );
    }
    // Of nine nodes, only the two neighbors on each side share a range with a node.
    let nine = Scene::quorum(&[1, 2, 3, 4, 5, 6, 7, 8, 9]).down(1);
    let ClusterVerdict { critical_nodes, line, .. } = nine.verdict();
    assert!(critical_nodes.len() == 4 && line.contains("one more failure ("), "{line}");
    let far = (2..=9).find(|id| !critical_nodes.contains(id)).unwrap();
    assert_eq!(nine.down(far).verdict().health, Health::Degraded);
}

#[test]
fn the_quorum_sizes_decide_what_a_failure_stops() {
    let five = Scene::new(&FIVE, 5, Replication::Quorum).down(5554);
    five.says("degraded: node 5554 is down; one more failure would stop nothing", "run");
    let mut all = Scene::quorum(&[1, 2, 3]);
    all.rules.write_quorum = 3;
    all.says("healthy: one failure would stop writes of all keys", "nothing");
    let mut all = all.down(2);
    all.says("unavailable: node 2 is down; writes of all keys fail", "run");
    all.rules.replication = Replication::Chain;
    all.says(
        "degraded: node 2 is down; one more failure would stop reads and writes of all",
        "run",
    );
}

#[test]
fn a_single_node_is_healthy_without_redundancy() {
    let scene = Scene::new(&[1], 1, Replication::Quorum);
    scene.says(
        "healthy: one failure would stop reads and writes of all keys. 1 of 1 node voting, 30 keys",
        "keep backups",
    );
    let mut scene = scene.down(1);
    scene.says(
        "unavailable: node 1 is down; reads and writes of all keys fail. 0 of 1 node voting. Next",
        "run `dynamo up`",
    );
    scene.host = "db-1";
    scene.says("unavailable: ", "start node 1 on db-1");
}

#[test]
fn learners_and_starting_nodes_do_not_vote() {
    let learn = |page: &mut StatusPage| page.phase = "learning".into();
    let scene = Scene::quorum(&[1, 2, 3]).with(2, learn);
    scene.says(
        "degraded: node 2 has lost data and does not vote yet; one more failure would stop",
        "wait with `dynamo status --wait",
    );
    let scene = scene.with(3, learn).with(3, |page| page.learner_blocked = Some("waits".into()));
    scene.says(
        "unavailable: nodes 2 and 3 have lost data",
        "to continue with the remaining data, run `dynamo stop 3`, `dynamo accept-loss 3` and",
    );
    let start = |page: &mut StatusPage| page.phase = "starting".into();
    let scene = Scene::quorum(&[1, 2, 3]).with(1, start).with(2, start);
    scene.says("unavailable: nodes 1 and 2 are starting; reads", "wait; node 1 needs");
    scene
        .down(3)
        .says("unavailable: node 3 is down; nodes 1 and 2 are", "run `dynamo start 3 --no-wait`");
}

#[test]
fn a_full_disk_stops_a_chain_and_two_stop_a_quorum() {
    let fill = |page: &mut StatusPage| page.disk_full = true;
    let scene = Scene::quorum(&[1, 2, 3]).with(1, fill);
    scene.says(
        "degraded: node 1 has a full disk; one more failure (2 or 3) would stop writes of new \
         values of all keys",
        "free disk space at node 1",
    );
    let stopped = "writes of new values of all keys fail";
    scene
        .with(2, fill)
        .says(&format!("unavailable: nodes 1 and 2 have full disks; {stopped}"), "free");
    let chain = Scene::new(&[1, 2, 3], 3, Replication::Chain).with(1, fill);
    chain.says(&format!("unavailable: node 1 has a full disk; {stopped}"), "free");
}

#[test]
fn a_chain_depends_on_its_last_member_in_sync() {
    let lag = |page: &mut StatusPage| (page.level, page.caught_up) = (false, false);
    let lagging = |replication| Scene::new(&[1, 2, 3], 3, replication).with(2, lag).with(3, lag);
    let start = "degraded: nodes 2 and 3 are catching up; one more failure";
    lagging(Replication::Quorum).says(&format!("{start} would stop nothing"), "wait");
    lagging(Replication::Chain).says(&format!("{start} (1) would stop reads and writes"), "wait");
}

#[test]
fn the_peers_reports_tell_a_partition_from_an_unreachable_http_port() {
    let isolate = |scene: Scene, id| scene.unheard(id).with(id, |it| it.heard.clear());
    let scene = isolate(Scene::quorum(&[1, 2, 3]), 2);
    scene
        .says("degraded: node 2 is cut off from peers; one more failure (1 or 3) would", "if this");
    isolate(scene, 3).says("unavailable: all 3 nodes are cut off from peers; reads", "if this");

    let mut scene = Scene::quorum(&[1, 2, 3]);
    scene.absent.extend([(2, StatusAnswer::Down), (3, StatusAnswer::Silent)]);
    scene.says("degraded: nodes 2 and 3 vote but give no status", "check the process of node 2");
    let scene = scene.with(1, |page| page.voting_peers.clear());
    scene.says("unavailable: node 2 is down; node 3 does not answer; ", "run");

    let mut scene = Scene::quorum(&[1, 2, 3]);
    scene.absent.insert(2, StatusAnswer::Paused);
    scene.says("degraded: node 2 is paused", "run `dynamo resume 2`");
}

#[test]
fn a_wrong_password_is_no_outage() {
    let scene = Scene::quorum(&[1, 2, 3]).down(1);
    let scene =
        scene.without(2, StatusAnswer::WrongPassword).without(3, StatusAnswer::WrongPassword);
    scene.says("unknown: the nodes reject the password", "set the cluster's password");
}

fn lack_capacity(page: &mut StatusPage) {
    page.admission = AdmissionReport {
        lacks_capacity: true,
        waiting: 600,
        longest_wait_micros: 400_000 * u64::from(page.id),
        ..AdmissionReport::default()
    };
}

#[test]
fn a_lack_of_capacity_degrades_the_cluster() {
    let scene = Scene::quorum(&[1, 2, 3]).with(2, lack_capacity);
    scene.says(
        "degraded: node 2 is overloaded; insufficient capacity at node 2: 600 commands waited up to \
         800 ms for admission; one failure would stop nothing",
        "spread the clients over all nodes, reduce the load, or add nodes with `dynamo ring add",
    );
    let scene = scene.with(1, lack_capacity).with(3, lack_capacity);
    scene.says(
        "degraded: all 3 nodes are overloaded; insufficient capacity at all 3 nodes: 1800 commands \
         waited up to 1.20 s for admission; ",
        "reduce the load, or add nodes",
    );
    assert!(scene.verdict().is_only_overloaded);
    let scene = scene.down(3);
    scene.says("degraded: node 3 is down; nodes 1 and 2 are overloaded; ", "run `dynamo start 3`");
    let verdict = scene.verdict();
    assert_eq!((verdict.overloaded_nodes, verdict.is_only_overloaded), (vec![1, 2], false));
}

#[test]
fn a_backlog_is_named_with_its_node_and_the_write_limit() {
    let limit = |behind: &'static [&str]| {
        move |page: &mut StatusPage| {
            let behind = behind.iter().map(ToString::to_string).collect();
            let write_limit = Some(400);
            page.admission = AdmissionReport { behind, write_limit, ..Default::default() };
        }
    };
    let scene = Scene::quorum(&[1, 2, 3]).with(1, limit(&[]));
    scene.says(
        "degraded: node 1 is overloaded; writes are limited to 400 keys/s at node 1; ",
        "wait; the write limit rises",
    );
    let scene = scene.with(2, limit(&["tombstone collection", "text of a node"]));
    scene.says(
        "degraded: nodes 1 and 2 are overloaded; tombstone collection is behind at node 2; writes \
         are limited to 800 keys/s in total at nodes 1 and 2; one failure",
        "delete fewer keys, raise `limits.cache_bytes` at node 2, or add nodes",
    );
}
