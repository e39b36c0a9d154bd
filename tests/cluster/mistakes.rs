//! Wrong files, wide permissions and mistyped names do no harm, and are reported.

use crate::{
    ring_changes::{refused, started},
    support::{LocalNodes, until},
};
use std::{fs, io::Write, process::Stdio};

#[test]
fn no_subcommand_replaces_a_file_of_another_kind() {
    let nodes = started(&["1"], "replicas = 1");
    let before = fs::read(nodes.path("cluster.toml")).unwrap();
    for line in ["backup", "torture --minutes 1 --record", "ring export", "init --config"] {
        refused(&nodes, &format!("{line} cluster.toml"), "exists");
    }
    assert_eq!(fs::read(nodes.path("cluster.toml")).unwrap(), before);
    for _ in 0..2 {
        nodes.run("backup all.rdb").unwrap();
    }
}

#[test]
fn restore_reads_a_pipe_and_counts_expired_keys_apart() {
    let nodes = started(&["1"], "replicas = 1");
    let mut client = nodes.client("1");
    client.ok("SET lasting 1");
    until("a backup has both keys", || {
        client.ok("SET brief 1 PX 1500");
        nodes.run("backup all.rdb").unwrap().starts_with("2 keys")
    });
    client.ok("DEL lasting");
    until("the key expires", || client.ask("DBSIZE") == ":0");
    let mut restore = nodes.command("restore -");
    let mut restore = restore.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    restore.stdin.take().unwrap().write_all(&fs::read(nodes.path("all.rdb")).unwrap()).unwrap();
    let text = String::from_utf8(restore.wait_with_output().unwrap().stdout).unwrap();
    assert!(text.contains("1 key copied") && text.contains("1 expired"), "{text}");
    assert_eq!(client.ask("KEYS *"), "lasting");
}

#[test]
#[ignore = "long tier"]
fn a_users_file_that_is_written_slowly_revives_nobody() {
    let mut nodes = LocalNodes::new(&["1"], "quorum");
    let file = nodes.path("users.acl");
    let write = |names: &[&str]| {
        let lines = names.iter().map(|name| format!("user {name} on >secret ~* +@all\n"));
        fs::write(&file, lines.collect::<String>()).unwrap();
    };
    nodes.edit(|text| format!("replicas = 1\nusers = \"users.acl\"\n{text}"));
    write(&["app", "former", "last"]);
    nodes.start("1");
    let mut admin = nodes.client("1");
    admin.ok("ACL DELUSER former");
    write(&[]);
    nodes.until("status", |it| it.contains("the users file has become empty"));
    assert_eq!(admin.ask("ACL USERS"), "app default last");
    write(&["app"]);
    until("the incomplete file counts", || admin.ask("ACL USERS") == "app default");
    write(&["app", "former", "last"]);
    until("the complete file counts", || admin.ask("ACL USERS").ends_with("last"));
    assert_eq!(admin.ask("ACL USERS"), "app default last");
}

#[test]
fn usual_rules_allow_no_administration() {
    let nodes = started(&["1"], "replicas = 1");
    let administration = [
        "SNAPSHOT x",
        "CATALOG DUMP",
        "ROOT k 0",
        "PAGES k 0 0 x",
        "LOAD k x x",
        "RETRY x",
        "RING PAUSE",
    ];
    for rules in
        ["+@read", "+@read +@write", "+@all -@admin", "+@all -@dangerous", "+dynamo -@dangerous"]
    {
        let mut user = nodes.client("1");
        user.ok(&format!("ACL SETUSER app reset on >secret ~* &* {rules}"));
        user.ok("AUTH app secret");
        for command in administration {
            let reply = user.ask(&format!("DYNAMO {command}"));
            assert!(reply.starts_with("-NOPERM"), "{rules}: {command}: {reply}");
        }
        assert!(!user.ask("DYNAMO EXISTS counter/a").starts_with("-NOPERM"), "{rules}");
    }
    let mut user = nodes.client("1");
    user.ok("ACL SETUSER app +dynamo");
    user.ok("AUTH app secret");
    assert!(user.ask("DYNAMO SNAPSHOT x").starts_with("-NOPERM"));
}

#[test]
fn no_client_publishes_a_sentinel_event() {
    let nodes = started(&["1"], "replicas = 1");
    let mut listener = nodes.client("1");
    listener.ok("PSUBSCRIBE *");
    let mut user = nodes.client("1");
    user.ok("MULTI");
    user.ok("PUBLISH +switch-master x");
    for command in ["EXEC", "PUBLISH -sdown x", "EVAL redis.call('PUBLISH','+switch-master','x') 0"]
    {
        assert!(user.ask(command).contains("reserved for Sentinel"), "{command}");
    }
    user.ok("PUBLISH +4930123 x");
    assert_eq!(listener.receive().unwrap()[2], b"+4930123");
}

