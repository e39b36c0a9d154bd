//! Fuzzing: invariants of arbitrary command sequences and of arbitrary pages, for fuzz targets and
//! property tests.

use crate::{
    commands::execution::{Execution, Stop},
    dispatch::table::{self, TABLE},
    frame::Protocol,
    operation::Context,
    rdb,
    types::{
        LiveKey,
        tree::{PageSource, Paging},
    },
    value::{
        CollectionType, Datum, Key, Value, packed,
        page::{PageName, TreeNode},
        root::PagedRoot,
    },
};
use bytes::Bytes;
use std::{collections::BTreeMap, rc::Rc, sync::Arc};

const KEYS: [&str; 3] = ["a", "b", "c"];
/// A small value size limit, so that commands reach it.
const VALUE_BYTES_MAX: usize = 4 * 1024;
const STEPS: u64 = 20_000;
/// Commands that run other commands, and so may fail after some writes.
const EXECUTE_OTHERS: [&str; 5] = ["eval", "eval_ro", "evalsha", "evalsha_ro", "exec"];

/// Executes one command per line, on packed and on paged collections. An unknown command name is
/// mapped to a known one.
pub fn commands(bytes: &[u8]) {
    let (mut packed, mut paged) = (BTreeMap::new(), BTreeMap::new());
    for line in bytes.split(|byte| *byte == b'\n') {
        let mut args: Vec<Bytes> =
            line.split(|byte| *byte == b' ').map(Bytes::copy_from_slice).collect();
        let Some(name) = args.first_mut().filter(|name| !name.is_empty()) else { continue };
        if table::find(name).is_none() {
            let any =
                TABLE.get(name.iter().map(|byte| usize::from(*byte)).sum::<usize>() % TABLE.len());
            *name = any.map_or("ping", |spec| spec.name).into();
        }
        execute(&args, &mut packed, None);
        execute(&args, &mut paged, Some(&Paging::TINY));
    }
}

fn execute(args: &[Bytes], store: &mut BTreeMap<Key, Datum>, paging: Option<&'static Paging>) {
    let context = Context { paging, ..Context::new(1_000_000, VALUE_BYTES_MAX) };
    let mut exec = Execution::new(context, 7).with_steps(STEPS).publishing();
    for key in KEYS {
        exec.load(key.into(), store.get(&Key::from(key)).cloned(), 1);
    }
    let done = exec.execute(args);
    let changes = exec.changes();
    match done {
        Ok(frame) => {
            for protocol in [Protocol::Resp2, Protocol::Resp3] {
                let mut out = Vec::new();
                frame.encode(protocol, &mut out);
                assert!(out.ends_with(b"\r\n") || out.is_empty(), "incomplete reply to {args:?}");
            }
        }
        Err(Stop::Error(text)) => {
            let name = args.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
            let is_simple = !EXECUTE_OTHERS.iter().any(|other| other.as_bytes() == name);
            let nothing = changes.as_ref().is_ok_and(Vec::is_empty);
            assert!(!is_simple || nothing, "{args:?} fails with {text:?} and changes {changes:?}");
        }
        Err(Stop::Fetch(_) | Stop::Pages(_) | Stop::Standalone | Stop::Unsupported) => return,
    }
    for (key, datum) in changes.unwrap_or_default() {
        if let Some(LiveKey { mut content, .. }) = LiveKey::of(&datum) {
            let dumped = rdb::dump(&mut content);
            let restored = rdb::restore(&dumped.clone().unwrap_or_default().into());
            assert_eq!(
                restored.map(|mut content| rdb::dump(&mut content)),
                Ok(dumped),
                "{args:?} stores a value that does not survive DUMP and RESTORE"
            );
        }
        store.insert(key, datum);
    }
}

/// Pages that are addressed by their numbers alone.
#[derive(Debug)]
struct NumberedPages(Vec<Option<Arc<TreeNode>>>);

impl PageSource for NumberedPages {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.0.get(usize::try_from(name.number).ok()?)?.clone()
    }
}

/// Commands that read and change each tree of a type.
const PAGE_COMMANDS: [(CollectionType, &str); 5] = [
    (CollectionType::List, "dump k|lindex k 3|lrem k -2 a|rpush k a|lpop k 2|ltrim k 1 -2"),
    (CollectionType::Set, "dump k|sscan k 9|sadd k a|spop k 2|srem k a"),
    (
        CollectionType::Hash,
        "dump k|hscan k 9|hrandfield k|hset k a 1|hpexpire k 5 fields 2 a 7|hpersist k fields 1 9|\
         hincrby k 8 1|hdel k a",
    ),
    (CollectionType::SortedSet, "dump k|zscan k 9|zrank k a|zadd k 1 a|zcount k (0 5|zpopmax k 2"),
    (
        CollectionType::Stream,
        "dump k|xinfo stream k full|xadd k maxlen 3 * f v|xreadgroup group g c streams k >|\
         xautoclaim k g d 0 0|xpending k g|xack k g 1-0|xgroup destroy k g",
    ),
];

