//! `SORT` and `SORT_RO`: sort a list, set or sorted set numerically, lexicographically or by other
//! keys.

use super::{arity_error, cost::ReplyBudget, sets::put};
use crate::{
    acl::{CommandAccess, KeyAccess, WildcardRead},
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::EventBuilder,
    },
    common::{
        args::{self, Failure, SYNTAX},
        number,
    },
    frame::Frame,
    operation::WRONG_TYPE,
    types::{List, LiveKey, Set, SortedSet},
    value::Value,
};
use bytes::Bytes;
use std::cmp::Ordering;

/// The most bytes in all patterns of one `SORT`, because each is expanded for every element.
const PATTERN_BYTES_MAX: usize = 4_096;

#[derive(Clone, Debug, Default)]
pub struct SortOptions {
    key: Bytes,
    by: Option<Bytes>,
    get: Vec<Bytes>,
    limit: Option<(i64, i64)>,
    descending: bool,
    alpha: bool,
    store: Option<Bytes>,
}

/// The result of expanding a `BY` or `GET` pattern for one element.
#[derive(Debug, PartialEq, Eq)]
pub enum SortLookup<'a> {
    Element,
    /// The pattern has no `*`, so it refers to nothing.
    Nothing,
    /// The string at this key.
    Text(Vec<u8>),
    /// A field of the hash at this key.
    Field(Vec<u8>, &'a [u8]),
}

/// An element with its sort key.
#[derive(Debug)]
pub struct WeightedElement {
    number: f64,
    bytes: Option<Value>,
    element: Bytes,
}

impl WeightedElement {
    /// The length in bytes of the `ALPHA` sort key, or 0 in a numeric sort.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.as_ref().map_or(0, |bytes| bytes.len())
    }
}

impl SortOptions {
    pub fn parse(args: &[Bytes]) -> Result<SortOptions, Failure> {
        let [name, key, input @ ..] = args else { return Err(arity_error(args)) };
        let may_store = args::is(name, "SORT");
        let mut options = SortOptions { key: key.clone(), ..SortOptions::default() };
        let mut rest = input;
        while let [option, after @ ..] = rest {
            rest = after;
            if args::is(option, "ASC") {
                options.descending = false;
            } else if args::is(option, "DESC") {
                options.descending = true;
            } else if args::is(option, "ALPHA") {
                options.alpha = true;
            } else if args::is(option, "LIMIT")
                && let [skip, count, after @ ..] = after
            {
                options.limit = Some((args::need_integer(skip)?, args::need_integer(count)?));
                rest = after;
            } else if may_store
                && args::is(option, "STORE")
                && let [key, after @ ..] = after
            {
                options.store = Some(key.clone());
                rest = after;
            } else if args::is(option, "BY")
                && let [pattern, after @ ..] = after
            {
                // As in Redis, a later pattern does not enable sorting again.
                if !options.keeps_order() {
                    options.by = Some(pattern.clone());
                }
                rest = after;
            } else if args::is(option, "GET")
                && let [pattern, after @ ..] = after
            {
                options.get.push(pattern.clone());
                rest = after;
            } else {
                return Err(SYNTAX);
            }
        }
        let patterns = options.by.iter().chain(&options.get);
        if patterns.map(|pattern| pattern.len().max(1)).sum::<usize>() > PATTERN_BYTES_MAX {
            let text = format!("ERR the patterns of SORT have more than {PATTERN_BYTES_MAX} bytes");
            return Err(text.into());
        }
        Ok(options)
    }

    #[must_use]
    pub fn store(&self) -> Option<&Bytes> {
        self.store.as_ref()
    }

    /// Whether a pattern refers to other keys.
    #[must_use]
    pub fn looks_up(&self) -> bool {
        let names_keys = |pattern: &Bytes| pattern.contains(&b'*');
        self.by.iter().chain(&self.get).any(names_keys)
    }

    /// Whether sorting is skipped, because the `BY` pattern has no `*`.
    fn keeps_order(&self) -> bool {
        self.by.as_ref().is_some_and(|by| !by.contains(&b'*'))
    }

    /// The `BY` pattern, if it refers to other keys.
    #[must_use]
    pub fn weights(&self) -> Option<&Bytes> {
        self.by.as_ref().filter(|_| !self.keeps_order())
    }

    /// The `GET` patterns. The default is `#`, the element itself.
    pub fn wanted(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let element = self.get.is_empty().then_some(&b"#"[..]);
        element.into_iter().chain(self.get.iter().map(|pattern| &pattern[..]))
    }