#[test]
fn an_offline_restore_tells_an_empty_directory_from_one_with_data() {
    let nodes = started(&["1"], "replicas = 1");
    nodes.run("backup all.rdb").unwrap();
    let new = LocalNodes::configure(&[1], "replicas = 1");
    let restore = format!("restore {} --offline", nodes.path("all.rdb").display());
    for dir in ["data/1", "data/1/lost+found"] {
        fs::create_dir_all(new.path(dir)).unwrap();
        let text = new.run(&restore).unwrap_err();
        assert!(text.contains("is empty") && text.contains("remove it"), "{text}");
    }
    fs::remove_dir_all(new.path("data/1")).unwrap();
    new.run(&restore).unwrap();
    assert!(new.run(&restore).unwrap_err().contains("has data"));
}

#[test]
fn a_restore_of_settings_says_which_users_and_settings_stay() {
    let nodes = started(&["1"], "replicas = 1");
    let mut admin = nodes.client("1");
    admin.ok("CONFIG SET slowlog-max-len 7");
    nodes.run("backup settings.rdb").unwrap();
    admin.ok("ACL SETUSER early on");
    nodes.run("backup users.rdb").unwrap();
    admin.ok("ACL SETUSER late on");
    admin.ok("CONFIG SET timeout 777");
    for (file, report, users) in [
        ("settings.rdb", "the backup has no users", "default early late"),
        ("users.rdb", "now has the backup's users;", "default early"),
    ] {
        let (code, text) = nodes.output(&format!("restore {file} --settings"));
        assert!(code == 0 && text.contains(report), "{text}");
        assert!(text.contains("1 setting restored, and other settings stay"), "{text}");
        assert_eq!(admin.ask("ACL USERS"), users);
        assert_eq!(admin.ask("CONFIG GET timeout"), "timeout 777");
    }
}

#[test]
fn a_dry_run_denies_the_commands_that_need_all_permissions() {
    let nodes = started(&["1"], "replicas = 1");
    let (mut admin, mut user) = (nodes.client("1"), nodes.client("1"));
    admin.ok("ACL SETUSER operator on >secret ~* +@all");
    user.ok("AUTH operator secret");
    for command in ["DYNAMO CATALOG DUMP", "DYNAMO DELGROUP a:", "DYNAMO SNAPSHOT x", "SYNC"] {
        assert!(user.ask(command).starts_with("-NOPERM"), "{command}");
        let reply = admin.ask(&format!("ACL DRYRUN operator {command}"));
        assert!(reply.contains("all permissions"), "{command}: {reply}");
        assert_eq!(admin.ask(&format!("ACL DRYRUN default {command}")), "+OK");
    }
    assert_eq!(admin.ask("ACL DRYRUN operator DYNAMO ROOT k 0"), "+OK");
}

#[test]
fn an_invalid_file_stops_only_the_nodes_that_were_started_with_it() {
    let mut nodes = started(&["1"], "replicas = 1");
    nodes.edit(|text| format!("dedline = 2\n{text}"));
    fs::copy(nodes.path("cluster.toml"), nodes.path("other.toml")).unwrap();
    for line in ["stop --config other.toml", "stop --config missing.toml", "stop 1 2"] {
        assert_eq!(nodes.output(line).0, 2, "{line}");
        assert!(nodes.is_running("1"), "{line}");
    }
    let (code, text) = nodes.output("stop");
    assert!(code == 0 && text.contains("dedline") && text.contains("stopped"), "{text}");
    assert_eq!(nodes.exit_code("1"), Some(0));
    assert_eq!(nodes.output("stop").0, 2);
}

#[test]
fn a_rule_names_any_subcommand() {
    let nodes = LocalNodes::configure(&[1, 2], "replicas = 1").started();
    let mut admin = nodes.client("1");
    admin.ok("ACL SETUSER app on >secret ~* +@all -dynamo|delete");
    let mut user = nodes.client("2");
    user.ok("AUTH app secret");
    assert!(user.ask("DYNAMO DELETE counter/a").starts_with("-NOPERM"));
    assert!(!user.ask("DYNAMO EXISTS counter/a").starts_with("-NOPERM"));
    let names = admin.ask("COMMAND LIST");
    let names = Vec::from_iter(names.split(' ').filter(|name| name.starts_with("dynamo|")));
    assert!(names.contains(&"dynamo|rows"), "{names:?}");
    admin.ok(&format!("ACL SETUSER app -{}", names.join(" -")));
}
