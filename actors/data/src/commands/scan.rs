//! Collection scans: the options and replies of `HSCAN`, `SSCAN` and `ZSCAN`. `types::scan` defines
//! the order and the cursors.

use super::{
    execution::{Execution, Stop},
    keys,
};
use crate::{
    common::{
        args::{self, Failure},
        glob,
    },
    frame::Frame,
    types::{Collection, ScanStep},
};
use bytes::Bytes;

const DEFAULT_COUNT: usize = 10;

pub(super) struct ElementScan {
    pub(super) step: ScanStep,
    pattern: Option<Bytes>,
    /// Cleared by `NOVALUES`.
    pub(super) has_values: bool,
}

impl ElementScan {
    /// Parses `CURSOR [MATCH pattern] [COUNT count] [NOVALUES]` for the collection at `key`. As in
    /// Redis, a missing key ignores the options, and only a listpack or an intset ignores `COUNT`.
    pub(super) fn of<T: Collection>(
        exec: &mut Execution,
        key: &[u8],
        input: &[Bytes],
    ) -> Result<ElementScan, Stop> {
        let [cursor, options @ ..] = input else { return Err(args::SYNTAX.into()) };
        let cursor = std::str::from_utf8(cursor).ok().and_then(|cursor| cursor.parse().ok());
        let cursor = cursor.ok_or("ERR invalid cursor")?;
        let options = if exec.read::<T>(key)?.is_some() { options } else { &[] };
        let mut scan = ElementScan::parse(cursor, options)?;
        if !scan.has_values && exec.read::<crate::types::Hash>(key).is_err() {
            return Err("ERR NOVALUES option can only be used in HSCAN".into());
        }
        if cursor == 0
            && let Some(live) = exec.get(key)?
            && matches!(keys::encoding(live)?, "hashtable" | "skiplist")
        {
            scan.step.cursor = ScanStep::FIRST_HASH;
        }
        Ok(scan)
    }

    fn parse(cursor: u64, options: &[Bytes]) -> Result<ElementScan, Failure> {
        let step = ScanStep { cursor, count: DEFAULT_COUNT };
        let mut scan = ElementScan { step, pattern: None, has_values: true };
        let mut options = options.iter();
        while let Some(option) = options.next() {
            if args::is(option, "NOVALUES") {
                scan.has_values = false;
                continue;
            }
            let given = options.next().ok_or(args::SYNTAX)?;
            if args::is(option, "COUNT") {
                let count = args::need_integer(given)?;
                scan.step.count =
                    usize::try_from(count).ok().filter(|count| *count > 0).ok_or(args::SYNTAX)?;
            } else if args::is(option, "MATCH") {
                glob::check_length(given.len())?;
                scan.pattern = Some(given.clone());
            } else {
                return Err(args::SYNTAX);
            }
        }
        Ok(scan)
    }

    /// Returns a predicate for the names that match the pattern.
    pub(super) fn filter(&self) -> impl FnMut(&[u8]) -> bool {
        let mut matcher = self.pattern.as_ref().map(|pattern| glob::Matcher::new(pattern, false));
        move |name| matcher.as_mut().is_none_or(|matcher| matcher.matches(name))
    }

    pub(super) fn reply(next: u64, elements: Vec<Frame>) -> Frame {
        Frame::Array(vec![Frame::text(next.to_string()), Frame::Array(elements)])
    }
}