/// Decodes a page, or a packed list of a root and its pages. Each node has only one encoding, and
/// no command panics, however inconsistent the trees are.
pub fn pages(bytes: &[u8]) {
    let decode = |bytes: &[u8]| {
        let page = TreeNode::decode_page(&bytes.into())?;
        assert!(*page.encode() == *bytes, "a page has two encodings");
        Some(Arc::new(page))
    };
    decode(bytes);
    let parts = packed::unpack(&bytes.into()).unwrap_or_default();
    let [encoded, pages @ ..] = &parts[..] else { return };
    let source = Rc::new(NumberedPages(pages.iter().map(|page| decode(page)).collect()));
    let encoded = Value::from(&encoded[..]);
    let Some(root) = PagedRoot::decode(&encoded).map(Arc::new) else { return };
    assert!(root.encode() == encoded, "a root has two encodings");
    // Links that share pages can describe a tree of any size.
    if root.bytes() > 16 * VALUE_BYTES_MAX {
        return;
    }
    // At this time, some fields of a hash from `execute` have expired.
    let context =
        Context { paging: Some(&Paging::TINY), ..Context::new(1_000_015, VALUE_BYTES_MAX) };
    let string = (None, "getrange k 5 900|setbit k 77 1|append k a|bitpos k 1 0 99");
    for (kind, lines) in
        PAGE_COMMANDS.map(|(kind, lines)| (Some(kind), lines)).into_iter().chain([string])
    {
        let mut exec = Execution::new(context, 7).with_pages(source.clone());
        let datum = Datum::Paged { kind, root: Arc::clone(&root), expires_at: None };
        exec.load("k".into(), Some(datum), 1);
        for line in lines.split('|') {
            let _ = exec.execute(&line.split(' ').map(Bytes::from).collect::<Vec<_>>());
        }
        let _ = exec.changes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{types::tree::tests::TestRng, value::page::PageStamp};
    use proptest::{collection::vec, prelude::*, sample::select};

    const WORDS: &str = "a b c a b c 0 1 2 -1 3 -2 7 10 1.5 x y z xx (1 [x - + * $ > = ~ -inf +inf nan \
        MATCH COUNT LIMIT GET SET NX XX GT LT CH INCR WITHSCORES WITHVALUES REV BYSCORE BYLEX LEFT RIGHT \
        BEFORE AFTER FIELDS STREAMS GROUP MAXLEN MINID NOACK MKSTREAM CREATE ENTRIESREAD FULL BIT BYTE AND \
        OR XOR NOT u8 i5 #1 OVERFLOW SAT WRAP FAIL INCRBY AGGREGATE SUM MIN MAX WEIGHTS STORE ALPHA DESC BY \
        ASC ANY FROMMEMBER FROMLONLAT BYRADIUS BYBOX km m WITHCOORD WITHDIST WITHHASH RANK KEEPTTL EX PX \
        PXAT EXAT PERSIST REPLACE ABSTTL IDLE TIME RETRYCOUNT FORCE JUSTID LASTID 1-1 1-2 2-0 5-* 1000 \
        9223372036854775807 -9223372036854775808 1e400 IDX LEN MINMATCHLEN WITHMATCHLEN \
        return{redis.call('GET',KEYS[1])} ENCODING";

    /// Valid commands, in which each `K` stands for a key.
    const SHAPES: &str = "set K 1|append K x|getrange K 0 -1|substr K 0 2|setrange K 2 x|setbit K 7 1|bitop AND K K K|\
        lcs K K LEN|rpush K 1 2 3|lrange K 0 -1|lset K 0 x|ltrim K 0 1|linsert K BEFORE 1 x|lmove K K LEFT RIGHT|\
        blmove K K LEFT RIGHT 0|lmpop 2 K K LEFT COUNT 2|blmpop 0 2 K K RIGHT|sort K ALPHA DESC|hset K f 1|\
        hexpire K 10 NX FIELDS 1 f|hsetex K PX 7 FIELDS 2 f 1 x 2|hgetex K EX 2 FIELDS 1 f|httl K FIELDS 1 f|\
        hpersist K FIELDS 1 x|hgetdel K FIELDS 1 f|hincrby K f 2|sadd K a b 1|smove K K a|sintercard 2 K K LIMIT 1|sunionstore K K K|zadd K 1 x 2 y|\
        zrange K 0 -1 WITHSCORES|zrevrange K 0 -1|zrangebyscore K -inf +inf|zrevrangebyscore K +inf -inf|\
        zrangebylex K - +|zrevrangebylex K + -|zremrangebylex K [x [x|zlexcount K - +|zcount K 0 5|zunion 2 K K|\
        zinter 2 K K|zdiff 2 K K|zunionstore K 2 K K WEIGHTS 1 2|zinterstore K 2 K K AGGREGATE MAX|\
        zdiffstore K 2 K K|zintercard 2 K K|zmpop 2 K K MIN|bzmpop 0 1 K MAX|geoadd K 13.3 38.1 p 15 37 q|\
        geosearch K FROMMEMBER p BYRADIUS 200 km ASC WITHDIST|\
        geosearchstore K K FROMLONLAT 15 37 BYBOX 400 400 km|georadius K 15 37 200 km|\
        georadiusbymember K p 200 km|xadd K 1-1 f v|xadd K * f v|xrange K - +|xread COUNT 2 STREAMS K 0|\
        xgroup CREATE K g 0 MKSTREAM|xreadgroup GROUP g c STREAMS K >|xpending K g|xclaim K g d 0 1-1|\
        xautoclaim K g d 0 0|xtrim K MAXLEN 1|xsetid K 9-9|xinfo STREAM K FULL|xack K g 1-1|\
        eval return{redis.call('INCR',KEYS[1])} 1 K|object ENCODING K|renamenx K K|copy K K REPLACE|del K";

    fn key() -> impl Strategy<Value = &'static str> {
        select(KEYS.to_vec())
    }

    /// Generates a valid command, and replaces one of its arguments half of the time.
    fn valid_command() -> impl Strategy<Value = String> {
        let args: Vec<&str> = WORDS.split_whitespace().collect();
        let change = (any::<prop::sample::Index>(), select(args), any::<bool>());
        let shape = select(SHAPES.split('|').collect::<Vec<_>>());
        (shape, [key(), key(), key()], change).prop_map(|(shape, keys, (at, word, changes))| {
            let mut keys = keys.into_iter();
            let mut line: Vec<&str> = shape
                .split(' ')
                .map(|word| if word == "K" { keys.next().unwrap_or("a") } else { word })
                .collect();
            let at = at.index(line.len());
            if changes && at > 0 {
                line[at] = word;
            }
            line.join(" ")
        })
    }

    fn random_command() -> impl Strategy<Value = String> {
        let names: Vec<&str> = TABLE.iter().map(|spec| spec.name).collect();
        let args: Vec<&str> = WORDS.split_whitespace().collect();
        (select(names), key(), vec(select(args), 0..7))
            .prop_map(|(name, key, args)| [vec![name, key], args].concat().join(" "))
    }

    fn lines() -> impl Strategy<Value = Vec<u8>> {
        let line = prop_oneof![3 => valid_command(), 1 => random_command()];
        vec(line, 1..20).prop_map(|lines| lines.join("\n").into_bytes())
    }

    #[test]
    fn no_command_panics_on_damaged_pages() {
        let mut store = BTreeMap::new();
        let adds = "rpush a N|sadd a N|hset a N N|zadd a N N|xadd a N f v|\
            hsetex a px N fields 1 N N";
        let rng = &mut TestRng(1);
        for add in adds.split('|') {
            let adds = (1..25).map(|number| add.replace('N', &number.to_string()));
            let group = ["xgroup create a g 0", "xreadgroup group g c count 9 streams a >"];
            for line in adds.chain(group.map(String::from)) {
                let args: Vec<_> = line.split(' ').map(|word| word.to_owned().into()).collect();
                execute(&args, &mut store, Some(&Paging::TINY));
            }
            let (_, mut datum) = store.pop_first().unwrap();
            let sealed = datum.seal(PageStamp { round: 1, node: 1, version: 1 });
            let mut parts = vec![datum.roots()[0].encode()];
            parts.extend(sealed.into_iter().map(|(_, page)| page));
            let valid = packed::pack(&parts);
            for _ in 0..600 {
                let (mut damaged, any) = (valid.to_vec(), rng.below(256) as u8);
                let byte = &mut damaged[rng.below(valid.len())];
                *byte = rng.pick(&[0, 1, any, byte.wrapping_add(1), byte.wrapping_sub(1)]);
                pages(&damaged);
            }
        }
    }

    proptest! {
        #[test]
        fn invariants_hold_for_random_commands(lines in lines()) {
            commands(&lines);
        }
    }
}
