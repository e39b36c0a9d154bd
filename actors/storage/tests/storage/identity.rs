//! Tests of the node identity: ownership of a directory, incarnations, and when a node becomes a
//! learner.

use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    effect::Write,
    message::status::JOB_LEASES_FORMAT,
    node::incarnation::{PeerIncarnations, PeerRecollection},
    ring::NodeId,
};
use simpledynamo_storage::{
    ExpectedIdentity, Identity, IdentityLocation, MemoryIdentity, NodeStore, Store, StoreError,
    accept_loss, boot_id,
};
use std::{fs, path::Path};

fn expected() -> ExpectedIdentity {
    ExpectedIdentity {
        node: NodeId(5554),
        cluster: 0xc1,
        strategy: "quorum, 3 replicas, read 2, write 2".to_owned(),
        durability: Durability::Sync,
        boot: "boot 1".to_owned(),
        now: 0,
        salt: 0,
    }
}

fn with(durability: Durability, boot: &str) -> ExpectedIdentity {
    ExpectedIdentity { durability, boot: boot.to_owned(), ..expected() }
}

fn location() -> IdentityLocation {
    IdentityLocation::Memory(MemoryIdentity::new(77))
}

fn open(location: &IdentityLocation, expected: &ExpectedIdentity) -> Identity {
    Identity::open(location.clone(), expected).unwrap()
}

fn open_node(path: &Path) -> NodeStore {
    NodeStore::open(path, &expected()).unwrap()
}

#[test]
fn an_empty_directory_gets_a_unique_store_id() {
    let dir = tempfile::tempdir().unwrap();
    let first = open_node(&dir.path().join("deep/a"));
    let second = open_node(&dir.path().join("deep/b"));
    assert!(first.identity.is_new() && !first.identity.is_member());
    assert_eq!((first.identity.incarnation(), first.identity.learner()), (1, None));
    assert_ne!(first.identity.store(), second.identity.store());
    let store = first.identity.store();
    drop(first);
    let again = open_node(&dir.path().join("deep/a"));
    assert!(!again.identity.is_new());
    assert_eq!((again.identity.store(), again.identity.incarnation()), (store, 2));
}

#[test]
fn every_start_gets_a_new_incarnation() {
    let location = location();
    for start in 1..5 {
        assert_eq!(open(&location, &expected()).incarnation(), start);
    }
}

#[test]
fn changes_survive_a_restart() {
    let location = location();
    let mut identity = open(&location, &expected());
    identity.admit().unwrap();
    identity.meet(NodeId(5558), u64::MAX, 1).unwrap();
    identity.meet(NodeId(5556), 3, 4).unwrap();
    identity.meet(NodeId(5558), u64::MAX, 2).unwrap();
    identity.meet(NodeId(5556), 5, 6).unwrap();
    let next = open(&location, &expected());
    assert!(next.is_member());
    assert_eq!(next.store(), 77);
    let mut emptied = PeerIncarnations::new(3, 4);
    emptied.observe(5, 6);
    let known = [(NodeId(5556), emptied), (NodeId(5558), PeerIncarnations::new(u64::MAX, 2))];
    assert_eq!(next.peers().into_iter().collect::<Vec<_>>(), known);
}

/// The copy predates the node's last start, and a peer remembers that start.
#[test]
fn an_older_copy_becomes_a_learner_with_a_new_store_id() {
    let dir = tempfile::tempdir().unwrap();
    let (file, copy) = (dir.path().join("identity.toml"), dir.path().join("copy"));
    let mut node = open_node(dir.path());
    node.identity.admit().unwrap();
    node.identity.stop_clean().unwrap();
    let store = node.identity.store();
    drop(node);
    fs::copy(&file, &copy).unwrap();
    let salted =
        |salt| NodeStore::open(dir.path(), &ExpectedIdentity { salt, ..expected() }).unwrap();
    let later = salted(5).identity.incarnation();
    fs::copy(&copy, &file).unwrap();
    let mut old = salted(4).identity;
    assert_ne!(old.incarnation(), later, "even with a frozen clock");
    let past = |incarnation| PeerRecollection { incarnation, ..PeerRecollection::default() };
    assert!(!old.has_forgotten(past(old.incarnation()), 0));
    assert!(old.has_forgotten(past(later), 0));
    old.report_older_copy(past(later), "a peer remembers more").unwrap();
    drop(old);
    let next = open_node(dir.path()).identity;
    assert_eq!(next.learner(), Some("a peer remembers more"));
    assert!(next.incarnation() > later && next.store() != store);
    assert!(
        !next.has_forgotten(PeerRecollection::default(), 0),
        "peers know nothing of the new store"
    );
}

