//! Splits a command with a long list of keys or elements into commands with the same joint effect.

use bytes::Bytes;
use simpledynamo_data::common::args;

/// The checkpoint counts the applied parts, so another size would break the resumption of an import.
const PART_BYTES: usize = 1 << 20;
/// The memory that a node counts for an argument, beyond its bytes.
const ARGUMENT_OVERHEAD: usize = 64;

fn weight(args: &[Bytes]) -> usize {
    args.iter().map(|arg| arg.len() + ARGUMENT_OVERHEAD).sum()
}

fn is_any_of(word: &Bytes, names: &[&str]) -> bool {
    names.iter().any(|name| args::is(word, name))
}

/// `None` if the command is short, or cannot be split. Its conditions have held at the source.
pub(super) fn split(command: &[Bytes]) -> Option<Vec<Vec<Bytes>>> {
    if weight(command) <= PART_BYTES {
        return None;
    }
    let name = args::text(command.first()?).to_ascii_lowercase();
    let is_option = |word: &&Bytes| is_any_of(word, &["NX", "XX", "GT", "LT", "CH"]);
    let options = command.iter().skip(2).take_while(is_option).count();
    // The arguments before the list, and those of one item.
    let (head, stride) = match name.as_str() {
        "del" | "unlink" => (1, 1),
        "mset" | "msetnx" => (1, 2),
        "sadd" | "srem" | "hdel" | "zrem" | "xdel" | "pfadd" | "lpush" | "rpush" | "lpushx"
        | "rpushx" => (2, 1),
        "hset" | "hmset" | "msetex" => (2, 2),
        "xack" => (3, 1),
        "zadd" => (2 + options, 2),
        "geoadd" => (2 + options, 3),
        _ => return None,
    };
    let (head, mut list) = command.split_at_checked(head)?;
    let mut tail = Vec::new();
    if name == "msetex" {
        let count: usize = args::text(head.last()?).parse().ok()?;
        let options = list.split_off(count.checked_mul(stride)?..)?;
        tail.extend(options.iter().filter(|word| !is_option(word)).cloned());
    }
    let mut parts = Vec::new();
    while !list.is_empty() {
        let mut bytes = 0;
        let fitting = list.chunks(stride).take_while(|item| {
            bytes += weight(item);
            bytes <= PART_BYTES
        });
        let count = fitting.count().max(1);
        let head = match name.as_str() {
            "msetnx" => vec!["MSET".into()],
            "msetex" => vec!["MSETEX".into(), count.to_string().into()],
            _ => head.to_vec(),
        };
        parts.push([&head, list.split_off(..count * stride)?, &tail].concat());
    }
    (parts.len() > 1).then_some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the lines, `#` is an argument of two fifths of a part.
    fn parts(line: &str) -> String {
        let long = Bytes::from(vec![0; PART_BYTES * 2 / 5]);
        let word = |it: &str| if it == "#" { long.clone() } else { it.to_owned().into() };
        let text = |it: &Bytes| if it.len() == long.len() { "#".into() } else { args::text(it) };
        let parts = split(&Vec::from_iter(line.split(' ').map(word))).unwrap_or_default();
        Vec::from_iter(parts.iter().map(|it| Vec::from_iter(it.iter().map(text)).join(" ")))
            .join("; ")
    }

    #[test]
    fn each_part_has_whole_items_and_the_options() {
        for (line, expected) in [
            ("DEL # #", ""),
            ("DEL # # #", "DEL # #; DEL #"),
            ("RPUSH k NX # # #", "RPUSH k NX # #; RPUSH k #"),
            ("MSETNX a # b # a #", "MSET a # b #; MSET a #"),
            ("ZADD k gt CH 1 # 2 # 3 #", "ZADD k gt CH 1 # 2 #; ZADD k gt CH 3 #"),
            ("MSETEX 3 a # b # a # NX PXAT 5", "MSETEX 2 a # b # PXAT 5; MSETEX 1 a # PXAT 5"),
            ("SUNIONSTORE # # #", ""),
        ] {
            assert_eq!(parts(line), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_long_argument_is_lost(line in "(MSETEX|ZADD|GEOADD|XACK)( (#|NX|2|18446744073709551615)){0,12}") {
            let parts = parts(&line);
            assert!(parts.is_empty() || parts.matches('#').count() >= line.matches('#').count());
        }
    }
}
