//! ACL enforcement on every path to a key, a command or a channel.

use super::{TestClient, TestServer, settings};
use crate::ClientSettings;
use simpledynamo_config::users::Users;

/// Starts a server with an administrator and an authenticated user that has these rules.
async fn with_user(rules: &str) -> (TestServer, TestClient, TestClient) {
    let server = TestServer::start(settings()).await;
    let (mut admin, mut user) = (server.connect().await, server.connect().await);
    admin.expect(&format!("ACL SETUSER app on >secret {rules}"), "+OK\r\n").await;
    user.expect("AUTH app secret", "+OK\r\n").await;
    (server, admin, user)
}

/// Classifies a reply by the kind of denial. Other errors are returned unchanged.
fn kind(reply: &str) -> &str {
    let errors = [
        "-NOPERM User app has no permissions to run",
        "-NOPERM No permissions to access a key",
        "-NOPERM No permissions to access a channel",
        "-ERR ACL failure in script: User",
        "-ERR ACL failure in script: No permissions to access a key",
        "-ERR ACL failure in script: No permissions to access a channel",
    ];
    let names =
        ["command", "key", "channel", "script's command", "script's key", "script's channel"];
    let known = errors.iter().zip(names).find(|(error, _)| reply.starts_with(*error));
    known.map_or(if reply.starts_with('-') { reply } else { "ok" }, |(_, name)| name)
}

/// A user that may only read `app:*` can neither reach another key nor write.
#[actix::test]
async fn a_read_only_user_cannot_bypass_its_key_patterns() {
    let rules = "%R~app:* +@read +@scripting +@transaction +@connection +publish +dynamo -keys";
    let (_server, mut admin, mut user) = with_user(rules).await;
    for line in ["SET app:1 1", "SET other 2", "RPUSH app:list 1", "SET w_1 7"] {
        admin.ask(line).await;
    }
    for (line, expected) in [
        ("GET app:1", "ok"),
        ("MGET app:1 app:2", "ok"),
        ("GET other", "key"),
        ("MGET app:1 other", "key"),
        ("EXISTS app:1 other", "key"),
        ("TYPE other", "key"),
        ("STRLEN other", "key"),
        ("DUMP other", "key"),
        ("TTL other", "key"),
        ("OBJECT ENCODING other", "key"),
        ("SET app:1 2", "command"),
        ("KEYS *", "command"),
        ("PUBLISH news hello", "channel"),
        // As in Redis, key names are visible.
        ("SCAN 0", "ok"),
        ("RANDOMKEY", "ok"),
        ("WATCH other", "key"),
        ("UNWATCH", "ok"),
        ("SORT_RO app:list", "ok"),
        ("SORT_RO other", "key"),
        ("XREAD STREAMS other 0", "key"),
        ("XREAD COUNT 1 STREAMS app:x other 0 0", "key"),
        ("DYNAMO WHERE other", "key"),
        ("DYNAMO LOCAL app:1", "ok"),
        ("DYNAMO LOCAL other", "key"),
        ("DYNAMO LOCAL", "key"),
        ("DYNAMO ALL", "key"),
        ("DYNAMO DUMP 0 1 PAGED", "key"),
        ("DYNAMO ROOT other 0", "key"),
        ("DYNAMO PAGES other 0 0 x", "key"),
        ("DYNAMO LOAD app:1 BEGIN list", "key"),
        ("DYNAMO CALL app:1 read", "key"),
        ("DYNAMO LOOK other read x", "key"),
        ("DYNAMO WATCH other", "key"),
        ("EVAL_RO return 1 app:1", "ok"),
        ("ACL WHOAMI", "command"),
        ("CONFIG GET *", "command"),
        ("MONITOR", "command"),
        ("SLOWLOG GET", "command"),
        ("CLIENT LIST", "ok"),
        ("COMMAND GETKEYS GET other", "ok"),
    ] {
        let reply = user.ask(line).await;
        let shown = if expected == "ok" && reply.starts_with("-ERR") { "ok" } else { kind(&reply) };
        assert_eq!(shown, expected, "{line}: {reply}");
    }
    admin.expect("GET other", "$1\r\n2\r\n").await;
    assert_eq!(
        user.ask("SORT_RO app:list BY w_*").await,
        "-ERR BY option of SORT denied due to insufficient ACL permissions.\r\n"
    );
    assert!(user.ask("SORT_RO app:list GET w_*").await.starts_with("-ERR GET option of SORT "));
}

