//! `backup`, `restore` and `import` against a node. `tests/external/clients/import.py` uses real
//! servers.

use crate::support::{LocalNodes, until};
use nix::sys::signal::Signal;
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    thread,
};

#[test]
fn values_at_the_size_limit_are_restored() {
    const LIMIT: usize = 64 * 1024;
    let node = LocalNodes::single("[limits]\nvalue_bytes = \"64KiB\"");
    let call = |args: &[&[u8]]| node.connect("1").call(args).remove(0);
    assert_eq!(call(&[b"SET", b"string", &[b'x'; LIMIT]]), b"+OK");
    // Each element takes 101 bytes when stored and 102 in a dump, so the list is within the limit
    // but its dump is not.
    let mut push: Vec<&[u8]> = vec![b"RPUSH", b"list"];
    push.extend([&[b'e'; 100][..]; LIMIT / 101]);
    assert_eq!(call(&push), b":648");
    let keys: [&[u8]; 2] = [b"string", b"list"];
    let dumps = keys.map(|key| call(&[b"DUMP", key]));
    assert!(dumps.iter().all(|dump| dump.len() > LIMIT));
    assert_eq!(node.output("backup all.rdb").0, 0);
    assert_eq!(node.output("verify all.rdb").0, 0);
    assert_eq!(node.connect("1").ask("FLUSHALL"), "+OK");
    let (code, text) = node.output("restore all.rdb");
    assert_eq!(code, 0, "{text}");
    for (key, dump) in keys.iter().zip(&dumps) {
        assert!(call(&[b"DUMP", key]) == *dump);
        assert_eq!(call(&[b"RESTORE", key, b"0", dump, b"REPLACE"]), b"+OK");
    }
    // A dump may exceed the limit, but `RESTORE` refuses one whose decoded value does.
    let above = [&b"\x00\x80\x00\x01\x00\x01"[..], &[b'x'; LIMIT + 1], b"\x0b\x00", &[0; 8]];
    let refused = String::from_utf8(call(&[b"RESTORE", b"k", b"0", &above.concat()])).unwrap();
    assert!(refused.contains("limits.value_bytes"), "{refused}");
}

#[test]
fn a_restore_keeps_the_greater_of_two_fencing_tokens() {
    let node = LocalNodes::single("");
    let ask = |command: &str| node.connect("1").ask(command);
    assert_eq!(ask("SET @singleton:a 57"), "+OK");
    assert_eq!(node.output("backup all.rdb").0, 0);
    for option in [" --missing", " --replace", ""] {
        for (before, after) in [(9, ":57"), (100, ":100")] {
            assert_eq!(ask(&format!("SET @singleton:a {before}")), "+OK");
            let (code, text) = node.output(&format!("restore all.rdb{option}"));
            assert_eq!(code, 0, "{text}");
            assert_eq!(ask("INCRBY @singleton:a 0"), after, "{option}");
        }
    }
    assert_eq!(ask("SET other 1"), "+OK");
    assert!(node.output("restore all.rdb").1.contains("already has 2 keys"));
}

#[test]
fn a_backup_that_ends_early_leaves_no_file() {
    let mut node = LocalNodes::single("");
    let partial = node.path("slow.rdb.partial");
    assert_eq!(node.connect("1").ask("SET a b"), "+OK");
    node.spawn("backup", &mut node.command("backup slow.rdb --rate 1B"));
    until("the partial file", || partial.exists());
    let (code, text) = node.output("backup slow.rdb");
    assert!(code == 1 && text.contains("another backup") && partial.exists(), "{text}");
    node.signal("backup", Signal::SIGTERM);
    assert_eq!(node.exit_code("backup"), Some(1));
    assert!(!partial.with_extension("partial-lock").exists());
    assert!(!partial.exists() && !node.path("slow.rdb").exists());

    let (code, text) = node.output("backup data");
    assert!(code == 1 && text.contains("is a directory"), "{text}");
    assert!(!node.path("data.partial").exists());
    let (code, text) = node.output("backup no/c.rdb");
    assert!(code == 1 && text.contains("no/c.rdb: the directory no does not exist"), "{text}");
    let (_, text) = node.output("backup small.rdb");
    let bytes = fs::metadata(node.path("small.rdb")).unwrap().len();
    assert!(text.contains(&format!(", {bytes} B, ")), "{text}");
}

#[test]
fn backup_progress_has_a_total() {
    let mut node = LocalNodes::single("");
    assert_eq!(node.connect("1").ask("SET a b"), "+OK");
    until("the key count", || node.output("status --json").1.contains("\"live\": 1,"));
    // At this rate the file's header alone takes about half a minute.
    node.spawn("backup", &mut node.command("backup slow.rdb --rate 1B"));
    node.await_log("backup", " copied of about 1 ");
}

