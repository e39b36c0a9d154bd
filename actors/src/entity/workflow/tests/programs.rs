//! Generated workflows: random trees of steps, and the workflow that interprets them.
//!
//! Each step has a number of its own, and its input has a hash of all results before it. A replay that
//! takes another path thus starts a step that its journal lacks.

use super::{Cx, Handle, Job, Look, Rng, Signal, Workflow, WorkflowCx, WorkflowError, entity};
use futures::{
    FutureExt, StreamExt,
    future::{Either, LocalBoxFuture, join_all, try_join_all},
    stream,
};
use serde::{Deserialize, Serialize};
use std::{cell::RefCell, ops::Range, time::Duration};

pub(super) const TASK: Job<Effect, u64> = Job::new("task");
pub(super) const EVENT: Signal<u64> = Signal::new("event");
/// Precedes the value of a signal in the line that a run logs when it takes it.
pub(super) const TOOK: &str = "took ";
const EDITED_NAME: &str = "edited";

thread_local! {
    /// If set, each replay polls unordered branches in another order.
    pub(super) static DISORDER: RefCell<Option<Rng>> = const { RefCell::new(None) };
}

/// The input of a job, and the message to an entity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Effect {
    /// The key of the outermost run, and the number of the step.
    pub(super) root: String,
    pub(super) step: u64,
    pub(super) trace: u64,
    pub(super) fails: bool,
    pub(super) is_detached: bool,
    /// The steps that a compensation undoes.
    pub(super) undoes: Range<u64>,
}

/// Has the steps whose messages it has handled.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ledger(pub(super) Vec<u64>);

#[derive(Serialize, Deserialize)]
pub(super) struct Count;

impl Handle<Effect> for Ledger {
    type Reply = u64;
    fn handle(&mut self, effect: Effect, cx: &mut Cx<Self>) -> u64 {
        if effect.fails {
            cx.refuse("no");
        }
        self.0.push(effect.step);
        self.0.len() as u64
    }
}

impl Look<Count> for Ledger {
    type Reply = u64;
    fn look(&self, _: Count, _: &Cx<Self>) -> u64 {
        self.0.len() as u64
    }
}