#[actix::test]
async fn a_script_has_the_permissions_of_its_user() {
    let rules = "~app:* &news +eval +evalsha +eval_ro +script +get +set +publish +multi +exec +sort +select";
    let (_server, mut admin, mut user) = with_user(rules).await;
    admin.ask("SET other 2").await;
    let script = async |user: &mut TestClient, text: &str, rest: &str| {
        user.ask(&format!("EVAL \"{text}\" {rest}")).await
    };
    for (text, rest, expected) in [
        ("return redis.call('set', KEYS[1], 1)", "1 app:1", "ok"),
        ("return redis.call('get', KEYS[1])", "1 other", "key"),
        ("return redis.call('get', 'other')", "1 app:1", "script's key"),
        ("return redis.call('get', 'other')", "0", "script's key"),
        ("return redis.call('incr', 'app:1')", "1 app:1", "script's command"),
        ("return redis.pcall('get', 'other')", "1 app:1", "script's key"),
        ("return redis.call('publish', 'news', 1)", "0", "ok"),
        ("return redis.call('publish', 'other', 1)", "0", "script's channel"),
        ("redis.call('select', 1) return redis.call('get', 'other')", "0", "script's key"),
        (
            "return redis.call('exec|all', 0, 'x')",
            "0",
            "-ERR Unknown Redis command called from script script",
        ),
    ] {
        let reply = script(&mut user, text, rest).await;
        assert!(kind(&reply).starts_with(expected), "{text}: {reply}");
    }
    let may = "return {redis.acl_check_cmd('get', 'app:1') and 1, redis.acl_check_cmd('get', 'x')}";
    assert_eq!(script(&mut user, may, "0").await, "*2\r\n:1\r\n$-1\r\n");
    // A script run by `EVALSHA` is also limited to its user's keys, even inside a transaction.
    let name = admin.ask("SCRIPT LOAD \"return redis.call('get', 'other')\"").await;
    let name = name.lines().nth(1).unwrap().to_owned();
    assert_eq!(kind(&user.ask(&format!("EVALSHA {name} 0")).await), "script's key");
    assert_eq!(admin.ask(&format!("EVALSHA {name} 0")).await, "$1\r\n2\r\n");
    user.expect("MULTI", "+OK\r\n").await;
    user.expect(&format!("EVALSHA {name} 1 app:1"), "+QUEUED\r\n").await;
    let replies = user.ask("EXEC").await;
    assert!(replies.starts_with("*1\r\n-ERR ACL failure in script: No permissions"), "{replies}");
    let log = admin.ask("ACL LOG 1").await;
    assert!(log.contains("\r\nlua\r\n") && log.contains("\r\napp\r\n"), "{log}");
}

#[actix::test]
async fn a_transaction_is_checked_when_it_is_queued_and_when_it_is_executed() {
    let (_server, mut admin, mut user) = with_user("~app:* +get +set +incr +multi +exec").await;
    user.expect("MULTI", "+OK\r\n").await;
    assert_eq!(kind(&user.ask("GET other").await), "key");
    user.expect("SET app:1 1", "+QUEUED\r\n").await;
    assert!(user.ask("EXEC").await.starts_with("-EXECABORT "));
    for line in ["MULTI", "SET app:1 1", "INCR app:1", "GET app:1"] {
        user.ask(line).await;
    }
    admin.expect("ACL SETUSER app -incr", "+OK\r\n").await;
    let replies = user.ask("EXEC").await;
    let (first, rest) = replies.split_once("-NOPERM ACLs rules changed between ").unwrap();
    assert_eq!(first, "*3\r\n+OK\r\n");
    assert!(rest.ends_with("no permission to execute the command or subcommand\r\n$1\r\n1\r\n"));
}

#[actix::test]
async fn permission_changes_apply_immediately() {
    let (server, mut admin, mut user) = with_user("~* &* +@all").await;
    user.expect("SET a 1", "+OK\r\n").await;
    admin.expect("ACL SETUSER app resetkeys ~b", "+OK\r\n").await;
    assert_eq!(kind(&user.ask("GET a").await), "key");
    // A blocked command's permissions are checked again before it pops.
    user.send("BLPOP b 0\r\n").await;
    while !admin.ask("INFO clients").await.contains("blocked_clients:1\r\n") {}
    admin.expect("ACL SETUSER app resetkeys", "+OK\r\n").await;
    admin.expect("RPUSH b 1", ":1\r\n").await;
    assert_eq!(kind(&user.reply().await), "key");
    admin.expect("LLEN b", ":1\r\n").await;
    // Only subscribers and monitors that have lost their permission are disconnected.
    let (mut subscriber, mut monitor) = (server.connect().await, server.connect().await);
    for client in [&mut subscriber, &mut monitor] {
        client.expect("AUTH app secret", "+OK\r\n").await;
    }
    subscriber.ask("SUBSCRIBE news").await;
    monitor.expect("MONITOR", "+OK\r\n").await;
    admin.expect("ACL SETUSER app resetchannels &news", "+OK\r\n").await;
    admin.expect("PUBLISH news 1", ":1\r\n").await;
    assert!(subscriber.reply().await.contains("message"));
    admin.expect("ACL SETUSER app resetchannels -monitor", "+OK\r\n").await;
    assert_eq!(subscriber.read_to_close().await, "");
    assert!(!monitor.read_to_close().await.contains("-monitor"));
    user.expect("PING", "+PONG\r\n").await;
}

