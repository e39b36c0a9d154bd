//! Writes whose result Redis leaves open: it orders ties by its memory layout.
//!
//! Such a write is exact only if its input has no tie, which a read of the cluster shows.

use super::target::TargetCommand;
use crate::client::Reply;
use bytes::Bytes;
use simpledynamo_data::common::args;

pub(super) struct TieCheck {
    pub(super) read: TargetCommand,
    /// The `COUNT` of a geospatial search, and whether it has `ANY`. `None` for `SORT`.
    count: Option<(usize, bool)>,
}

impl TieCheck {
    /// `None` if the command has only one possible result.
    pub(super) fn of(TargetCommand { database, args }: &TargetCommand) -> Option<TieCheck> {
        // The command that reads, and the arguments before the options.
        let (name, fixed) = match &args.first()?.to_ascii_uppercase()[..] {
            b"SORT" => ("SORT_RO", 1..2),
            b"GEOSEARCHSTORE" => ("GEOSEARCH", 2..3),
            b"GEORADIUS" => ("GEORADIUS_RO", 1..6),
            b"GEORADIUSBYMEMBER" => ("GEORADIUSBYMEMBER_RO", 1..5),
            _ => return None,
        };
        let mut options = args.iter().skip(fixed.end);
        let mut read = [&[Bytes::from(name)], args.get(fixed)?].concat();
        let (mut by, mut count, mut is_alpha, mut is_any) = (None, None, false, false);
        while let Some(option) = options.next() {
            match &option.to_ascii_uppercase()[..] {
                b"ALPHA" => is_alpha = true,
                b"ANY" => is_any = true,
                b"BY" => by = options.next(),
                b"COUNT" => count = args::text(options.next()?).parse::<u32>().ok(),
                b"STOREDIST" if name == "GEOSEARCH" => {}
                b"STORE" | b"STOREDIST" | b"GET" => _ = options.next(),
                b"LIMIT" => {
                    let mut number =
                        || args::text(options.next()?).parse::<u32>().ok().map(u64::from);
                    // A tie behind the result does not matter.
                    if let (Some(skipped), Some(taken)) = (number(), number()) {
                        read.extend([
                            option.clone(),
                            "0".into(),
                            (skipped + taken + 1).to_string().into(),
                        ]);
                    }
                }
                b"FROMMEMBER" => read.extend([option, options.next()?].map(Bytes::clone)),
                _ => read.push(option.clone()),
            }
        }
        if let Some(count) = count {
            read.extend([
                "COUNT".into(),
                (u64::from(count) + 1).to_string().into(),
                "WITHDIST".into(),
            ]);
        } else {
            let by = by.filter(|by| is_alpha && by.contains(&b'*'))?;
            read.extend(
                [&b"BY"[..], by, b"ALPHA", b"GET", by, b"GET", b"#"].map(Bytes::copy_from_slice),
            );
        }
        let count = count.map(|count| (count as usize, is_any));
        Some(TieCheck { read: TargetCommand { database: *database, args: read }, count })
    }

    /// Whether the reply to the read allows several results.
    pub(super) fn has_tie(&self, reply: &Reply) -> bool {
        let Reply::Array(found) = reply else { return true };
        match (self.count, &found[..]) {
            (Some((count, _)), _) if found.len() <= count => false,
            (Some((_, false)), [.., Reply::Array(last), Reply::Array(next)]) => {
                last.get(1) == next.get(1)
            }
            (Some(_), _) => true,
            (None, _) => {
                let (pairs, _) = found.as_chunks();
                let mut neighbors = pairs.iter().zip(pairs.iter().skip(1));
                neighbors
                    .any(|([weight, element], [same, other])| weight == same && element != other)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::database::Database;

    fn read(line: &str) -> String {
        let words = Vec::from_iter(line.split(' ').map(str::as_bytes));
        let check = TieCheck::of(&TargetCommand::new(Database::ZERO, &words));
        check.map(|it| args::text(&it.read.args.join(&b' '))).unwrap_or_default()
    }

    #[test]
    fn only_writes_that_can_meet_a_tie_are_checked() {
        for (line, expected) in [
            ("SORT k BY w* STORE alpha", ""),
            (
                "SORT k BY w* LIMIT 0 1 GET x ALPHA STORE d",
                "SORT_RO k LIMIT 0 2 BY w* ALPHA GET w* GET #",
            ),
            ("GEOSEARCHSTORE d k FROMMEMBER count BYRADIUS 1 m", ""),
            (
                "GEORADIUS k 0 0 1 m DESC COUNT 2 STOREDIST d",
                "GEORADIUS_RO k 0 0 1 m DESC COUNT 3 WITHDIST",
            ),
        ] {
            assert_eq!(read(line), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn any_options_give_a_read(line in "(SORT|GEORADIUS|GEOSEARCHSTORE)( (BY|ALPHA|COUNT|LIMIT|STORE|[*]|4294967295)){0,12}") {
            let read = read(&line);
            assert!(read.is_empty() || read.ends_with("GET #") || read.ends_with("WITHDIST"));
        }
    }
}
