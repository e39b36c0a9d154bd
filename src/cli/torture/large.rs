//! Large elements: makes a quarter of the history's collections paged.
//!
//! Their unique elements are padded, so that a few of them exceed the size up to which the type
//! stays packed. The collections keep few elements, and are deleted now and then, so they change
//! their form often and the checker stays fast.

use super::slices::GROUP_KEYS;
use bytes::Bytes;
use simpledynamo_protocol::{
    command::{Command, TypedCommand},
    pages::Paging,
};

const PACKED_BYTES: usize = Paging::DEFAULT.packed_bytes;
/// Hashes and sets stay packed up to this size.
const ORDERED_BYTES: usize = Paging::DEFAULT.ordered.1;

/// Adapts a command of the workload to key `index` of a slice.
pub(super) fn adapt(index: usize, command: Command) -> Command {
    match &command {
        Command::Call(call) if (index / GROUP_KEYS).is_multiple_of(4) => {
            let args = call.args().and_then(enlarge);
            args.map_or(command, |args| Command::Call(TypedCommand::new(&args, 0)))
        }
        _ => command,
    }
}

/// Returns `None` if the command needs no change.
fn enlarge(mut args: Vec<Bytes>) -> Option<Vec<Bytes>> {
    let (position, bytes) = match &args.first()?[..] {
        b"RPUSH" | b"LPUSH" => (2, PACKED_BYTES / 4),
        b"ZADD" => (3, PACKED_BYTES / 4),
        b"XADD" => (4, PACKED_BYTES / 2),
        b"SADD" => (2, ORDERED_BYTES / 8),
        b"HSET" | b"HSETNX" => (3, ORDERED_BYTES / 2),
        // The checker's hashes stay packed, and a paged hash has another order.
        b"HVALS" => {
            *args.first_mut()? = "HMGET".into();
            args.extend(["0", "1", "2", "3", "n"].map(Bytes::from));
            return Some(args);
        }
        _ => return None,
    };
    let element = args.get_mut(position)?;
    let mut padded = element.to_vec();
    padded.resize(bytes, b'_');
    *element = padded.into();
    Some(args)
}

#[cfg(test)]
mod tests {
    use super::{super::slices::key, *};
    use simpledynamo_actors::harness::{Asker, Mix, Rng};
    use simpledynamo_data::{dispatch::apply, types::page_if_large};
    use simpledynamo_protocol::command::Context;

    /// Whether 200 commands of the workload make the key's value large enough to be paged.
    fn becomes_paged(index: usize) -> bool {
        let (mut asker, mut rng, mut datum) = (Asker::new(1), Rng::new(1, 1), None);
        let context = Context::new(0, usize::MAX);
        (0..200).any(|_| {
            let command = asker.command(&key(0, index).0, false, &Mix::default(), &mut rng);
            let applied = apply(&adapt(index, command), datum.as_ref(), context);
            datum = applied.next.or(datum.take());
            let stored = datum.clone().map(|it| page_if_large(it, &Paging::DEFAULT, usize::MAX));
            stored.is_some_and(|stored| stored.root().is_some())
        })
    }

    #[test]
    fn each_type_has_a_paged_and_a_packed_key() {
        for index in (4..GROUP_KEYS).step_by(5) {
            assert!(becomes_paged(index) && !becomes_paged(GROUP_KEYS + index), "{index}");
        }
    }
}
