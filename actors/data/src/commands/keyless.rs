//! Commands without keys that are allowed in transactions and scripts.

use super::wrong;
use crate::{
    acl::Touched,
    commands::{
        execution::{Done, Execution, Publication},
        spec::{CommandSpec, How, reader},
    },
    common::args,
    frame::Frame,
    value::database::Database,
};
use bytes::Bytes;

const FLAGS: &[&str] = &["readonly", "fast"];

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<How>] = &[
    reader("ping", -1, ping).keys(0, 0, 0).flags(FLAGS)
        .about("connection", "1.0.0", "Answers PONG, or the message."),
    reader("echo", 2, echo).keys(0, 0, 0).flags(FLAGS)
        .about("connection", "1.0.0", "Returns the message."),
    reader("select", 2, select).keys(0, 0, 0).flags(FLAGS)
        .about("connection", "1.0.0", "Chooses one of 16 databases."),
    reader("time", 1, time).keys(0, 0, 0).flags(FLAGS)
        .about("server", "2.6.0", "Returns the node's clock."),
    reader("publish", 3, publish).keys(0, 0, 0).flags(FLAGS).access_with(publish_access)
        .about("pubsub", "2.0.0", "Sends a message to all who listen to a channel."),
    reader("spublish", 3, publish).keys(0, 0, 0).flags(FLAGS).access_with(publish_access)
        .about("pubsub", "7.0.0", "Sends a message to the subscribers of a shard channel."),
];

/// Returns 0, because the number of subscribers is unknown before the commit.
fn publish(run: &mut Execution, args: &[Bytes]) -> Done {
    let [name, channel, message] = args else { return Err(wrong(args).into()) };
    let is_sharded = args::is(name, "SPUBLISH");
    run.publish(Publication { is_sharded, channel: channel.clone(), message: message.clone() })?;
    Ok(Frame::Int(0))
}

fn ping(_: &mut Execution, args: &[Bytes]) -> Done {
    match args {
        [_] => Ok(Frame::Status("PONG".into())),
        [_, message] => Ok(Frame::bulk(message)),
        _ => Err(wrong(args).into()),
    }
}

fn echo(_: &mut Execution, args: &[Bytes]) -> Done {
    Ok(args.get(1).map_or(Frame::Nil, |message| Frame::bulk(message)))
}

fn select(run: &mut Execution, args: &[Bytes]) -> Done {
    run.select(Database::parse(args.get(1).ok_or(args::SYNTAX)?)?)?;
    Ok(Frame::Ok)
}

/// The time is fixed for the whole execution.
fn time(run: &mut Execution, _: &[Bytes]) -> Done {
    let now = run.wall();
    let part = |number: u64| Frame::text(number.to_string());
    Ok(Frame::Array(vec![part(now / 1_000), part(now % 1_000 * 1_000)]))
}

fn publish_access(args: &[Bytes], access: &mut Touched) {
    access.channels.extend(args.get(1).map(|channel| (channel.clone(), false)));
}
