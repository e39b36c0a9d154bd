//! Tests of ACL rules and of the access that commands need.

use super::*;
use crate::{common::splitmix, dispatch::table};

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

fn permissions_of(line: &str) -> Permissions {
    Permissions::parse(&Bytes::copy_from_slice(line.as_bytes())).unwrap()
}

fn access_of(line: &str) -> CommandAccess {
    let args = words(line);
    CommandAccess::of(table::find(&args[0]).unwrap(), &args)
}

#[test]
fn key_access_matches_redis() {
    let flags = |KeyAccess { reads, writes }| match (reads, writes) {
        (true, true) => "rw",
        (true, false) => "r",
        (false, true) => "w",
        (false, false) => "-",
    };
    for (call, expected) in [
        ("GET a", "a:r"),
        ("EXISTS a b", "a:- b:-"),
        ("SET a 1", "a:w"),
        ("SET a 1 EX 9 get", "a:rw"),
        ("SET a 1 IFEQ 0", "a:rw"),
        ("SET get get", "get:w"),
        ("INCR a", "a:rw"),
        ("MSET a 1 b 2", "a:w b:w"),
        ("BITFIELD a GET u8 0", "a:r"),
        ("BITFIELD a GET u8 0 SET u8 0 1", "a:rw"),
        ("BITOP AND d a b", "d:w a:r b:r"),
        ("PFMERGE d a b", "d:rw a:r b:r"),
        ("COPY a b", "a:r b:w"),
        ("RENAME a b", "a:rw b:w"),
        ("SORT a", "a:r"),
        ("SORT a STORE store", "a:r store:w"),
        ("SORT a BY STORE LIMIT 0 1 STORE b", "a:r b:w"),
        ("GEORADIUS a 1 2 3 m", "a:r"),
        ("GEORADIUS a 1 2 3 m COUNT 1 STOREDIST d", "a:r d:w"),
        ("GEORADIUSBYMEMBER a STORE 3 m STORE d", "a:r d:w"),
        ("ZUNIONSTORE d 2 a b", "d:w a:r b:r"),
        ("ZRANGESTORE d a 0 1", "d:w a:r"),
        ("LMPOP 2 a b LEFT", "a:rw b:rw"),
        ("XREADGROUP GROUP STREAMS c STREAMS a >", "a:r"),
        ("XGROUP CREATE a g 0", "a:w"),
        ("EVAL x 1 a b", "a:rw"),
        ("EVAL_RO x 1 a b", "a:r"),
        ("OBJECT ENCODING a", "a:-"),
        ("DELIFEQ a 1", "a:rw"),
    ] {
        let keys = access_of(call).keys;
        let shown = |(key, needs): &(Bytes, KeyAccess)| {
            format!("{}:{}", crate::common::args::text(key), flags(*needs))
        };
        assert_eq!(keys.iter().map(shown).collect::<Vec<_>>().join(" "), expected, "{call}");
    }
    assert_eq!(access_of("XINFO stream a").name, "xinfo|stream");
    assert_eq!(access_of("SORT a BY w_* GET #").reads_any, Some(WildcardRead::Sort("BY")));
    assert_eq!(access_of("SORT a BY nosort GET #").reads_any, Some(WildcardRead::Sort("GET")));
}

#[test]
fn the_last_matching_rule_wins() {
    for (rules, allowed, denied) in [
        ("~* +get", "get", "set"),
        ("~* +@all -get", "set", "get"),
        ("~* +@read -get", "strlen", "get"),
        ("~* -get +@read", "get", "set"),
        ("~* +@string -@write", "get", "append"),
        ("~* +xgroup -xgroup|destroy", "xgroup create a g 0", "xgroup destroy a g"),
        ("~* +xgroup|create", "xgroup create a g 0", "xgroup destroy a g"),
        ("~* +select|0", "select 0", "select 1"),
        ("~* +get +getdel -get", "getdel", "get"),
        ("~* +GET +@SET", "sadd a 1", "set"),
        ("~* +get (~* +set)", "set", "append"),
    ] {
        let permissions = permissions_of(rules);
        let with_key =
            |call: &str| if call.contains(' ') { call.to_owned() } else { format!("{call} a") };
        assert_eq!(permissions.check(&access_of(&with_key(allowed))), Ok(()), "{rules}: {allowed}");
        assert_eq!(
            permissions.check(&access_of(&with_key(denied))),
            Err(Denial::Command),
            "{rules}: {denied}"
        );
    }
}