#[test]
fn a_copy_from_before_the_first_vote_is_detected() {
    let location = MemoryIdentity::new(77);
    let (copy, memory) = (
        open(&IdentityLocation::Memory(location.clone()), &expected()),
        IdentityLocation::Memory(location),
    );
    let past = |incarnation| PeerRecollection { incarnation, ..PeerRecollection::default() };
    assert!(!copy.is_member() && !copy.has_forgotten(past(copy.incarnation()), 0));
    assert!(copy.has_forgotten(past(9), 0), "a later incarnation voted");
    let mut lost = open(&memory, &expected());
    lost.start_learning("the host went down").unwrap();
    assert!(!lost.has_forgotten(past(1), 0), "it copies everything anyway");
    assert!(
        lost.has_forgotten(PeerRecollection { replaced: true, ..past(1) }, 0),
        "peers reject its store id"
    );
    lost.begin_learning().unwrap();
    let mut next = open(&memory, &expected());
    assert!(!next.has_forgotten(past(lost.incarnation()), 0));
    next.report_older_copy(past(9), "a peer remembers more").unwrap();
    assert!(next.has_forgotten(PeerRecollection::default(), 0), "until this incarnation ends");
}

/// A peer on an older copy of its own directory may report the forgotten incarnation much later.
#[test]
fn a_rollback_before_learning_began_is_not_detected_afterward() {
    let (location, start_at) = (location(), |now| ExpectedIdentity { now, ..expected() });
    open(&location, &start_at(1_000)).start_learning("the host went down").unwrap();
    let mut learner = open(&location, &start_at(3_000));
    learner.begin_learning().unwrap();
    learner.end_learning().unwrap();
    let forgotten = PeerRecollection { incarnation: 2_000, ..PeerRecollection::default() };
    assert!(!open(&location, &start_at(4_000)).has_forgotten(forgotten, 0));
}

#[test]
fn directory_of_another_node_cluster_or_strategy_is_refused_and_not_touched() {
    let location = location();
    // A directory that was never used takes any configuration.
    open(&location, &ExpectedIdentity { cluster: 2, ..expected() });
    open(&location, &expected()).admit().unwrap();
    let foreigners = [
        ("node", ExpectedIdentity { node: NodeId(5556), ..expected() }),
        ("strategy", ExpectedIdentity { strategy: "chain".to_owned(), cluster: 2, ..expected() }),
        ("cluster", ExpectedIdentity { cluster: 2, ..expected() }),
    ];
    for (field, foreign) in foreigners {
        let error = Identity::open(location.clone(), &foreign).unwrap_err();
        assert!(matches!(&error, StoreError::Foreign { what, .. } if *what == field), "{error}");
        assert!(error.to_string().contains("correct the configuration"), "{error}");
    }
    assert_eq!(open(&location, &expected()).incarnation(), 3);
}

#[test]
fn unsynced_records_make_a_learner_only_after_a_reboot() {
    let (os, sync) = (Durability::Os, Durability::Sync);
    let learners = |runs: &[(Durability, &str)]| {
        let location = location();
        let learner = |(durability, boot): &(_, &str)| {
            open(&location, &with(*durability, boot)).learner().is_some()
        };
        runs.iter().map(learner).collect::<Vec<_>>()
    };
    assert_eq!(learners(&[(os, "1"), (os, "1")]), [false, false], "killed, same boot");
    assert_eq!(learners(&[(os, "1"), (os, "2")]), [false, true], "another boot");
    assert_eq!(learners(&[(os, "1"), (sync, "2")]), [false, true]);
    assert_eq!(learners(&[(sync, "1"), (sync, "2"), (os, "3")]), [false; 3]);
    assert_eq!(
        learners(&[(os, "1"), (sync, "1"), (sync, "2")]),
        [false, false, true],
        "not yet synced"
    );
    assert_eq!(learners(&[(os, ""), (os, "")]), [false, true], "unknown boot id");
    assert_eq!(
        learners(&[(os, "1"), (os, "2"), (os, "2")]),
        [false, true, true],
        "until it has caught up"
    );
}

