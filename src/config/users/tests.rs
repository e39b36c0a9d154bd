//! Tests of users and of the users file.

use super::*;
use simpledynamo_data::{acl::CommandAccess, common::args, dispatch::table};
use std::{fs, os::unix::fs::PermissionsExt};

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

fn is_allowed(users: &Users, name: &str, call: &str) -> bool {
    let args = words(call);
    let touched = CommandAccess::of(table::find(&args[0]).unwrap(), &args);
    users.get(name.as_bytes()).unwrap().check(&touched).is_ok()
}

#[test]
fn an_enabled_user_logs_in_with_its_passwords() {
    let users = Users::new(vec!["new".into(), "old".into()]);
    let logs_in =
        |name: &str, password: &str| users.log_in(name.as_bytes(), password.as_bytes()).is_some();
    assert!(logs_in("default", "new") && logs_in("default", "old") && logs_in("(ring)", "old"));
    assert!(!logs_in("default", "") && !logs_in("(ring)", "") && !logs_in("nobody", "new"));
    let set = |line: &str| users.set(b"me", &words(line)).unwrap();
    set(">one >two");
    assert!(!logs_in("me", "one"));
    set("on");
    assert!(logs_in("me", "one") && logs_in("me", "two") && !logs_in("me", "three"));
    set("<one");
    assert!(!logs_in("me", "one") && logs_in("me", "two"));
    set("nopass");
    assert!(logs_in("me", "whatever"));
    set("resetpass");
    assert!(!logs_in("me", "two") && !logs_in("me", ""));
    // The hash of "two".
    set("#3fc4ccfe745870e2c0d99f71f30ff0656c8dedd41cc1d7d3d376b0dbe685e2f3");
    assert!(logs_in("me", "two"));
    let me = users.get(b"me").unwrap();
    assert!(users.delete(b"me") && !users.delete(b"me") && !users.delete(b"default"));
    assert!(!me.rules().is_on && !logs_in("me", "two"));
}

#[test]
fn the_cluster_password_changes_at_run_time() {
    let users = Users::new(vec!["old".into()]);
    let logs_in = |password: &[u8]| {
        let both =
            ["default", "(ring)"].map(|name| users.log_in(name.as_bytes(), password).is_some());
        assert_eq!(both[0], both[1]);
        both[0]
    };
    users.set_passwords(vec!["old".into(), "new".into()]);
    assert!(logs_in(b"old") && logs_in(b"new"));
    // New cluster passwords also apply after ACL rules have changed `default`. Its own password and
    // restrictions remain.
    users.set(b"default", &words(">own -keys")).unwrap();
    users.set_passwords(vec!["new".into()]);
    assert!(!logs_in(b"old") && logs_in(b"new"));
    assert!(users.log_in(b"default", b"own").is_some() && !users.default_user().is_unrestricted());
}

#[test]
fn the_first_password_counts_for_a_limited_default_user_too() {
    let users = Users::new(Vec::new());
    users.set(b"default", &words("-flushall")).unwrap();
    assert!(users.default_is_open());
    users.set_passwords(vec!["first".into()]);
    assert!(!users.default_is_open() && users.log_in(b"default", b"first").is_some());
    assert!(users.log_in(b"default", b"").is_none() && !users.default_user().is_unrestricted());
    // The `nopass` of a file that was saved earlier must not disable the password.
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    fs::write(&file, "user default on nopass ~* &* +@all -flushall\n").unwrap();
    assert!(Users::load(Vec::new(), &file).unwrap().default_is_open());
    let users = Users::load(vec!["first".into()], &file).unwrap();
    assert!(!users.default_is_open() && users.log_in(b"default", b"first").is_some());
}

#[test]
fn an_invalid_rule_gets_the_error_of_redis_and_changes_nothing() {
    let users = Users::new(Vec::new());
    users.set(b"me", &words("on ~a +get")).unwrap();
    let before = users.get(b"me").unwrap().rules();
    for (line, error) in [
        (
            "+set +what",
            "Error in ACL SETUSER modifier '+what': Unknown command or category name in ACL",
        ),
        (
            "+set <x",
            "Error in ACL SETUSER modifier '<x': The password you are trying to remove from the user does not exist",
        ),
        (
            "#12",
            "Error in ACL SETUSER modifier '#12': The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters",
        ),
        ("(+get ~a", "Unmatched parenthesis in acl selector starting at '(+get'."),
        ("(+get on)", "Error in ACL SETUSER modifier '(+get on)': Syntax error"),
    ] {
        assert_eq!(users.set(b"me", &words(line)).unwrap_err(), error);
        assert_eq!(users.get(b"me").unwrap().rules(), before, "{line}");
    }
    assert!(users.set(b"a b", &[]).unwrap_err().contains("can't contain spaces"));
    assert!(users.set(&CLUSTER_USER, &[]).is_err());
    // A user's rules are limited in size, because they are sent along with every script.
    let many: Vec<Bytes> = (0..10_000).map(|key| format!("~key:{key}").into()).collect();
    assert!(users.set(b"me", &many).unwrap_err().contains("64 KiB"));
}