#[test]
fn key_patterns_must_grant_the_needed_access() {
    let permissions = permissions_of("%R~r* %W~w* ~rw* +@all");
    for (call, denied) in [
        ("GET r", ""),
        ("GET w", "w"),
        ("SET w 1", ""),
        ("SET w 1 GET", "w"),
        ("SET r 1", "r"),
        ("SET rw 1 GET", ""),
        ("TYPE r", ""),
        ("TYPE w", ""),
        ("TYPE x", "x"),
        ("COPY r w", ""),
        ("COPY w r", "w"),
        ("MGET r r2 w", "w"),
        ("SORT r STORE r2", "r2"),
    ] {
        let expected = if denied.is_empty() { Ok(()) } else { Err(Denial::Key(denied.into())) };
        assert_eq!(permissions.check(&access_of(call)), expected, "{call}");
    }
    assert_eq!(permissions.check(&access_of("SORT r BY w_*")), Err(Denial::SortOption("BY")));
    assert_eq!(permissions.check(&access_of("PUBLISH c m")), Err(Denial::Channel("c".into())));
    assert_eq!(permissions.check(&access_of("SPUBLISH c m")), Err(Denial::Channel("c".into())));
}

#[test]
fn the_closest_selector_determines_the_denial() {
    let permissions = permissions_of("~key +mget (~key ~other +mget)");
    assert_eq!(permissions.check(&access_of("GET key")), Err(Denial::Command));
    let denied = Err(Denial::Key("third".into()));
    assert_eq!(permissions.check(&access_of("MGET other third")), denied);
    assert_eq!(permissions.check(&access_of("MGET key other third")), denied);
    // Permissions of two selectors are never combined.
    let split = permissions_of("%R~a +@all (%W~a +@all)");
    assert_eq!(split.check(&access_of("GETDEL a")), Err(Denial::Key("a".into())));
}

#[test]
fn invalid_rules_report_their_error_and_change_nothing() {
    for (before, word, error) in [
        ("+@all", "+nosuch", RuleError::Unknown),
        ("+@all", "+@nosuch", RuleError::Unknown),
        ("+@all", "-select|1", RuleError::Unknown),
        ("+@all", "+client|nosuch", RuleError::Unknown),
        ("+@all", "+client|kill|id", RuleError::OfSubcommand),
        ("+@all", "+get|", RuleError::Syntax),
        ("+@all", "what", RuleError::Syntax),
        ("+@all", "%X~a", RuleError::Syntax),
        ("+@all", "%~a", RuleError::Syntax),
        ("+@all", "%R", RuleError::Syntax),
        ("+@all", "~a b", RuleError::Syntax),
        ("+@all", "(%R~a on)", RuleError::Syntax),
        ("~*", "~a", RuleError::AllKeys),
        ("&*", "&a", RuleError::AllChannels),
    ] {
        let mut permissions = permissions_of(before);
        let unchanged = permissions.clone();
        assert_eq!(permissions.set(&Bytes::copy_from_slice(word.as_bytes())), Err(error), "{word}");
        assert_eq!(permissions, unchanged, "{word}");
    }
    assert_eq!(merged(&words("+get (~a +set")), Err(1));
}

#[test]
fn permissions_are_described_in_acl_syntax() {
    for (input, shown) in [
        ("+get", "resetchannels -@all +get"),
        ("~* &* +@all", "~* &* +@all"),
        ("allkeys allchannels allcommands -GET", "~* &* +@all -get"),
        ("%R~a %W~a %rw~b %W~c &x &x", "~a ~b %W~c resetchannels &x -@all"),
        ("+config|get -config +@read -get +get", "resetchannels -@all -config +@read +get"),
        ("%R~* %W~* ~b", "%RW~* ~b resetchannels -@all"),
        ("+get (%R~b  -@all +set)", "resetchannels -@all +get (%R~b resetchannels -@all +set)"),
    ] {
        let permissions = permissions_of(input);
        let text = permissions.describe();
        assert_eq!(crate::common::args::text(&text), shown, "{input}");
        assert_eq!(Permissions::parse(&text.into()), Ok(permissions), "{input}");
    }
    assert!(Permissions::all().allow_all() && !permissions_of("~* &* +@all -get").allow_all());
}

#[test]
fn accepted_rules_survive_a_round_trip() {
    const PARTS: &str = "~ ~* %R~ %W~ %RW~ % & &* + - +@ -@ +@all -@all ( ) get set client client|kill |x select|0 \
        read write all a* [ \\ allkeys resetkeys resetchannels clearselectors xgroup|create";
    let parts: Vec<&str> = PARTS.split_ascii_whitespace().collect();
    let mut rng = 7;
    let mut random =
        |limit: usize| usize::try_from(splitmix::next(&mut rng) % limit as u64).unwrap();
    let calls =
        ["GET a", "SET a 1", "SELECT 0", "XGROUP CREATE a g 0", "PUBLISH a m"].map(access_of);
    let mut accepted = 0;
    for _ in 0..20_000 {
        let mut permissions = Permissions::default();
        for _ in 0..random(8) {
            let word: String = (0..=random(3)).map(|_| parts[random(parts.len())]).collect();
            let word = if random(4) == 0 { format!("({word} +get)") } else { word };
            accepted += usize::from(permissions.set(&word.into()).is_ok());
        }
        let again = Permissions::parse(&permissions.describe().into()).unwrap();
        assert_eq!(again, permissions);
        for call in &calls {
            assert!(
                !permissions.allow_all() || permissions.check(call).is_ok(),
                "{permissions:?} {call:?}"
            );
        }
    }
    assert!(accepted > 10_000, "{accepted}");
}