#[actix::test]
async fn connections_of_deleted_or_disabled_users_are_closed() {
    let (server, mut admin, mut user) = with_user("~* +@all").await;
    let mut other = server.connect().await;
    other.expect("AUTH app secret", "+OK\r\n").await;
    admin.expect("ACL SETUSER app off", "+OK\r\n").await;
    assert_eq!(user.read_to_close().await, "");
    assert_eq!(other.read_to_close().await, "");
    let mut user = server.connect().await;
    assert!(user.ask("AUTH app secret").await.starts_with("-WRONGPASS "));
    admin.expect("ACL SETUSER app on", "+OK\r\n").await;
    user.expect("AUTH app secret", "+OK\r\n").await;
    admin.expect("CLIENT KILL USER app", ":1\r\n").await;
    assert_eq!(user.read_to_close().await, "");
    // A user that disables itself can undo it, and a user that deletes itself still gets the reply.
    admin.expect("ACL SETUSER default off", "+OK\r\n").await;
    admin.expect("ACL SETUSER default on", "+OK\r\n").await;
    let mut user = server.connect().await;
    user.expect("AUTH app secret", "+OK\r\n").await;
    user.send("ACL DELUSER app nobody\r\n").await;
    assert_eq!(user.read_to_close().await, ":1\r\n");
    admin.expect("ACL USERS", "*1\r\n$7\r\ndefault\r\n").await;
    assert!(admin.ask("ACL DELUSER default").await.starts_with("-ERR The 'default' user cannot "));
}

#[actix::test]
async fn a_default_user_may_be_limited_or_off() {
    let users = Users::new(vec!["secret".into()]);
    let server = TestServer::start(ClientSettings { users, ..settings() }).await;
    let mut cluster = server.connect().await;
    // The cluster's own user is unaffected.
    cluster.expect("AUTH (ring) secret", "+OK\r\n").await;
    cluster.expect("ACL SETUSER default off", "+OK\r\n").await;
    let mut client = server.connect().await;
    assert!(client.ask("AUTH secret").await.starts_with("-WRONGPASS "));
    cluster.expect("ACL SETUSER default on nopass -@all +get resetkeys ~open", "+OK\r\n").await;
    client.expect("GET open", "$-1\r\n").await;
    assert!(client.ask("GET a").await.starts_with("-NOPERM No permissions to access a key"));
    assert!(client.ask("HELLO 3 AUTH (ring) secret").await.starts_with("%7"));
    client.expect("SET a 1", "+OK\r\n").await;
    client.expect("ACL WHOAMI", "$6\r\n(ring)\r\n").await;
}