#[test]
fn a_file_is_written_and_read_again() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    fs::write(&file, "user app on >secret ~app:* &news +@read\n\nuser gone on nopass\n").unwrap();
    let users = Users::load(vec!["ring".into()], &file).unwrap();
    assert!(is_allowed(&users, "app", "GET app:1") && !is_allowed(&users, "app", "SET app:1 2"));
    let (app, removed) = (users.get(b"app").unwrap(), users.get(b"gone").unwrap());
    users.set(b"app", &words("+set")).unwrap();
    users.delete(b"gone");
    users.set(b"default", &words("-del")).unwrap();
    users.save(&users).unwrap();
    let text = fs::read_to_string(&file).unwrap();
    let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    // The cluster password is not saved, so changing it in cluster.toml is enough.
    let expected = format!(
        "user app on sanitize-payload #{hash} ~app:* resetchannels &news -@all +@read +set\n\
         user default on sanitize-payload ~* &* +@all -del\n"
    );
    assert_eq!(text, expected);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "no temporary file remains");
    assert!(!users.file_has_changed());
    let again = Users::load(vec!["other".into()], &file).unwrap();
    assert!(again.log_in(b"default", b"other").is_some());
    assert!(again.log_in(b"default", b"ring").is_none());
    assert!(!is_allowed(&again, "default", "DEL a") && is_allowed(&again, "default", "GET a"));
    // A user that remains in the file keeps its identity, and thus its connections.
    fs::write(&file, "user app on nopass ~* +@all\n").unwrap();
    assert!(users.file_has_changed());
    users.read_file().unwrap();
    assert!(Arc::ptr_eq(&app, &users.get(b"app").unwrap()) && app.rules().is_open());
    assert!(!removed.rules().is_on && users.get(b"gone").is_none());
    assert!(users.default_user().is_unrestricted(), "default has the rules of cluster.toml again");
}

#[test]
fn a_user_with_the_cluster_password_keeps_it_in_the_file() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    fs::write(&file, "user app on >shared +@all\n").unwrap();
    let loaded = Users::load(vec!["shared".into()], &file).unwrap();
    loaded.save(&loaded).unwrap();
    assert!(Users::load(Vec::new(), &file).unwrap().log_in(b"app", b"shared").is_some());
}

#[test]
fn a_default_user_without_changes_is_left_to_cluster_toml() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    fs::write(&file, "").unwrap();
    // A saved `nopass` would conflict with a password that is set later.
    let loaded = Users::load(Vec::new(), &file).unwrap();
    loaded.save(&loaded).unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "");
}

#[test]
fn files_of_editors_and_of_newer_servers_are_read() {
    let parse = |text: &str| file::parse(&text.to_owned().into()).unwrap();
    let plain = parse("user app on ~app:* +@all (+get)\n");
    for text in [
        "# the shop\n  #user old on\nuser app on ~app:* +@all (+get)\n",
        "\u{feff}user app on ~app:* +@all (+get)\r\n",
        "user app on ~app:* resetchannels alldbs +@all (alldbs +get)\n",
    ] {
        assert_eq!(parse(text), plain, "{text}");
    }
    let rules = "+@array +@json +hexpire -commandlog|reset +client|capa";
    let newer = parse(&format!("user app {rules}"));
    assert!(newer[&b"app"[..]].permissions.describe().ends_with(rules.as_bytes()));
    assert!(file::parse(&b"\xff\xfeu\0"[..].into()).unwrap_err().1.contains("UTF-16"));
}

#[test]
fn an_invalid_file_is_refused_with_its_line_number() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    let load = |text: &str| {
        fs::write(&file, text).unwrap();
        let error = Users::load(Vec::new(), &file).unwrap_err();
        error.strip_prefix(&format!("{}:", file.display())).unwrap().to_owned()
    };
    for (text, expected) in [
        ("user a on\nuser a off\n", "2: user 'a' is defined twice: "),
        ("# me\nme\n", "2: expected `user NAME rules...`: "),
        ("user a db=0,1", "1: user 'a', 'db=0,1': Permissions for single databases "),
        ("user a (resetdbs)", "1: user 'a', '(resetdbs)': Permissions for single databases "),
        ("user\n", "1: expected `user NAME rules...`: "),
        ("\nuser a +what", "2: user 'a', '+what': Unknown command or category name in ACL: "),
        ("user a #secret", "1: user 'a', '#(hidden)': The password hash must be "),
        ("user a (~a +get", "1: a parenthesis of user 'a' is not closed: "),
        ("user (ring) on", "1: the name '(ring)' "),
    ] {
        let found = load(text);
        assert!(found.starts_with(expected), "{text}: {found}");
    }
    assert!(
        load(&format!("user a ~{}", "x".repeat(300_000))).starts_with("1: the line is longer ")
    );
    let users = Users::new(Vec::new());
    assert!(users.read_file().is_ok() && !users.file_has_changed(), "there is no file");
    let missing = Users::load(Vec::new(), &home.path().join("nosuch")).unwrap_err();
    assert!(missing.contains("create the file, which may be empty"), "{missing}");
    assert_eq!(args::text(file::redacted(b">secret").as_bytes()), ">(hidden)");
}

#[test]
fn the_previous_rules_are_not_current_while_the_file_is_being_read() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("users.acl");
    fs::write(&file, "user old on").unwrap();
    let users = Users::load(Vec::new(), &file).unwrap();
    // A named pipe blocks its reader until the writer closes it.
    fs::remove_file(&file).unwrap();
    nix::unistd::mkfifo(&file, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| users.read_file().unwrap());
        let _writer = fs::File::options().write(true).open(&file).unwrap();
        assert_eq!(users.current_file_rules(), None);
    });
    assert_eq!(users.current_file_rules(), Some(Arc::default()));
}
