//! Tests of entity diagrams and stories.

use super::{entities::diagram, export, html, otlp, stories::SpanIndex, text, wrap::width};
use simpledynamo_actors::flow::{Span, SpanOutcome};
use simpledynamo_data::entity::{
    DeliveryKind::{self, Answer, Ask, Job, Send, Timer},
    SpanId,
};
use simpledynamo_protocol::ring::NodeId;

/// A handled message that begins at `id` ms.
fn span(id: u64, parent: u64, kind: DeliveryKind, route: (&str, &str), message: &str) -> Span {
    Span {
        id: SpanId(id),
        parent: SpanId(parent),
        kind,
        from: route.0.to_owned(),
        to: route.1.to_owned(),
        message: message.to_owned(),
        outcome: SpanOutcome::Handled,
        reason: String::new(),
        node: NodeId(1),
        began: 1_000 * id,
        took: 500,
        request: None,
    }
}

fn failed(span: Span, outcome: SpanOutcome, reason: &str) -> Span {
    Span { outcome, reason: reason.to_owned(), ..span }
}

fn order() -> Vec<Span> {
    let expire = span(7, 1, Timer, ("order/7", "order/7"), "Expire");
    vec![
        span(1, 0, Ask, ("", "order/7"), "Place"),
        span(2, 1, Ask, ("order/7", "stock/cup"), "Reserve"),
        span(3, 2, Answer, ("stock/cup", "order/7"), "Reserve"),
        span(4, 3, Job, ("order/7", "@job/pay/order/7/1"), "pay"),
        span(5, 4, Ask, ("@job/pay/order/7/1", "order/7"), "Paid"),
        failed(expire.clone(), SpanOutcome::Failed, "panicked"),
        failed(Span { began: 9_000, ..expire }, SpanOutcome::DeadLetter, "panicked"),
    ]
}

#[test]
fn a_story_has_a_lane_for_each_participant_and_shows_its_failures() {
    let mut spans = order();
    spans.reverse();
    let drawn = text::draw(&diagram(&spans));
    let expected = "\
ask Place order/7  0000000000000001  dead letter in 8.5 ms  1970-01-01 00:00:00.001000 UTC
                client            order/7          stock/cup          job pay
    0 µs           │──ask Place [1]─▶│                 │                 │
  500 µs           │◀─────reply──────│                 │                 │
  1.0 ms           │                 │───ask Reserve──▶│                 │
  2.0 ms           │                 │◀answer Reserve──│                 │
  3.0 ms           │                 │──────────────job pay─────────────▶│
  4.0 ms           │                 │◀────────────ask Paid──────────────│
  4.5 ms           │                 │───────────────reply──────────────▶│
                   │                 ├─╮ timer Expire, caused by [1]     │
  6.0 ms           │                 │◀╯               │                 │
  6.5 ms           │                 ✗ try 1 of Expire failed: panicked  │
                   │                 ├─╮ timer Expire, try 2             │
  8.0 ms           │                 │◀╯               │                 │
  8.5 ms           │                 ✗ Expire is dead letter 0000000000000007: panicked
";
    assert_eq!(drawn, expected, "\n{drawn}");
}

#[test]
fn clock_skew_does_not_put_a_message_before_its_cause() {
    let early = Span { began: 0, ..span(6, 5, Send, ("a/1", "b/1"), "Effect") };
    let drawn = text::draw(&diagram(&[early, span(5, 0, Ask, ("", "a/1"), "Cause")]));
    assert!(drawn.rfind("Cause").unwrap() < drawn.find("Effect").unwrap(), "{drawn}");
}

#[test]
fn a_message_that_succeeds_on_retry_is_handled() {
    let send = span(2, 1, Send, ("a/1", "b/1"), "M");
    let first = failed(send.clone(), SpanOutcome::Failed, "busy");
    let drawn = diagram(&[first, Span { began: 5_000, ..send }]);
    assert_eq!(drawn.outcome, "handled");
    assert_eq!(drawn.missing, ["the cause of 1 message"]);
}

#[test]
fn a_long_chain_is_bounded_and_keeps_its_failure() {
    let hop =
        |id: u64| span(id, id - 1, Send, (&format!("a/{}", id - 1), &format!("a/{id}")), "Hop");
    let mut spans: Vec<_> = (1..=20_000).map(hop).collect();
    spans[9_000] = failed(spans[9_000].clone(), SpanOutcome::Refused, "the needle");
    let drawn = diagram(&spans);
    assert!(drawn.rows.len() < 200 && drawn.columns.len() == 10);
    let drawn = text::draw(&drawn);
    for part in ["the needle", "8920 messages not drawn", "from a/19999 to a/20000", "a/*"] {
        assert!(drawn.contains(part), "{part}: {drawn}");
    }
}

#[test]
fn users_text_stays_text_and_fits() {
    let evil = format!("\x1b[2J\n<script>;%%{{x}}$$ 座席{}", "x".repeat(5_000));
    let hop = |id| span(id, 0, Ask, ("", &format!("t{id}/{evil}")), &evil);
    let spans: Vec<_> = (1..30).map(|id| failed(hop(id), SpanOutcome::Refused, &evil)).collect();
    let drawn = diagram(&spans);
    assert_eq!(drawn.columns.last().unwrap().label, "others (21)");
    let terminal = text::draw(&drawn);
    assert!(!terminal.contains('\x1b'));
    assert!(terminal.lines().all(|line| width(line) <= text::WIDTH), "{terminal}");
    let mermaid = export::mermaid(&drawn);
    assert_eq!(mermaid.lines().count(), 1 + drawn.columns.len() + drawn.rows.len());
    assert!(["<script", "%%", "$$"].iter().all(|part| !mermaid.contains(part)));
    assert!(!html::page(&[drawn]).contains("<script"));
}

#[test]
fn a_combining_mark_is_drawn_and_takes_no_column() {
    let draw = |name: &str| text::draw(&diagram(&[span(1, 0, Ask, ("", name), name)]));
    assert_eq!(draw("cafe\u{301}/1").replace("e\u{301}", "é"), draw("café/1"));
}

#[test]
fn stories_follow_causes_whatever_the_order_of_spans() {
    let hop = |id, parent| span(id, parent, Send, ("a/1", "a/1"), "Hop");
    let late_root = Span { began: 90_000, ..hop(20, 0) };
    // A chain, two siblings without their cause, a cycle, and two untraced messages.
    let others = [late_root, hop(21, 22), hop(22, 20), hop(31, 30), hop(32, 30), hop(40, 41)];
    let untraced = [hop(0, 0), Span { began: 1, ..hop(0, 0) }];
    let mut index = SpanIndex::default();
    for span in
        order().into_iter().chain(order()).chain(others).chain([hop(41, 40)]).chain(untraced)
    {
        index.add(span);
    }
    let found: Vec<_> = index.stories().iter().map(|it| (it.root.0, it.spans.len())).collect();
    assert_eq!(found, [(0, 1), (0, 1), (1, 7), (20, 3), (30, 2), (40, 2)]);
}

#[test]
fn otlp_gives_each_try_an_id_and_links_effects_to_causes() {
    let mut index = SpanIndex::default();
    order().into_iter().for_each(|span| index.add(span));
    let exported = otlp::export(&index.stories(), &[]);
    let spans = exported["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
    let ids: std::collections::BTreeSet<_> = spans.iter().map(|it| it["spanId"].as_str()).collect();
    assert_eq!(ids.len(), 7);
    assert_eq!(spans[4]["parentSpanId"], spans[3]["spanId"]);
    assert_eq!(spans[6]["status"], serde_json::json!({"code": 2, "message": "panicked"}));
}