entity!(Ledger as "ledger": Effect, Count);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Leaf {
    Job,
    TimedJob,
    FailingJob,
    DetachedJob,
    Ask,
    RefusedAsk,
    Look,
    Send,
    Sleep,
    SleepUntil,
    Signal,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Combinator {
    Sequence,
    Join,
    TryJoin,
    Buffered,
    Race,
    Select,
    /// Races one future against each of the others, and keeps it in between.
    Keep,
    /// Runs one part, which the earlier results choose.
    Branch,
    /// Compensates for an error, and goes on.
    Compensate,
    Child,
    TimedChild,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Node {
    Leaf(u64, Leaf),
    /// The first number is the node's own, and the others are those of its parts.
    Inner(Range<u64>, Combinator, Vec<Node>),
}

/// What version 2 does to one step or stage.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Edit {
    Rename,
    Remove,
    ChangeInput,
    AddBefore,
    ReverseSequences,
    RestartEarlier,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Program {
    root: String,
    /// The run restarts after every second stage.
    stages: Vec<Node>,
    edit: Option<(Edit, u64)>,
}

fn node(rng: &mut Rng, next: &mut u64, depth: u64) -> Node {
    use {Combinator::*, Leaf::*};
    let number = *next;
    *next += 1;
    if depth == 0 || rng.chance(250) {
        let usual =
            [Job, Job, Job, TimedJob, DetachedJob, Ask, Look, Send, Sleep, SleepUntil, Signal];
        let leaves: &[Leaf] = if rng.chance(60) { &[FailingJob, RefusedAsk] } else { &usual };
        return Node::Leaf(number, *rng.pick(leaves).unwrap());
    }
    let all = [
        Sequence, Sequence, Join, TryJoin, Buffered, Race, Select, Keep, Branch, Compensate,
        Compensate, Child, TimedChild,
    ];
    let combinator = *rng.pick(&all).unwrap();
    let parts = (0..2 + rng.below(2)).map(|_| node(rng, next, depth - 1)).collect();
    Node::Inner(number..*next, combinator, parts)
}

impl Program {
    pub(super) fn generate(root: &str, rng: &mut Rng, depth: u64, edit: Option<Edit>) -> Program {
        let mut next = 1;
        let stages = (0..=rng.below(4)).map(|_| node(rng, &mut next, depth)).collect();
        Program { root: root.to_owned(), stages, edit: edit.map(|edit| (edit, rng.below(next))) }
    }
}

/// `IS_LISTED` tells whether `EDITED` has the edited step.
pub(super) struct Generated<const VERSION: u64, const IS_LISTED: bool>;

impl<const VERSION: u64, const IS_LISTED: bool> Workflow for Generated<VERSION, IS_LISTED> {
    const NAME: &str = "generated";
    const VERSION: u64 = VERSION;
    const EDITED: &[&str] = if IS_LISTED { &[EDITED_NAME] } else { &[] };
    type Input = Program;
    type Output = u64;

    async fn run(cx: WorkflowCx, program: Program) -> Result<u64, WorkflowError> {
        let interpreter = Interpreter { cx: &cx, program: &program, is_edited: VERSION > 1 };
        let count = if interpreter.has(Edit::RestartEarlier) { 1 } else { 2 };
        let (now, later) = program.stages.split_at(count.min(program.stages.len()));
        let trace = interpreter.sequence(now, 0).await?;
        if later.is_empty() {
            return Ok(trace);
        }
        cx.restart::<Self>(Program { stages: later.to_vec(), ..program.clone() }).await
    }
}

#[derive(Clone, Copy)]
struct Interpreter<'a> {
    cx: &'a WorkflowCx,
    program: &'a Program,
    is_edited: bool,
}

type Trace = Result<u64, WorkflowError>;

fn mix(trace: u64, value: u64) -> u64 {
    (trace ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17)
}

fn span(step: u64) -> Duration {
    Duration::from_millis(mix(step, 1) % 4 * 150)
}

/// Rotates branches as a `HashMap` or `select!` would.
fn disordered<T>(mut branches: Vec<T>) -> Vec<T> {
    let count = branches.len() as u64;
    let turns = DISORDER.with_borrow_mut(|rng| rng.as_mut().map_or(0, |rng| rng.below(count)));
    branches.rotate_left(turns as usize);
    branches
}

impl<'a> Interpreter<'a> {
    fn has(self, edit: Edit) -> bool {
        self.is_edited && self.program.edit.is_some_and(|(chosen, _)| chosen == edit)
    }

    fn effect(self, step: u64, trace: u64) -> Effect {
        Effect { root: self.program.root.clone(), step, trace, ..Effect::default() }
    }

    fn run(self, node: &'a Node, trace: u64) -> LocalBoxFuture<'a, Trace> {
        match node {
            Node::Leaf(step, leaf) => self.leaf(*step, *leaf, trace).boxed_local(),
            Node::Inner(steps, combinator, parts) => {
                self.inner(steps, *combinator, parts, trace).boxed_local()
            }
        }
    }

    async fn sequence(self, parts: &'a [Node], mut trace: u64) -> Trace {
        let mut parts = Vec::from_iter(parts);
        if self.has(Edit::ReverseSequences) {
            parts.reverse();
        }
        for part in parts {
            trace = self.run(part, trace).await?;
        }
        Ok(trace)
    }

    async fn leaf(self, step: u64, leaf: Leaf, trace: u64) -> Trace {
        let Interpreter { cx, program, .. } = self;
        let is_chosen = program.edit.is_some_and(|(_, chosen)| chosen == step);
        let has = |edit| is_chosen && self.has(edit);
        if has(Edit::Remove) {
            return Ok(trace);
        }
        if has(Edit::AddBefore) {
            cx.job("added", TASK, &self.effect(0, trace)).await?;
        }
        let name = &match leaf {
            _ if has(Edit::Rename) => "renamed".to_owned(),
            _ if is_chosen => EDITED_NAME.to_owned(),
            // These steps have no input that tells branches apart.
            Leaf::Look | Leaf::Sleep | Leaf::SleepUntil | Leaf::Signal => format!("wait {step}"),
            _ => "step".to_owned(),
        };
        let effect = Effect {
            fails: matches!(leaf, Leaf::FailingJob | Leaf::RefusedAsk),
            is_detached: leaf == Leaf::DetachedJob,
            ..self.effect(step, trace ^ u64::from(has(Edit::ChangeInput)))
        };
        let value = match leaf {
            Leaf::Job | Leaf::FailingJob => cx.job(name, TASK, &effect).await?,
            Leaf::TimedJob => cx.job(name, TASK, &effect).within(span(step)).await.unwrap_or(1),
            Leaf::Ask | Leaf::RefusedAsk => {
                cx.ask::<Ledger, _>(name, &program.root, effect).await?
            }
            Leaf::Look => cx.look::<Ledger, _>(name, &program.root, Count).await?,
            Leaf::Sleep => cx.sleep(name, span(step)).await.map(|()| cx.now())?,
            Leaf::SleepUntil => cx.sleep_until(name, cx.now() + step - 9).await.map(|()| 0)?,
            Leaf::DetachedJob => {
                cx.job(name, TASK, &effect).detach();
                cx.random(&step.to_string())
            }
            Leaf::Send => {
                cx.send::<Ledger, _>(name, &program.root, effect);
                0
            }
            Leaf::Signal => {
                let value = cx.signal(name, EVENT).within(2 * span(step)).await;
                value.inspect(|value| cx.log(format_args!("{TOOK}{value}"))).unwrap_or(1)
            }
        };
        // Most steps leave the trace alone, so that some removals keep the later inputs.
        Ok(if step.is_multiple_of(3) { mix(trace, value) } else { trace })
    }

    async fn inner(
        self,
        steps: &Range<u64>,
        combinator: Combinator,
        parts: &'a [Node],
        trace: u64,
    ) -> Trace {
        let cx = self.cx;
        let branches = || Vec::from_iter(parts.iter().map(|part| self.run(part, trace)));
        let sum = |traces: Vec<u64>| traces.into_iter().fold(0, u64::wrapping_add);
        match combinator {
            Combinator::Sequence => self.sequence(parts, trace).await,
            Combinator::Join => {
                let results = join_all(disordered(branches())).await;
                Ok(sum(results.into_iter().map(|result| result.unwrap_or(1)).collect()))
            }
            Combinator::TryJoin => try_join_all(branches()).await.map(sum),
            Combinator::Buffered => {
                let results = stream::iter(branches()).buffer_unordered(2);
                Ok(results.fold(trace, async |trace, it| mix(trace, it.unwrap_or(1))).await)
            }
            Combinator::Race => {
                let (first, rest) = parts.split_first().unwrap();
                cx.race(self.run(first, trace), self.sequence(rest, trace)).await.into_inner()
            }
            Combinator::Select => {
                // A branch that is ready without a step would win by the order of the polls.
                let waiting = branches().into_iter().zip(0..).map(|(branch, number)| {
                    let pause = cx.sleep(&format!("pause {} {number}", steps.start), span(number));
                    async move { pause.await.and(branch.await) }.boxed_local()
                });
                futures::future::select_all(disordered(waiting.collect())).await.0
            }
            Combinator::Keep => {
                let mut branches = branches().into_iter();
                let mut kept = branches.next().unwrap();
                let mut trace = trace;
                for (other, number) in branches.zip(0..) {
                    match cx.race(&mut kept, other).await {
                        Either::Left(result) => return result,
                        Either::Right(result) => trace = mix(trace, result?),
                    }
                    cx.sleep(&format!("pause {} {number}", steps.start), span(number)).await?;
                }
                Ok(trace)
            }
            Combinator::Branch => self.run(&parts[trace as usize % parts.len()], trace).await,
            Combinator::Compensate => {
                let result = try_join_all(branches()).await.map(sum);
                let undo = Effect { undoes: steps.clone(), ..self.effect(steps.start, trace) };
                match result {
                    Ok(trace) => Ok(trace),
                    Err(_) => cx.shielded().job("undo", TASK, &undo).await,
                }
            }
            Combinator::Child | Combinator::TimedChild => {
                let key = format!("{}.{}", cx.key, steps.start);
                let input = Program { stages: parts.to_vec(), ..self.program.clone() };
                let child = cx.workflow::<Generated<1, false>>("child", &key, input);
                match combinator {
                    Combinator::TimedChild => {
                        Ok(child.within(2 * span(steps.start)).await.unwrap_or(1))
                    }
                    _ => child.await,
                }
            }
        }
    }
}