#[test]
fn an_import_reports_unsupported_parts_of_a_file() {
    let node = LocalNodes::single("");
    let import = |records: &[u8]| {
        let file = [b"REDIS0012", records, b"\x00\x01k\x01v\xff", &[0; 8]].concat();
        fs::write(node.path("a.1.base.rdb"), file).unwrap();
        let ended = node.output("import a.1.base.rdb");
        assert_eq!(node.connect("1").ask("GETDEL k"), "v", "{ended:?}");
        ended
    };
    let base = b"\xfa\x08aof-base\xc0\x01";
    for (records, expected, word) in [
        (&b"\xf5\x0f#!lua name=shop"[..], 1, "name=shop"),
        (
            b"\xf5\x40\x43#!lua name=a\nredis.register_function('f',function() return 'x' end)",
            0,
            " 0 failed",
        ),
        (b"\x1c\x04cart\x01\0\0\0\x01v", 1, "\"cart\" is not copied"),
        (b"\xf4\x01\x01\x00", 0, "Redis Cluster"),
        (base, 1, "append-only"),
    ] {
        let (code, text) = import(records);
        assert!(code == expected && text.contains(word), "{code}: {text}");
    }
    assert_eq!(node.connect("1").ask("FCALL f 0"), "x");
    for (log, expected) in [("", 0), ("*1", 1)] {
        fs::write(node.path("a.1.incr.aof"), log).unwrap();
        assert_eq!(import(base).0, expected);
    }
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// A fake Redis 6.2 that requires the user `reader`. `info` is a line of its INFO reply. `keys`
/// holds names and TTLs.
fn fake_redis(
    listener: TcpListener,
    info: &'static str,
    slots: String,
    keys: &'static [(&str, i64)],
) {
    let answer = move |args: &[&str]| match args {
        ["INFO", ..] => bulk(&format!("{info}\r\ndb0:keys=1,expires=0\r\n")),
        ["CLUSTER", "SLOTS"] => slots.clone(),
        ["CLUSTER", "NODES"] => bulk("one 127.0.0.1:1@2 myself,master - 0 0 1 connected"),
        ["SELECT", "0"] => "+OK\r\n".to_owned(),
        ["SCAN", ..] => {
            let names: String = keys.iter().map(|(key, _)| bulk(key)).collect();
            format!("*2\r\n{}*{}\r\n{names}", bulk("0"), keys.len())
        }
        ["DUMP", "secret"] => "-NOPERM no access to this key\r\n".to_owned(),
        ["DUMP", _] => bulk("\x00\x01v\x09\0\0\0\0\0\0\0\0\0"),
        ["PTTL", name] => format!(":{}\r\n", keys.iter().find(|(key, _)| key == name).unwrap().1),
        _ => "-ERR unknown command\r\n".to_owned(),
    };
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let answer = answer.clone();
            thread::spawn(move || {
                let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
                let mut logged_in = false;
                while let Some(Ok(head)) = lines.next() {
                    let count: usize = head[1..].parse().unwrap();
                    let args: Vec<_> = (0..count).map(|_| lines.nth(1).unwrap().unwrap()).collect();
                    let args: Vec<_> = args.iter().map(String::as_str).collect();
                    let reply = match args[..] {
                        ["AUTH", "reader", "word"] => {
                            logged_in = true;
                            "+OK\r\n".to_owned()
                        }
                        _ if logged_in => answer(&args),
                        _ => "-NOAUTH Authentication required.\r\n".to_owned(),
                    };
                    stream.write_all(reply.as_bytes()).unwrap();
                }
            });
        }
    });
}

#[test]
fn an_import_reads_every_primary_of_a_cluster() {
    let node = LocalNodes::single("");
    let [one, two] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = [&one, &two].map(|listener| listener.local_addr().unwrap().port());
    let range = |from, to, id, port| {
        format!("*3\r\n:{from}\r\n:{to}\r\n*3\r\n{}:{port}\r\n{}", bulk(""), bulk(id))
    };
    // The first shard acts as if behind a tunnel: it announces a port other than its own.
    let ranges = [range(0, 8_000, "one", second), range(8_001, 16_000, "two", second)];
    let slots = format!("*2\r\n{}", ranges.concat());
    fake_redis(one, "cluster_enabled:1", slots.clone(), &[("plain", -1), ("expired", -2)]);
    fake_redis(two, "cluster_enabled:1", slots, &[("session", 3_600_000), ("secret", -1)]);
    let from = format!("127.0.0.1:{first}");
    let (code, text) = node.output(&format!("import {from} --user reader --password word"));
    assert_eq!(code, 1, "{text}");
    for part in ["2 keys copied in ", "\"secret\" is not copied: NOPERM", "383 of 16384 slots"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(node.connect("1").ask("TTL plain"), ":-1");
    assert_eq!(node.connect("1").ask("TTL expired"), ":-2");
    let left: i64 = node.connect("1").ask("TTL session")[1..].parse().unwrap();
    assert!((1..=3_600).contains(&left), "{left}");
}

#[test]
fn an_import_reports_what_a_running_server_cannot_supply() {
    let node = LocalNodes::single("");
    for (info, expected, part) in [
        ("role:master", 0, " 0 failed"),
        ("redis_mode:sentinel", 1, "is a Sentinel"),
        ("master_link_status:down", 1, "no link to its primary"),
        ("number_of_libraries:1", 1, "the code of the functions is not copied"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let from = listener.local_addr().unwrap().to_string();
        fake_redis(listener, info, String::new(), &[("plain", -1)]);
        let (code, text) = node.output(&format!("import {from} --user reader --password word"));
        assert!(code == expected && text.contains(part), "{info}: {code}, {text}");
    }
}
