//! `KEYS` and `SCAN` over a listing.

use super::execution;
use crate::{
    commands::execution::{STEPS_OFFLOADED, Stop},
    dispatch::script::{ListingRequest, may_list},
    frame::Frame,
    value::database::Database,
};
use bytes::Bytes;
use proptest::{prelude::*, test_runner::RngSeed};

/// Executes a script, and answers each listing request with the keys `k` and `1` to `250`.
fn with_listings(script: &str) -> (Frame, Vec<ListingRequest>) {
    let names: Vec<Bytes> = (1..=250).map(|n| n.to_string().into()).chain(["k".into()]).collect();
    let mut args = ["EVAL", script, "0"].map(|arg| Bytes::from(arg.to_owned())).to_vec();
    let mut requests = Vec::new();
    loop {
        let mut exec = execution().in_database(Database::ZERO).with_steps(STEPS_OFFLOADED);
        let reply = match exec.execute(&args) {
            Err(Stop::Error(text)) => Frame::Error(text),
            done => done.unwrap(),
        };
        let Some(request) = ListingRequest::of(&reply) else { return (reply, requests) };
        assert!(exec.changes().is_err(), "a script that is executed again has no effect");
        args = request.answer(&names, &args);
        requests.push(request);
    }
}

#[test]
fn a_listing_reflects_the_writes_of_the_script() {
    let script = "redis.call('set', 'l', 1) redis.call('set', 'k', 1) redis.call('del', 'k')
        local seen = {}
        for _, name in ipairs(select(2, pcall(redis.call, 'keys', '*'))) do seen[name] = 1 end
        return {seen.k or 0, seen.l or 0, seen['7'] or 0}";
    let (reply, requests) = with_listings(script);
    assert_eq!(reply, Frame::Array([0, 1, 1].map(Frame::Int).to_vec()));
    assert_eq!(requests, [ListingRequest { database: Database::ZERO, pattern: Some("*".into()) }]);
}

#[test]
fn a_scan_returns_each_key_once_from_one_listing() {
    let script = "local cursor, seen, count, pages = '0', {}, 0, 0
        repeat
            local page = redis.call('scan', cursor, 'match', '\\255*', 'count', 10)
            cursor, pages = page[1], pages + 1
            for _, name in ipairs(page[2]) do assert(not seen[name]) seen[name] = true count = count + 1 end
        until cursor == '0'
        return {count, pages}";
    let (reply, requests) = with_listings(script);
    assert_eq!(reply, Frame::Array([251, 3].map(Frame::Int).to_vec()));
    assert_eq!(
        requests,
        [ListingRequest { database: Database::ZERO, pattern: Some(b"\xff*"[..].into()) }]
    );
}

#[test]
fn a_script_cannot_have_itself_executed_twice() {
    let wanted = crate::dispatch::script::listing::REQUEST_PREFIX;
    let (_, requests) =
        with_listings(&format!("redis.call('incr', 'k') return {{err = '{wanted}0 2a'}}"));
    assert_eq!(requests, []);
}

#[test]
fn a_listing_inside_multi_ends_the_transaction_with_its_request() {
    let script = ["EVAL", "redis.call('publish', 'c', 'm') redis.call('keys', '*')", "0"];
    let transaction = crate::exec_arguments(&[], &[script.map(Bytes::from).to_vec()]);
    let mut exec = execution().in_database(Database::ZERO).with_steps(STEPS_OFFLOADED).publishing();
    exec.queries = Some(Default::default());
    let Err(Stop::Error(text)) = exec.execute(&transaction) else { panic!("no request") };
    assert!(ListingRequest::of(&Frame::Error(text)).is_some() && exec.changes().is_err());
}

#[test]
fn only_a_quoted_command_name_suggests_a_listing() {
    assert!(may_list(b"redis.call('KEYS', '*')") && may_list(b"rcall(\"scan\", 0)"));
    assert!(!may_list(b"redis.call('hscan', KEYS[1], 0)"));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn any_error_text_is_a_request_or_none(tail in "[0-9]{0,2} ?([0-9a-f]|\\PC){0,9}") {
        let reply = Frame::error(format!("{}{tail}", crate::dispatch::script::listing::REQUEST_PREFIX));
        if let Some(request) = ListingRequest::of(&reply) {
            prop_assert_eq!(request.pattern.map_or(5, |it| it.len() * 2), tail.split_once(' ').unwrap().1.len());
        }
    }
}

#[test]
fn a_pattern_above_the_limit_is_refused() {
    let (reply, requests) = with_listings("return redis.pcall('keys', ('a'):rep(4097))");
    assert_eq!((reply, requests), (Frame::error("ERR pattern longer than 4096 bytes"), vec![]));
}