#[test]
fn a_clean_shutdown_or_a_sync_clears_the_unsynced_flag() {
    let location = location();
    open(&location, &with(Durability::Os, "1")).stop_clean().unwrap();
    assert_eq!(open(&location, &with(Durability::Os, "2")).learner(), None);
    open(&location, &with(Durability::Sync, "2")).synced().unwrap();
    assert_eq!(open(&location, &with(Durability::Sync, "3")).learner(), None);
}

#[test]
fn learning_lasts_over_restarts_and_ends_in_membership() {
    let location = location();
    open(&location, &expected()).start_learning("peers know another store").unwrap();
    let mut identity = open(&location, &expected());
    assert_eq!(identity.learner(), Some("peers know another store"));
    identity.end_learning().unwrap();
    let next = open(&location, &expected());
    assert_eq!((next.learner(), next.is_member()), (None, true));
}

#[test]
fn identity_file_that_was_changed_or_cut_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_node(dir.path()));
    let file = dir.path().join("identity.toml");
    let good = fs::read_to_string(&file).unwrap();
    let tampered = good.replace("incarnation = 1", "incarnation = 0");
    assert_ne!(good, tampered);
    for bad in [tampered.as_str(), &good[..good.len() - 3], "", "format = 1\n"] {
        fs::write(&file, bad).unwrap();
        let error = NodeStore::open(dir.path(), &expected()).err().unwrap();
        assert!(error.is_corrupt(), "{error}");
    }
    fs::write(&file, [0xff, 0xfe]).unwrap();
    assert!(NodeStore::open(dir.path(), &expected()).err().unwrap().is_corrupt());
    fs::write(&file, good).unwrap();
    assert_eq!(open_node(dir.path()).identity.incarnation(), 2);
}

#[test]
fn an_older_format_is_raised_to_12_and_a_newer_one_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_node(dir.path()));
    let file = dir.path().join("identity.toml");
    let is_current = || fs::read_to_string(&file).unwrap().contains("\nformat = 12\n");
    let set_format = |format: u32| {
        let text = fs::read_to_string(&file).unwrap();
        let (heading, _) = text.split_once("# check ").unwrap();
        let (_, fields) = text.split_once("\nformat = 12\n").unwrap();
        let body = format!("format = {format}\n{fields}");
        let check = crc32fast::hash(body.as_bytes());
        fs::write(&file, format!("{heading}# check {check:08x}\n{body}")).unwrap();
    };
    for format in 1..=12 {
        set_format(format);
        let mut node = open_node(dir.path());
        assert!(is_current(), "format {format}");
        node.identity.stop_clean().unwrap();
        assert!(is_current(), "format {format}");
    }
    set_format(14);
    let error = NodeStore::open(dir.path(), &expected()).err().unwrap();
    assert!(matches!(error, StoreError::TooNew { format: 14, .. }), "{error}");
}

#[test]
fn format_13_begins_when_all_nodes_read_it() {
    let dir = tempfile::tempdir().unwrap();
    for (allowed, format) in [(JOB_LEASES_FORMAT - 1, 12), (JOB_LEASES_FORMAT, 13), (0, 13)] {
        open_node(dir.path()).identity.allow_data_format(allowed).unwrap();
        let text = fs::read_to_string(dir.path().join("identity.toml")).unwrap();
        assert!(text.contains(&format!("\nformat = {format}\n")), "{text}");
    }
}

#[test]
fn a_loss_notice_is_relayed_and_makes_one_copy_due() {
    let absent = NodeId(5558);
    let mut relay = open(&location(), &expected());
    let mut claim = relay.claim(NodeId(5556), 1);
    claim.relayed[0] = Some((absent, 9));
    relay.receive_loss_notices(&claim).unwrap();
    let mut returning = open(&location(), &ExpectedIdentity { node: absent, ..expected() });
    returning.admit().unwrap();
    for is_due in [true, false] {
        returning.receive_loss_notices(&relay.claim(absent, 1)).unwrap();
        assert_eq!(returning.is_copy_due(), is_due);
        returning.copy_kept().unwrap();
    }
}

#[test]
fn identity_file_keeps_its_field_names() {
    let dir = tempfile::tempdir().unwrap();
    open_node(dir.path()).identity.meet(NodeId(5556), 3, 4).unwrap();
    let text = fs::read_to_string(dir.path().join("identity.toml")).unwrap();
    let names: Vec<_> = text.lines().filter_map(|line| Some(line.split_once(" = ")?.0)).collect();
    let node = "format store node cluster strategy incarnation lives boot unsynced clean member \
                marked contents begun is_blank is_preloaded has_met_unknown";
    assert_eq!(names.join(" "), format!("{node} node store incarnation latest life"));
}