    /// Builds a `SORT_RO` command that reads only the key to be sorted, and returns its elements.
    /// Unless `BY` refers to other keys, that command also sorts them and applies `LIMIT`.
    #[must_use]
    pub fn elements(&self) -> Vec<Bytes> {
        let mut args = vec![Bytes::from("SORT_RO"), self.key.clone()];
        let mut add = |words: &[&str]| {
            args.extend(words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())))
        };
        if self.weights().is_some() || self.keeps_order() {
            add(&["BY", "nosort"]);
        }
        if self.weights().is_none() {
            if self.alpha {
                add(&["ALPHA"]);
            }
            if self.descending {
                add(&["DESC"]);
            }
            if let Some((skip, count)) = self.limit {
                add(&["LIMIT", &skip.to_string(), &count.to_string()]);
            }
        }
        args
    }

    /// Pairs an element with its weight. A numeric sort fails if the weight is not a number.
    pub fn weigh(&self, element: Bytes, weight: Option<Value>) -> Result<WeightedElement, Failure> {
        const NOT_A_NUMBER: Failure =
            Failure::Borrowed("ERR One or more scores can't be converted into double");
        let number = match &weight {
            Some(weight) if !self.alpha => number::read_double(weight).ok_or(NOT_A_NUMBER)?,
            _ => 0.0,
        };
        Ok(WeightedElement { number, bytes: weight.filter(|_| self.alpha), element })
    }

    /// Sorts the elements and applies `LIMIT`.
    #[must_use]
    pub fn arrange(&self, mut weighted: Vec<WeightedElement>) -> Vec<Bytes> {
        weighted.sort_by(|a, b| {
            let order = a.number.partial_cmp(&b.number).unwrap_or(Ordering::Equal);
            let order = order.then_with(|| a.bytes.cmp(&b.bytes));
            // Break ties by element, so that the result is deterministic.
            let order = order.then_with(|| a.element.cmp(&b.element));
            if self.descending { order.reverse() } else { order }
        });
        self.cut(weighted.into_iter().map(|weighted| weighted.element).collect())
    }

    fn cut(&self, mut elements: Vec<Bytes>) -> Vec<Bytes> {
        if let Some((skip, count)) = self.limit {
            let skip = usize::try_from(skip).unwrap_or(0).min(elements.len());
            elements.drain(..skip);
            elements.truncate(usize::try_from(count).unwrap_or(usize::MAX));
        }
        elements
    }
}

/// Expands a pattern such as `weight_*`, `user_*->name` or `#` for one element.
#[must_use]
pub fn sort_lookup<'a>(pattern: &'a [u8], element: &[u8]) -> SortLookup<'a> {
    if pattern == b"#" {
        return SortLookup::Element;
    }
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return SortLookup::Nothing;
    };
    let (before, after) = pattern.split_at(star);
    let after = after.get(1..).unwrap_or_default();
    let arrow = after.windows(2).position(|two| two == b"->");
    match arrow.map(|at| after.split_at(at)) {
        Some((after, field)) if field.len() > 2 => {
            SortLookup::Field([before, element, after].concat(), field.get(2..).unwrap_or_default())
        }
        _ => SortLookup::Text([before, element, after].concat()),
    }
}

/// Adds the `STORE` key and the `BY` and `GET` reads to the ACL check. Tolerates invalid options.
pub(super) fn access(args: &[Bytes], access: &mut CommandAccess) {
    let mut store = None;
    let may_store = args.first().is_some_and(|name| args::is(name, "SORT"));
    let mut rest = args.get(2..).unwrap_or_default();
    while let [option, after @ ..] = rest {
        let values = match after {
            [key, ..] if may_store && args::is(option, "STORE") => {
                store = Some(key.clone());
                1
            }
            [pattern, ..] if args::is(option, "BY") => {
                if pattern.contains(&b'*') {
                    access.reads_any.get_or_insert(WildcardRead::Sort("BY"));
                }
                1
            }
            [_, ..] if args::is(option, "GET") => {
                access.reads_any.get_or_insert(WildcardRead::Sort("GET"));
                1
            }
            _ if args::is(option, "LIMIT") => 2,
            _ => 0,
        };
        rest = after.get(values..).unwrap_or_default();
    }
    access.keys.extend(store.map(|key| (key, KeyAccess::WRITE)));
}

pub(super) fn events(events: &mut EventBuilder<'_>) {
    // The stored result is a list.
    events.class = b'l';
    events.emit_stored("sortstore");
}

fn lookup_value(
    exec: &mut Execution,
    pattern: &[u8],
    element: &Bytes,
    budget: &mut ReplyBudget,
) -> Result<Option<Value>, Stop> {
    let found = match sort_lookup(pattern, element) {
        SortLookup::Element => Ok(Some((&element[..]).into())),
        SortLookup::Nothing => Ok(None),
        SortLookup::Text(key) => exec.text(&key),
        SortLookup::Field(key, field) => {
            let hash = super::hashes::read_hash(exec, &key);
            hash.and_then(|hash| Ok(hash.get(field)?.map(|value| (&value[..]).into())))
        }
    };
    let found = match found {
        // As in Redis, a key of another type counts as missing.
        Err(Stop::Error(text)) if text == WRONG_TYPE => None,
        found => found?,
    };
    budget.take(found.as_ref().map_or(0, |value| value.len()))?;
    Ok(found)
}

