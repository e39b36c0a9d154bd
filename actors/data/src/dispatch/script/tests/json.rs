//! Tests of `cjson`: the scope of its settings, and its parser.

use super::{assert_reply, eval_in, eval_with_retry, execution};
use crate::commands::execution::STEPS_OFFLOADED;
use proptest::prelude::*;
use serde_json::Value;

#[test]
fn settings_end_with_their_script() {
    const CHANGE: &str = "cjson.encode_number_precision(2) cjson.decode_invalid_numbers(false)";
    const READ: &str = "return {cjson.encode(1.234), cjson.decode_invalid_numbers()}";
    // The first uses the thread's interpreter, and the second its own.
    for mut exec in [execution(), execution().with_steps(STEPS_OFFLOADED)] {
        let changed = eval_in(&mut exec, &format!("{CHANGE} {READ}"), &[]);
        assert_eq!(changed.as_deref(), Ok("*2 $3 1.2 $-1"));
        assert_eq!(eval_in(&mut exec, READ, &[]).as_deref(), Ok("*2 $5 1.234 :1"));
        eval_in(&mut exec, &format!("{CHANGE} error()"), &[]).unwrap();
        assert_eq!(eval_in(&mut exec, READ, &[]).as_deref(), Ok("*2 $5 1.234 :1"));
    }
}

#[test]
fn a_job_with_a_number_from_python_does_not_stop_a_schedule() {
    let script = r#"for due, mean in ipairs{'1.5', 'NaN', 'Infinity', '-Infinity', '2.5'} do
            redis.call('zadd', 'k', due, '{"queue": "l", "mean": ' .. mean .. '}')
        end
        for _, job in ipairs(redis.call('zrange', 'k', 0, -1)) do
            redis.call('rpush', cjson.decode(job).queue, job)
        end
        return redis.call('llen', 'l')"#;
    assert_reply(script, &[], ":5");
}

#[test]
fn tables_are_encoded_up_to_a_thousand_levels() {
    for (wrapped, open, close) in [("{a = t}", r#"{"a":"#, "}"), ("{t}", "[", "]")] {
        let script =
            format!("local t = 1 for _ = 1, ARGV[1] do t = {wrapped} end return cjson.encode(t)");
        let text = format!("{}1{}", open.repeat(1_000), close.repeat(1_000));
        assert_reply(&script, &["=1000"], &format!("${} {text}", text.len()));
        let refusal = eval_with_retry(&script, &["=1001"]).unwrap();
        assert!(refusal.contains("excessive nesting (1001)"), "{refusal}");
        let round_trip = "return cjson.encode(cjson.decode(ARGV[1])) == ARGV[1]";
        assert_reply(round_trip, &[&format!("={text}")], ":1");
    }
    let cycle = eval_with_retry("local t = {} t.own = t return cjson.encode(t)", &[]).unwrap();
    assert!(cycle.contains("excessive nesting (1001)"), "{cycle}");
}

/// An empty array would come back as an object.
fn document() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i32>().prop_map(Value::from),
        any::<i16>().prop_map(|whole| Value::from(f64::from(whole) + 0.25)),
        "(?s).{0,8}".prop_map(Value::from),
    ];
    scalar.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 1..4).prop_map(Value::from),
            prop::collection::vec((".{0,4}", inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn a_document_survives_a_round_trip(document in document()) {
        let script = "return cjson.encode(cjson.decode(ARGV[1]))";
        let reply = eval_with_retry(script, &[&format!("={document:#}")]).unwrap();
        let (_, text) = reply.split_once(' ').unwrap();
        prop_assert_eq!(serde_json::from_str::<Value>(text).unwrap(), document);
    }

    #[test]
    fn any_text_is_decoded_or_refused_with_its_position(
        text in r#"([\[\]{}:,"\\ 01.ex+-]|\\u|d83d|\\ude00|0x|p|nan|\(|\)|Inf|null|"a":|é){0,12}"#,
    ) {
        let script = "local ok, why = pcall(cjson.decode, ARGV[1])
            return ok or tonumber(why:match('^Expected .* at character (%d+)$')) <= #ARGV[1] + 1";
        let reply = eval_with_retry(script, &[&format!("={text}")]);
        prop_assert_eq!(reply.as_deref(), Ok(":1"));
    }
}
