//! Tests of the command log, from simulated nodes to diagrams.

use super::{
    admission_tests::{NODE, kept, records},
    diagram, export,
};
use simpledynamo_actors::{
    flow::{CommandLog, CommandTrace},
    harness::{Config, Failure, ms},
    messages::{Entry, Execute},
};
use simpledynamo_protocol::{command::Command, record::Key};
use tokio::sync::oneshot;

#[test]
fn a_command_is_drawn_with_its_steps_and_some_of_its_batch() -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(1_000))?;
    let (commands, step) = t.inside(NODE, |handle| async move {
        let log = &handle.command_log;
        let commands = [(); 20].map(|()| log.begin("MSET", &["a".into(), "b".into()], false));
        let batch = log.batch(commands.into_iter().chain([CommandTrace::default()]));
        let (reply, completed) = oneshot::channel();
        let execute = Execute { key: "b".into(), command: Command::IncrBy(1), keep: false, reply };
        handle.commands.submit_step(execute, Entry::New, batch);
        let step = completed.await.ok()?.op;
        commands.into_iter().for_each(|command| log.end(command, None));
        Some((commands, step))
    })?;
    let index = records(&mut t)?;
    for command in commands {
        let trace = index.trace(command.id()).unwrap();
        assert_eq!(Vec::from_iter(trace.steps.iter().map(|it| it.request)), [step]);
        assert_eq!((trace.batched_with.len(), trace.missing.len()), (19, 0));
        let drawn = export::mermaid(&diagram(&trace));
        assert_eq!(drawn.matches("with MSET a").count(), 8, "{drawn}");
        let rows = ["MSET a", "in a batch of 20 commands", "step INCR"];
        assert!(rows.map(|row| drawn.find(row).unwrap()).is_sorted(), "{drawn}");
    }
    Ok(())
}

#[test]
fn a_failed_command_is_kept_with_its_first_keys() -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(1_000))?;
    let before = kept(&mut t)?;
    let id = t.inside(NODE, |handle| async move {
        let keys = Vec::from_iter((0..1_000).map(|n| Key::from(format!("k{n}").as_str())));
        let log = &handle.command_log;
        let command = log.begin("MSET", &keys, false);
        log.end(command, Some("not applied"));
        Some(command.id())
    })?;
    let summary = records(&mut t)?.summary(id).unwrap();
    assert_eq!((summary.failed(), summary.key.as_str(), summary.keys.len()), (true, "k0", 16));
    assert!(kept(&mut t)? > before);
    Ok(())
}

#[test]
fn command_ids_are_unique_without_records() {
    let log = CommandLog::default();
    let ids = [log.clone(), log].map(|log| log.begin("EXEC", &[], false).id());
    assert_ne!(ids.first(), ids.last());
}