/// The texts and formats are those of Redis 7.2.
#[actix::test]
async fn acl_answers_as_redis_does() {
    let (_server, mut admin, mut user) = with_user("%R~r &c -@all +get (~s +set)").await;
    let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    let lines = admin.ask("ACL LIST").await;
    let line = format!(
        "user app on sanitize-payload #{hash} %R~r resetchannels &c -@all +get (~s resetchannels -@all +set)\r\n"
    );
    assert!(lines.contains(&line), "{lines}");
    assert!(lines.contains("\r\nuser default on nopass sanitize-payload ~* &* +@all\r\n"));
    let bulk = |text: &str| format!("${}\r\n{text}\r\n", text.len());
    let set = |kind: char, commands: &str, keys: &str, channels: &str| {
        let fields = ["commands", commands, "keys", keys, "channels", channels].map(bulk).concat();
        if kind == ' ' { fields } else { format!("{kind}{fields}") }
    };
    let expected = |map: &str, one: &str, set_of: &str| {
        let flags = ["on", "sanitize-payload"].map(bulk).concat();
        format!(
            "{map}{}{set_of}2\r\n{flags}{}*1\r\n{}{}{}*1\r\n{one}{}",
            bulk("flags"),
            bulk("passwords"),
            bulk(hash),
            set(' ', "-@all +get", "%R~r", "&c"),
            bulk("selectors"),
            set(' ', "-@all +set", "~s", "")
        )
    };
    assert_eq!(admin.ask("ACL GETUSER app").await, expected("*12\r\n", "*6\r\n", "*"));
    for (line, reply) in [
        ("ACL GETUSER nobody", "$-1"),
        ("ACL DRYRUN app GET r", "+OK"),
        ("ACL DRYRUN app GET x", &bulk("User app has no permissions to access the 'x' key")),
        ("ACL DRYRUN app DEL r", &bulk("User app has no permissions to run the 'del' command")),
        ("ACL DRYRUN nobody GET r", "-ERR User 'nobody' not found"),
        ("ACL DRYRUN app NOSUCH", "-ERR Command 'NOSUCH' not found"),
        ("ACL DRYRUN app GET", "-ERR wrong number of arguments for 'get' command"),
        ("ACL CAT nosuch", "-ERR Unknown category 'nosuch'"),
        (
            "ACL CAT a b",
            "-ERR unknown subcommand or wrong number of arguments for 'CAT'. Try ACL HELP.",
        ),
        (
            "ACL SETUSER x +nosuch",
            "-ERR Error in ACL SETUSER modifier '+nosuch': Unknown command or category name in ACL",
        ),
        (
            "ACL GENPASS 4097",
            "-ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
        ),
        ("ACL WHOAMI", &bulk("default")),
    ] {
        assert_eq!(admin.ask(line).await.trim_end(), reply.trim_end(), "{line}");
    }
    assert!(admin.ask("ACL LOAD").await.starts_with("-ERR This Redis instance is not configured "));
    admin.expect("ACL SAVE", "+OK\r\n").await;
    assert_eq!(admin.ask("ACL GENPASS 5").await.len(), "$2\r\nab\r\n".len());
    assert_ne!(admin.ask("ACL GENPASS").await, admin.ask("ACL GENPASS").await);
    assert!(admin.ask("ACL CAT").await.starts_with("*21\r\n$8\r\nkeyspace\r\n"));
    let scripting = admin.ask("ACL CAT scripting").await;
    assert!(scripting.contains("\r\nscript|load\r\n") && !scripting.contains("\r\nget\r\n"));
    for line in ["GET x", "GET x", "DEL r"] {
        user.ask(line).await;
    }
    admin.ask("HELLO 3").await;
    assert_eq!(admin.ask("ACL GETUSER app").await, expected("%6\r\n", "%3\r\n", "~"));
    let log = admin.ask("ACL LOG 1").await;
    assert!(log.starts_with("*1\r\n%10\r\n$5\r\ncount\r\n:1\r\n$6\r\nreason\r\n$7\r\ncommand\r\n"));
    let log = admin.ask("ACL LOG").await;
    for part in ["count\r\n:2", "reason\r\n$3\r\nkey", "object\r\n$1\r\nx", "username\r\n$3\r\napp"]
    {
        assert!(log.contains(&format!("\r\n{part}\r\n")), "{part} in {log}");
    }
    admin.expect("ACL LOG RESET", "+OK\r\n").await;
    admin.expect("ACL LOG", "*0\r\n").await;
    let info = admin.ask("INFO stats").await;
    assert!(info.contains("\r\nacl_access_denied_cmd:1\r\nacl_access_denied_key:2\r\n"), "{info}");
}

#[actix::test]
async fn a_changed_users_file_is_reloaded() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    std::fs::write(&file, "user app on nopass ~* +@all\n").unwrap();
    let users = Users::load(Vec::new(), &file).unwrap();
    let server = TestServer::start(ClientSettings { users, ..settings() }).await;
    let (mut admin, mut user) = (server.connect().await, server.connect().await);
    user.expect("AUTH app x", "+OK\r\n").await;
    admin.expect("ACL SETUSER other on", "+OK\r\n").await;
    admin.expect("ACL SAVE", "+OK\r\n").await;
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.contains("user app on ") && text.contains("user other on "), "{text}");
    std::fs::write(&file, "user app what\n").unwrap();
    let broken = admin.ask("ACL LOAD").await;
    assert!(broken.contains("users.acl:1: user 'app', 'what': Syntax error"), "{broken}");
    assert!(broken.contains("no change to the previously active ACL rules was performed"));
    user.expect("PING", "+PONG\r\n").await;
    // The file is reloaded without a command.
    std::fs::write(&file, "user new on nopass\n").unwrap();
    assert_eq!(user.read_to_close().await, "");
    admin.expect("ACL USERS", "*2\r\n$7\r\ndefault\r\n$3\r\nnew\r\n").await;
}