#[test]
fn records_without_an_identity_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_node(dir.path()));
    fs::remove_file(dir.path().join("identity.toml")).unwrap();
    let error = NodeStore::open(dir.path(), &expected()).err().unwrap();
    assert!(matches!(error, StoreError::Unclaimed { .. }), "{error}");
}

#[test]
fn a_member_whose_store_is_gone_is_a_learner() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = open_node(dir.path());
    drop(node.store);
    fs::remove_dir_all(dir.path().join("store")).unwrap();
    node.identity.admit().unwrap();
    drop(node.identity);
    let node = open_node(dir.path());
    assert_eq!(node.identity.learner(), Some("its store is missing"));
}

#[test]
fn a_store_marked_damaged_is_set_aside_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = open_node(dir.path());
    node.identity.admit().unwrap();
    node.store.commit(&[Write::Ceiling(5)], Durability::Sync).unwrap();
    node.identity.mark_damaged("a row's checksum is wrong").unwrap();
    drop(node);
    for _ in 0..2 {
        let node = open_node(dir.path());
        assert!(node.identity.learner().unwrap().contains("damaged"));
        assert_eq!(node.identity.damaged(), None);
        assert_eq!(node.store.meta().unwrap().ceiling, 0);
    }
    assert!(dir.path().join("store.damaged-2").is_dir(), "the old one is kept");
    assert!(!dir.path().join("store.damaged-3").exists(), "only once");
}

#[test]
fn a_store_too_damaged_to_open_is_set_aside_immediately() {
    let damages: [fn(&Path); 4] = [
        |store| fs::write(store.join("version"), b"nonsense").unwrap(),
        |store| fs::remove_file(store.join("version")).unwrap(),
        |store| fs::remove_file(store.join("keyspaces/0/current")).unwrap(),
        |store| {
            fs::remove_dir_all(store).unwrap();
            fs::write(store, b"nonsense").unwrap();
        },
    ];
    for (n, damage) in damages.iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = open_node(dir.path());
        node.identity.admit().unwrap();
        drop(node);
        damage(&dir.path().join("store"));
        let node = open_node(dir.path());
        assert!(node.identity.learner().unwrap().contains("damaged"), "{n}");
        node.store.commit(&[Write::Ceiling(5)], Durability::Sync).unwrap();
        assert!(dir.path().join("store.damaged-2").exists(), "{n}");
    }
}

#[test]
fn directory_stays_locked_until_identity_and_store_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let NodeStore { identity, store } = open_node(dir.path());
    drop(identity);
    let refused = NodeStore::open(dir.path(), &expected()).err().unwrap();
    assert!(matches!(refused, StoreError::InUse { .. }), "{refused}");
    drop(store);
    open_node(dir.path());
}

#[test]
fn the_host_has_a_stable_boot_id() {
    assert!(!boot_id().is_empty());
    assert_eq!(boot_id(), boot_id());
}

#[test]
fn accept_loss_lets_a_stopped_learner_vote() {
    let dir = tempfile::tempdir().unwrap();
    let mut running = open_node(dir.path());
    running.identity.start_learning("a test took its records").unwrap();
    assert!(accept_loss(dir.path(), &Default::default()).is_err(), "not while it runs");
    drop(running);
    assert!(open_node(dir.path()).identity.learner().is_some());
    assert_eq!(
        accept_loss(dir.path(), &Default::default()).unwrap().as_deref(),
        Some("a test took its records")
    );
    let after = open_node(dir.path());
    assert!(after.identity.is_member() && after.identity.learner().is_none());
    assert!(after.store.meta().unwrap().ceiling >= 1 << 40, "no forgotten round is used again");
    drop(after);
    assert_eq!(accept_loss(dir.path(), &Default::default()).unwrap(), None, "nothing to accept");
}

#[test]
fn a_connection_alone_adds_no_store_to_the_cluster() {
    let location = location();
    let mut identity = open(&location, &expected());
    identity.meet(NodeId(5556), 11, 1).unwrap();
    assert_eq!(identity.cluster_stores(), [77]);
    identity.start_learning("its disk was lost").unwrap();
    identity.begin_learning().unwrap();
    identity.end_learning().unwrap();
    identity.meet(NodeId(5556), 12, 2).unwrap();
    assert_eq!(open(&location, &expected()).cluster_stores(), [77, 11]);
}