/// Fetches all keys that the patterns refer to. Fails if their names exceed the reply budget.
fn need<'a>(
    exec: &mut Execution,
    patterns: impl Iterator<Item = &'a [u8]>,
    elements: &[Bytes],
) -> Result<(), Stop> {
    let mut budget = ReplyBudget::of(elements);
    for pattern in patterns {
        let mut within_budget = Ok(());
        let affordable = elements.iter().take_while(|element| {
            within_budget = budget.take(pattern.len() + element.len());
            within_budget.is_ok()
        });
        exec.need(affordable.filter_map(|element| match sort_lookup(pattern, element) {
            SortLookup::Text(key) | SortLookup::Field(key, _) => Some(key),
            SortLookup::Element | SortLookup::Nothing => None,
        }))?;
        within_budget?;
    }
    Ok(())
}

/// The natural order of a collection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    /// The order of a list or a sorted set. `DESC` reverses it even without sorting.
    Given,
    /// A set's unspecified order.
    None,
}

fn elements(exec: &mut Execution, key: &[u8]) -> Result<(Vec<Bytes>, Order), Stop> {
    let Some(LiveKey { content, .. }) = exec.get(key)? else {
        return Ok((Vec::new(), Order::Given));
    };
    if let Some(list) = content.collection::<List>() {
        return Ok((list.map_all(Bytes::clone)?, Order::Given));
    }
    if let Some(set) = content.collection::<SortedSet>() {
        return Ok((set.map_all(|_, member| member.clone())?, Order::Given));
    }
    let set = content.collection::<Set>().ok_or(WRONG_TYPE)?;
    Ok((set.map_all(Bytes::clone)?, Order::None))
}

pub(super) fn sort(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let mut sorting = SortOptions::parse(args)?;
    let (mut elements, order) = elements(exec, &sorting.key)?;
    if sorting.keeps_order() && order == Order::None {
        // Sort a set alphabetically even if `BY` disables sorting, so that the result does not
        // depend on the set's internal order.
        (sorting.by, sorting.alpha) = (None, true);
    }
    if sorting.keeps_order() {
        if sorting.descending {
            elements.reverse();
        }
        elements = sorting.cut(elements);
    } else {
        let by = sorting.weights().map_or(&b"#"[..], |by| by);
        need(exec, std::iter::once(by), &elements)?;
        let mut budget = ReplyBudget::of(&elements);
        let mut weighted = Vec::with_capacity(elements.len());
        for element in elements {
            let weight = lookup_value(exec, by, &element, &mut budget)?;
            weighted.push(sorting.weigh(element, weight)?);
        }
        elements = sorting.arrange(weighted);
    }
    need(exec, sorting.wanted(), &elements)?;
    let (mut out, mut budget) = (Vec::new(), ReplyBudget::of(&elements));
    for element in &elements {
        for pattern in sorting.wanted() {
            out.push(lookup_value(exec, pattern, element, &mut budget)?);
        }
    }
    let Some(store) = sorting.store() else {
        return Ok(Frame::Array(
            out.into_iter().map(|one| one.map_or(Frame::Nil, Frame::Bulk)).collect(),
        ));
    };
    let length = out.len();
    let bytes = |one: Option<Value>| one.map_or_else(Bytes::new, Bytes::from_owner);
    put(exec, store, out.into_iter().map(bytes).collect::<List>())?;
    Ok(Frame::length(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{operation::Context, value::Key};

    #[test]
    fn the_keys_of_a_pattern_are_fetched_together() {
        let mut exec = Execution::new(Context::new(1_000, 1 << 20), 7);
        for key in ["l", "w:a"] {
            exec.load(Key::from(key), None, 0);
        }
        let args = |line: &'static str| line.split(' ').map(Bytes::from).collect::<Vec<_>>();
        assert_eq!(exec.execute(&args("RPUSH l a b c")), Ok(Frame::Int(3)));
        for pattern in ["w:*", "w:*->f"] {
            let stop = exec.execute(&[args("SORT l BY"), args(pattern)].concat());
            assert_eq!(stop, Err(Stop::Fetch(vec![Key::from("w:b"), Key::from("w:c")])));
        }
    }

    #[test]
    fn patterns_above_the_limit_are_refused() {
        let parse = |bytes| {
            SortOptions::parse(&["SORT".into(), "l".into(), "GET".into(), vec![b'*'; bytes].into()])
        };
        assert!(parse(PATTERN_BYTES_MAX).is_ok() && parse(PATTERN_BYTES_MAX + 1).is_err());
    }
}
