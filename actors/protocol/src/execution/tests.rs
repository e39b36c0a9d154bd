//! The planner's table, and the ordering rules of pipelines.

use super::{
    pipeline::{BEHIND_UNKNOWN, Operation, Pipeline, PipelineMode, Work},
    *,
};
use crate::outcome::UNREADABLE;
use bytes::Bytes;
use simpledynamo_data::{
    common::splitmix,
    dispatch::table,
    exec_arguments,
    frame::Frame,
    operation::Context,
    value::{Key, database::Database, key_groups::KeyGroups},
};

/// A node with the key group `q:` and the contended key `hot`, in the state that a word names.
struct Node(&'static str, KeyGroups);

impl Conditions for Node {
    fn groups(&self) -> &KeyGroups {
        &self.1
    }
    fn inline_bytes(&self) -> usize {
        1 << 20
    }
    fn is_contended(&self, key: &Key) -> bool {
        *key == "hot".into()
    }
    fn may_batch_writes(&self) -> bool {
        self.0 != "full"
    }
    fn batch_limit(&self) -> usize {
        match self.0 {
            "saturated" => 1,
            "limited" => 8,
            _ => usize::MAX,
        }
    }
    fn may_run(&self) -> bool {
        matches!(self.0, "runs" | "events" | "saturated" | "full")
    }
}

impl Node {
    fn new(state: &'static str) -> Node {
        Node(state, KeyGroups::new(vec!["q:".to_owned()]).unwrap())
    }

    /// `MULTI` increments each of its keys.
    fn parse(&self, line: &str) -> DataCommand {
        let mut args: Vec<Bytes> = line.split(' ').map(|it| it.to_owned().into()).collect();
        let keys = args[1..].iter().map(|it| Key::from(&it[..])).collect();
        match &args[0][..] {
            b"MGET" => return Body::GetAll(keys).into(),
            b"DEL" => return Body::DeleteAll(keys).into(),
            b"MULTI" => {
                let commands = args[1..].iter().map(|key| vec!["INCR".into(), key.clone()]);
                args = exec_arguments(&[], &commands.collect::<Vec<_>>());
            }
            _ => {}
        }
        let options = ParseOptions {
            database: Database::ZERO,
            context: Context::new(0, 1 << 20),
            seed: &|| 0,
            fits_request: self.0 != "large",
            has_events: self.0 == "events",
            watches_tombstone: false,
        };
        DataCommand::parse(table::find(&args[0]).unwrap(), args.into(), &options).unwrap()
    }

    /// `3*GET k#` stands for the reads of `k0` to `k2`.
    fn pipeline(&self, mode: PipelineMode, lines: &str) -> Pipeline<usize> {
        let mut pipeline = Pipeline::default();
        pipeline.mode = mode;
        for line in lines.split(';') {
            let (count, line) = line.split_once('*').unwrap_or(("1", line));
            for number in 0..count.parse().unwrap() {
                let work = match line {
                    "PING" => Frame::Ok.into(),
                    "KEYS" => Work::Task,
                    "PUBLISH" => Work::Message,
                    _ => Work::Data(self.parse(&line.replace('#', &usize::to_string(&number)))),
                };
                pipeline.push(work, pipeline.len());
            }
        }
        pipeline
    }

    fn start(&self, pipeline: &mut Pipeline<usize>) -> Option<Operation> {
        pipeline.start_next(|_| true, |first, behind| plan(first, behind, self))
    }
}

#[test]
fn each_kind_of_pipeline_has_its_route() {
    use Route::*;
    let large = format!("5*SET k# v;SET large {};5*SET l# v", "v".repeat(20_000));
    let wide = format!("5*INCR k#;MGET{}", " k".repeat(17));
    let rows: &[(&str, &str, &[Route])] = &[
        ("", "TIME", &[Local]),
        ("", "SET a 1", &[Single]),
        ("", "MULTI a a", &[Single]),
        ("large", "SET a 1", &[Batch(1)]),
        ("", "4*INCR k#", &[Single; 4]),
        ("", "INCR a;GET a;PING;INCR a", &[KeyBatch(3)]),
        ("", "100*INCR a;5*INCR k#", &[KeyBatch(100), Batch(5)]),
        ("", "GET a;STRLEN a", &[Batch(2)]),
        ("", "GET a;GET hot;GET c", &[Snapshot(3)]),
        ("", "3*HLEN k#;HLEN hot", &[Batch(3), Single]),
        ("", "MGET a b", &[Snapshot(1)]),
        ("", "MGET a", &[KeyByKey]),
        ("", "DEL a b", &[Batch(1)]),
        ("", "GET a;MULTI b;PING;MULTI c d;MGET e f;DEL g h;EVAL s 1 i", &[Batch(6)]),
        ("events", "5*INCR a", &[Batch(5)]),
        ("", "101*MULTI k#", &[Batch(32), Batch(64), Batch(5)]),
        ("", "5*INCR k#;16*GET k#", &[Batch(5), Snapshot(16)]),
        ("", &large, &[Batch(5), Single, Batch(5)]),
        ("", &wide, &[Batch(5), Snapshot(1)]),
        ("", "5*INCR k#;INCR hot;5*INCR l#", &[Batch(5), Single, Batch(5)]),
        ("", "INCR hot;31*INCR k#", &[Batch(32)]),
        ("", "5*INCR k#;INCR q:a;MULTI q:a q:b;INCR l", &[Batch(5), Batch(2), Single]),
        ("saturated", "5*INCR k#", &[Single; 5]),
        ("saturated", "5*INCR q:#;2*MULTI a b", &[Batch(5), Batch(2)]),
        ("saturated", "9*GET k#;9*INCR a", &[Snapshot(9), KeyBatch(9)]),
        ("limited", "17*INCR k#", &[Batch(8), Batch(8), Single]),
        ("limited", "17*INCR q:#", &[Batch(17)]),
        ("full", "5*LPOP k#", &[Single; 5]),
        ("runs", "4*INCR k#", &[Single; 4]),
        ("runs", "MULTI a b", &[Batch(1)]),
        ("runs", "GET a;MULTI b;PING;MULTI c d;MGET e f;DEL g h;EVAL s 1 i", &[Run(6)]),
        ("runs", "5*INCR k#;16*GET k#", &[Run(5), Snapshot(16)]),
        ("runs", "26*GET k#;4*INCR l#;INCR hot;GET a", &[Run(32)]),
        ("runs", "31*GET k#;INCR a", &[Snapshot(31), Single]),
        ("runs", "32*GET k#", &[Snapshot(32)]),
        ("runs", "5*INCR k#;INCR hot;5*INCR l#", &[Run(5), Single, Run(5)]),
        ("runs", "32*SET k# v", &[Batch(32)]),
        ("runs", "5*DEL k# l#", &[Batch(5)]),
        ("runs", "5*INCR k#;RENAME a b", &[Batch(6)]),
        ("runs", "5*INCR k#;MOVE a 1", &[Batch(6)]),
        ("runs", "5*INCR k#;MULTI a q:a", &[Batch(6)]),
        ("runs", "32*INCR q:#", &[Batch(32)]),
        ("events", "5*INCR k#;MULTI a", &[Run(6)]),
        ("events", "5*INCR k#;MULTI a b", &[Batch(6)]),
        ("saturated", "32*INCR k#", &[Single; 32]),
        ("saturated", "32*MULTI a b", &[Run(32)]),
        ("full", "32*LPOP k#", &[Single; 32]),
    ];
    for (state, lines, expected) in rows {
        let node = Node::new(state);
        let mut pipeline = node.pipeline(PipelineMode::Ordered, lines);
        let mut routes = Vec::new();
        while let Some(operation) = node.start(&mut pipeline) {
            routes.extend(operation.route);
            pipeline.finish(operation, std::iter::repeat(Ok(Frame::Ok)));
            while pipeline.pop().is_some() {}
        }
        assert_eq!(routes, *expected, "{state}: {lines:.80}");
    }
}

#[test]
fn a_route_that_gains_nothing_is_not_taken_again() {
    let node = Node::new("");
    let rows: [(&str, usize, &[Route]); 2] = [
        ("5*INCR a", 0, &[Route::KeyBatch(5), Route::Batch(5), Route::Single]),
        ("9*GET k#", 1, &[Route::Snapshot(9), Route::Single]),
    ];
    for (lines, done, routes) in rows {
        let mut pipeline = node.pipeline(PipelineMode::Ordered, lines);
        for route in routes {
            let operation = node.start(&mut pipeline).unwrap();
            assert_eq!(operation.route, Some(*route));
            pipeline.finish(operation, vec![Ok(Frame::Ok); done]);
            pipeline.pop();
        }
    }
}

#[test]
fn only_the_type_of_an_outcome_stops_a_pipeline() {
    let node = Node::new("");
    for (outcome, stops) in [(Err(UNREADABLE), true), (Ok(UNREADABLE.into_frame()), false)] {
        let mut pipeline = node.pipeline(PipelineMode::Ordered, "5*INCR k#;KEYS;PUBLISH");
        let operation = node.start(&mut pipeline).unwrap();
        pipeline.finish(operation, [outcome]);
        let ended = std::iter::from_fn(|| pipeline.pop());
        let refused = ended.filter(|(it, _)| *it == Err(BEHIND_UNKNOWN.into())).count();
        assert_eq!(refused, if stops { 6 } else { 0 });
        assert_eq!(node.start(&mut pipeline).is_none(), stops);
    }
}

#[test]
fn no_command_overtakes_one_that_it_must_follow() {
    const LINES: [&str; 9] =
        ["INCR a", "GET a", "INCR b", "GET c", "PING", "MULTI a", "DEL a b", "KEYS", "PUBLISH"];
    let node = Node::new("");
    for seed in 0..400 {
        let mut state = seed;
        let mut below = |bound: usize| splitmix::next(&mut state) as usize % bound;
        let mode = [PipelineMode::Ordered, PipelineMode::Concurrent][below(2)];
        let bound = 4 + below(6);
        let kinds: Vec<_> = (0..40).map(|_| below(bound)).collect();
        let lines: Vec<_> = kinds.iter().map(|kind| LINES[*kind]).collect();
        let key = |at: usize| lines[at].chars().last().filter(|_| kinds[at] < 4);
        let may_overtake = |a, b| {
            mode == PipelineMode::Concurrent && key(a).zip(key(b)).is_some_and(|(a, b)| a != b)
        };
        let mut pipeline = node.pipeline(mode, &lines.join(";"));
        let mut has_effect: Vec<_> = lines.iter().map(|line| *line == "PING").collect();
        let mut running = Vec::new();
        let mut replies = Vec::new();
        loop {
            replies.extend(std::iter::from_fn(|| pipeline.pop()).map(|(_, at)| at));
            while let Some(operation) = node.start(&mut pipeline) {
                let members: Vec<_> = pipeline.members(operation).map(|slot| slot.tag).collect();
                for &at in &members {
                    let allows =
                        |it| has_effect[it] || members.contains(&it) || may_overtake(at, it);
                    assert!(!has_effect[at] && (0..at).all(allows), "seed {seed}, command {at}");
                    has_effect[at] = lines[at] == "PUBLISH";
                }
                running.push((operation, members));
            }
            if running.is_empty() {
                break;
            }
            let (operation, members) = running.swap_remove(below(running.len()));
            let done = if members.len() == 1 { 1 } else { below(members.len() + 1) };
            members[..done].iter().for_each(|at| has_effect[*at] = true);
            pipeline.finish(operation, vec![Ok(Frame::Ok); done]);
        }
        assert_eq!(replies, Vec::from_iter(0..40), "seed {seed}");
    }
}

#[test]
fn a_stopped_pipeline_starts_no_command_that_a_batch_returns() {
    let node = Node::new("");
    let mut pipeline = node.pipeline(PipelineMode::Ordered, "5*INCR k#");
    let operation = node.start(&mut pipeline).unwrap();
    pipeline.stop("NOQUORUM".into());
    pipeline.finish(operation, []);
    assert_eq!(std::iter::from_fn(|| pipeline.pop()).count(), 5);
}
