//! Applies a batch of the replication stream, and advances the checkpoint with it.

use super::{
    START_AGAIN,
    deferred::DeferredKeys,
    link::StreamCommand,
    split::split,
    target::{Target, TargetCommand, TargetError},
    ties::TieCheck,
    translate::{Translation, translate},
};
use crate::{common::printable::quoted, local::failure::Failure};

const AMBIGUOUS: &str = "the source may have chosen other elements, or another order of equal ones";
const NOT_ALONE: &str = "the command must run alone";

pub(super) async fn apply(
    target: &mut Target<'_>,
    deferred: &DeferredKeys,
    batch: &[StreamCommand],
) -> Result<(), Failure> {
    let mut parts = vec![batch];
    while let Some(part) = parts.pop() {
        match (apply_whole(target, deferred, part).await?, part) {
            (Ok(()), _) => {}
            (Err(why), [command]) => {
                let why = why.replace("ERR syntax error", "one of its options is not supported");
                return Err(Failure::new(format!(
                    "cannot apply {}: {why}. All earlier commands are applied, and the import \
                     resumes at this one. {START_AGAIN}",
                    describe(command)
                )));
            }
            // Halving isolates a refused command, and meets the limits of a transaction.
            (Err(_), _) => {
                let (first, second) = part.split_at(split_point(part));
                parts.extend([second, first]);
            }
        }
    }
    Ok(())
}

pub(super) fn describe(command: &StreamCommand) -> String {
    let words = command.args.iter().take(2).map(|it| quoted(it.get(..100).unwrap_or(it)));
    format!("{} in database {}", Vec::from_iter(words).join(" "), command.end.database)
}

/// The end of a source's transaction that is nearest to the middle, or else the middle.
fn split_point(part: &[StreamCommand]) -> usize {
    let middle = part.len() / 2;
    let ends = (1..part.len()).zip(part).filter(|(_, command)| !command.is_continued);
    ends.map(|(at, _)| at).min_by_key(|at| at.abs_diff(middle)).unwrap_or(middle)
}

/// The inner error says why nothing was applied.
async fn apply_whole(
    target: &mut Target<'_>,
    deferred: &DeferredKeys,
    part: &[StreamCommand],
) -> Result<Result<(), String>, Failure> {
    let Some(last) = part.last() else { return Ok(Ok(())) };
    let mut commands = Vec::new();
    let mut effects = Vec::new();
    for command in part {
        match translate(command.end.database, &command.args, deferred.horizon()) {
            Err(why) => return Ok(Err(why)),
            Ok(Translation::Skip) => {}
            Ok(Translation::Write(command, effect)) => {
                effects.push((command.database, effect));
                if let Some(check) = TieCheck::of(&command) {
                    if !commands.is_empty() {
                        return Ok(Err(NOT_ALONE.into()));
                    }
                    match target.try_read(std::slice::from_ref(&check.read)).await {
                        Ok(replies) if replies.iter().any(|it| check.has_tie(it)) => {
                            return Ok(Err(AMBIGUOUS.into()));
                        }
                        Err(TargetError::Refused(why)) => return Ok(Err(why)),
                        other => other?,
                    };
                }
                let Some(parts) = split(&command.args) else {
                    commands.push(command);
                    continue;
                };
                if part.len() > 1 {
                    return Ok(Err(NOT_ALONE.into()));
                }
                let applied = target.checkpoint().parts.unwrap_or(0);
                for (count, args) in (1..).zip(parts).skip(applied) {
                    let part = [TargetCommand { database: command.database, args }];
                    match target.commit(&part, |next| next.parts = Some(count)).await {
                        Err(TargetError::Refused(why)) => return Ok(Err(why)),
                        other => other?,
                    };
                }
            }
            // The others are not atomic. Between two checkpoints, they can be repeated.
            Ok(_) if part.len() > 1 => return Ok(Err(NOT_ALONE.into())),
            Ok(Translation::Flush(Some(database))) => target.clear(database).await?,
            Ok(Translation::Flush(None)) => target.clear_all().await?,
            Ok(Translation::Functions(args)) => match target.change_functions(args).await {
                Err(TargetError::Refused(why)) => return Ok(Err(why)),
                other => other?,
            },
        }
    }
    match target
        .commit(&commands, |next| (next.position, next.parts) = (last.end.clone(), None))
        .await
    {
        Err(TargetError::Refused(why)) => return Ok(Err(why)),
        other => other?,
    };
    effects.into_iter().for_each(|(database, effect)| deferred.track(database, effect));
    Ok(Ok(()))
}
