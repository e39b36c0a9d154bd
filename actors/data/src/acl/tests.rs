//! Tests of ACL rules and of the access that commands need.

use super::*;
use crate::{common::splitmix, dispatch::table};

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

fn rights_of(line: &str) -> Permissions {
    Permissions::parse(&Bytes::copy_from_slice(line.as_bytes())).unwrap()
}

fn touched(line: &str) -> Touched {
    let args = words(line);
    Touched::of(table::find(&args[0]).unwrap(), &args)
}

#[test]
fn a_command_does_to_its_keys_what_redis_says() {
    let letters = |KeyUse { reads, writes }| match (reads, writes) {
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
        let keys = touched(call).keys;
        let shown = |(key, does): &(Bytes, KeyUse)| {
            format!("{}:{}", crate::common::args::text(key), letters(*does))
        };
        assert_eq!(keys.iter().map(shown).collect::<Vec<_>>().join(" "), expected, "{call}");
    }
    assert_eq!(touched("XINFO stream a").name, "xinfo|stream");
    assert_eq!(touched("SORT a BY w_* GET #").reads_any, Some(AnyKey::Sort("BY")));
    assert_eq!(touched("SORT a BY nosort GET #").reads_any, Some(AnyKey::Sort("GET")));
}

#[test]
fn the_last_rule_that_concerns_a_command_decides() {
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
        let rights = rights_of(rules);
        let whole =
            |call: &str| if call.contains(' ') { call.to_owned() } else { format!("{call} a") };
        assert_eq!(rights.check(&touched(&whole(allowed))), Ok(()), "{rules}: {allowed}");
        assert_eq!(
            rights.check(&touched(&whole(denied))),
            Err(Denial::Command),
            "{rules}: {denied}"
        );
    }
}

#[test]
fn keys_need_a_pattern_that_allows_what_is_done_to_them() {
    let rights = rights_of("%R~r* %W~w* ~rw* +@all");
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
        assert_eq!(rights.check(&touched(call)), expected, "{call}");
    }
    assert_eq!(rights.check(&touched("SORT r BY w_*")), Err(Denial::SortOption("BY")));
    assert_eq!(rights.check(&touched("PUBLISH c m")), Err(Denial::Channel("c".into())));
    assert_eq!(rights.check(&touched("SPUBLISH c m")), Err(Denial::Channel("c".into())));
}

#[test]
fn of_several_sets_of_rules_the_one_that_allows_most_says_what_is_lacking() {
    let rights = rights_of("~key +mget (~key ~other +mget)");
    assert_eq!(rights.check(&touched("GET key")), Err(Denial::Command));
    let denied = Err(Denial::Key("third".into()));
    assert_eq!(rights.check(&touched("MGET other third")), denied);
    assert_eq!(rights.check(&touched("MGET key other third")), denied);
    // Permissions of two selectors are never combined.
    let parted = rights_of("%R~a +@all (%W~a +@all)");
    assert_eq!(parted.check(&touched("GETDEL a")), Err(Denial::Key("a".into())));
}

#[test]
fn wrong_rules_are_told_apart_and_change_nothing() {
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
        let mut rights = rights_of(before);
        let unchanged = rights.clone();
        assert_eq!(rights.set(&Bytes::copy_from_slice(word.as_bytes())), Err(error), "{word}");
        assert_eq!(rights, unchanged, "{word}");
    }
    assert_eq!(merged(&words("+get (~a +set")), Err(1));
}

#[test]
fn rights_are_shown_as_they_can_be_typed() {
    for (typed, shown) in [
        ("+get", "resetchannels -@all +get"),
        ("~* &* +@all", "~* &* +@all"),
        ("allkeys allchannels allcommands -GET", "~* &* +@all -get"),
        ("%R~a %W~a %rw~b %W~c &x &x", "~a ~b %W~c resetchannels &x -@all"),
        ("+config|get -config +@read -get +get", "resetchannels -@all -config +@read +get"),
        ("%R~* %W~* ~b", "%RW~* ~b resetchannels -@all"),
        ("+get (%R~b  -@all +set)", "resetchannels -@all +get (%R~b resetchannels -@all +set)"),
    ] {
        let rights = rights_of(typed);
        let text = rights.describe();
        assert_eq!(crate::common::args::text(&text), shown, "{typed}");
        assert_eq!(Permissions::parse(&text.into()), Ok(rights), "{typed}");
    }
    assert!(Permissions::all().allow_all() && !rights_of("~* &* +@all -get").allow_all());
}

/// Uses random rules, including invalid ones.
#[test]
fn whatever_is_taken_in_can_be_read_again() {
    const PARTS: &str = "~ ~* %R~ %W~ %RW~ % & &* + - +@ -@ +@all -@all ( ) get set client client|kill |x select|0 \
        read write all a* [ \\ allkeys resetkeys resetchannels clearselectors xgroup|create";
    let parts: Vec<&str> = PARTS.split_ascii_whitespace().collect();
    let mut dice = 7;
    let mut roll =
        |sides: usize| usize::try_from(splitmix::next(&mut dice) % sides as u64).unwrap();
    let calls = ["GET a", "SET a 1", "SELECT 0", "XGROUP CREATE a g 0", "PUBLISH a m"].map(touched);
    let mut taken = 0;
    for _ in 0..20_000 {
        let mut rights = Permissions::default();
        for _ in 0..roll(8) {
            let word: String = (0..=roll(3)).map(|_| parts[roll(parts.len())]).collect();
            let word = if roll(4) == 0 { format!("({word} +get)") } else { word };
            taken += usize::from(rights.set(&word.into()).is_ok());
        }
        let again = Permissions::parse(&rights.describe().into()).unwrap();
        assert_eq!(again, rights);
        for call in &calls {
            assert!(!rights.allow_all() || rights.check(call).is_ok(), "{rights:?} {call:?}");
        }
    }
    assert!(taken > 10_000, "{taken}");
}
