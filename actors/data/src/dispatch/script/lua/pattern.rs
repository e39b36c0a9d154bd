//! Lua's patterns (reference manual 5.1, section 5.4.1), matched by backtracking within the
//! script's budget.
//!
//! Lua's own matcher cannot be interrupted, and it recurses once for each item of a pattern. Here a
//! pattern is parsed into a list of items, and the open choices are kept on the heap, at most one
//! for each item.
//!
//! As in Lua 5.1, a pattern ends at a zero byte, and a malformed item is an error only when a match
//! reaches it.

use super::budget::Budget;
use std::ops::Range;

const CAPTURES_MAX: usize = 32;
/// Steps are charged to the budget in batches of this size.
const BATCH_STEPS: usize = 1_024;

#[derive(Debug)]
pub(super) enum MatchError {
    /// Lua's message for an invalid pattern.
    Malformed(&'static str),
    Halted(mlua::Error),
}

impl From<mlua::Error> for MatchError {
    fn from(error: mlua::Error) -> MatchError {
        MatchError::Halted(error)
    }
}

/// A set of bytes as two bitmaps: one for the bytes below 128, and one for the rest.
#[derive(Clone, Copy)]
struct ByteSet(u128, u128);

impl ByteSet {
    const EMPTY: ByteSet = ByteSet(0, 0);

    const fn range(low: u8, high: u8) -> ByteSet {
        /// Returns the set of all bytes below `end`.
        const fn below(end: u32) -> ByteSet {
            match end {
                0..128 => ByteSet((1 << end) - 1, 0),
                128..256 => ByteSet(u128::MAX, (1 << (end - 128)) - 1),
                _ => ByteSet(u128::MAX, u128::MAX),
            }
        }
        below(high as u32 + 1).without(below(low as u32))
    }

    const fn of(byte: u8) -> ByteSet {
        ByteSet::range(byte, byte)
    }

    const fn with(self, other: ByteSet) -> ByteSet {
        ByteSet(self.0 | other.0, self.1 | other.1)
    }

    const fn without(self, other: ByteSet) -> ByteSet {
        ByteSet(self.0 & !other.0, self.1 & !other.1)
    }

    const fn complement(self) -> ByteSet {
        ByteSet(!self.0, !self.1)
    }

    fn has(&self, byte: u8) -> bool {
        (if byte < 128 { self.0 } else { self.1 }) >> (byte & 127) & 1 == 1
    }

    /// Returns the set that `%letter` stands for, in the C locale.
    fn escaped(letter: u8) -> ByteSet {
        const DIGITS: ByteSet = ByteSet::range(b'0', b'9');
        const LOWER: ByteSet = ByteSet::range(b'a', b'z');
        const UPPER: ByteSet = ByteSet::range(b'A', b'Z');
        const ALPHANUMERIC: ByteSet = DIGITS.with(LOWER).with(UPPER);
        let class = match letter.to_ascii_lowercase() {
            b'a' => LOWER.with(UPPER),
            b'c' => ByteSet::range(0, 0x1f).with(ByteSet::of(0x7f)),
            b'd' => DIGITS,
            b'l' => LOWER,
            b'p' => ByteSet::range(b'!', b'~').without(ALPHANUMERIC),
            b's' => ByteSet::range(b'\t', b'\r').with(ByteSet::of(b' ')),
            b'u' => UPPER,
            b'w' => ALPHANUMERIC,
            b'x' => DIGITS.with(ByteSet::range(b'a', b'f')).with(ByteSet::range(b'A', b'F')),
            b'z' => ByteSet::of(0),
            _ => return ByteSet::of(letter),
        };
        if letter.is_ascii_uppercase() { class.complement() } else { class }
    }

    /// Parses a set after its `[`. Returns the set and the text after its `]`.
    fn bracketed(text: &[u8]) -> Result<(ByteSet, &[u8]), &'static str> {
        let (negated, text) = text.strip_prefix(b"^").map_or((false, text), |text| (true, text));
        let mut end = 0;
        // The first byte is a member even if it is `]`.
        while end == 0 || text.get(end) != Some(&b']') {
            end += if *text.get(end).ok_or("malformed pattern (missing ']')")? == b'%' {
                2
            } else {
                1
            };
        }
        let (mut members, rest) = text.split_at(end);
        let mut set = ByteSet::EMPTY;
        loop {
            let more;
            (more, members) = match members {
                [] => break,
                [b'%', letter, tail @ ..] => (ByteSet::escaped(*letter), tail),
                // The set's text can end in a lone `%`, as in `[a-%%]`. Lua reads that `%` as an
                // escape of the closing `]`, so `]` becomes a member.
                [b'%'] => (ByteSet::of(b']'), &[][..]),
                [low, b'-', high, tail @ ..] => (ByteSet::range(*low, *high), tail),
                [byte, tail @ ..] => (ByteSet::of(*byte), tail),
            };
            set = set.with(more);
        }
        Ok((if negated { set.complement() } else { set }, rest.get(1..).unwrap_or_default()))
    }
}

enum PatternItem {
    One(ByteSet),
    /// Between `min` and `max` bytes, as many as possible.
    Greedy {
        set: ByteSet,
        min: usize,
        max: usize,
    },
    /// As few bytes as possible.
    Lazy(ByteSet),
    /// The start of the capture with this index.
    Open(usize),
    Close(usize),
    BackReference(usize),
    Balanced(u8, u8),
    Frontier(ByteSet),
    End,
    Malformed(&'static str),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CaptureKind {
    Unfinished,
    Text,
    Position,
}

pub(super) enum Capture<'a> {
    Text(&'a [u8]),
    /// The result of a position capture `()`, counted from 1.
    Position(usize),
}

/// A repetition that can still match another length.
struct ChoicePoint {
    item: usize,
    /// Where the repetition ends now.
    end: usize,
    /// The earliest end of a greedy repetition.
    floor: usize,
}

/// A pattern, applied to one subject.
pub(super) struct Matcher<'a> {
    subject: &'a [u8],
    budget: &'a Budget,
    items: Vec<PatternItem>,
    /// The kind and span of each capture. Patterns have no alternation, so a match sets them all.
    captures: Vec<(CaptureKind, Range<usize>)>,
    choices: Vec<ChoicePoint>,
    /// Steps taken since the budget was last charged.
    steps: usize,
}

pub(super) fn until_zero(pattern: &[u8]) -> &[u8] {
    memchr::memchr(0, pattern).and_then(|end| pattern.get(..end)).unwrap_or(pattern)
}

impl<'a> Matcher<'a> {
    /// Parses a pattern. The caller handles a leading `^`.
    pub(super) fn new(
        subject: &'a [u8],
        pattern: &[u8],
        budget: &'a Budget,
    ) -> mlua::Result<Matcher<'a>> {
        let mut rest = until_zero(pattern);
        budget.spend(2 * rest.len() as u64)?;
        budget.fit(rest.len() * (size_of::<PatternItem>() + size_of::<ChoicePoint>()))?;
        let items = Vec::with_capacity(rest.len());
        let mut matcher =
            Matcher { subject, budget, items, captures: Vec::new(), choices: Vec::new(), steps: 0 };
        while !rest.is_empty() {
            let item;
            (item, rest) =
                matcher.parse(rest).unwrap_or_else(|reason| (PatternItem::Malformed(reason), &[]));
            matcher.items.push(item);
        }
        Ok(matcher)
    }

    /// Parses one item. Returns it and the text after it.
    fn parse<'p>(&mut self, text: &'p [u8]) -> Result<(PatternItem, &'p [u8]), &'static str> {
        let (set, rest) = match text {
            [b'(', b')', rest @ ..] => return Ok((self.open(CaptureKind::Position)?, rest)),
            [b'(', rest @ ..] => return Ok((self.open(CaptureKind::Unfinished)?, rest)),
            [b')', rest @ ..] => return Ok((self.close()?, rest)),
            [] | [b'$'] => return Ok((PatternItem::End, &[])),
            [b'%'] => return Err("malformed pattern (ends with '%')"),
            [b'%', b'b', open, close, rest @ ..] => {
                return Ok((PatternItem::Balanced(*open, *close), rest));
            }
            [b'%', b'b', ..] => return Err("unbalanced pattern"),
            [b'%', b'f', b'[', rest @ ..] => {
                return ByteSet::bracketed(rest)
                    .map(|(set, rest)| (PatternItem::Frontier(set), rest));
            }
            [b'%', b'f', ..] => return Err("missing '[' after '%f' in pattern"),
            [b'%', digit @ b'0'..=b'9', rest @ ..] => {
                let index = usize::from(digit.wrapping_sub(b'1'));
                return match self.captures.get(index) {
                    None | Some((CaptureKind::Unfinished, _)) => Err("invalid capture index"),
                    Some(_) => Ok((PatternItem::BackReference(index), rest)),
                };
            }
            [b'%', letter, rest @ ..] => (ByteSet::escaped(*letter), rest),
            [b'[', rest @ ..] => ByteSet::bracketed(rest)?,
            [b'.', rest @ ..] => (ByteSet::EMPTY.complement(), rest),
            [byte, rest @ ..] => (ByteSet::of(*byte), rest),
        };
        Ok(match rest {
            [b'?', rest @ ..] => (PatternItem::Greedy { set, min: 0, max: 1 }, rest),
            [b'*', rest @ ..] => (PatternItem::Greedy { set, min: 0, max: usize::MAX }, rest),
            [b'+', rest @ ..] => (PatternItem::Greedy { set, min: 1, max: usize::MAX }, rest),
            [b'-', rest @ ..] => (PatternItem::Lazy(set), rest),
            _ => (PatternItem::One(set), rest),
        })
    }

    fn open(&mut self, kind: CaptureKind) -> Result<PatternItem, &'static str> {
        if self.captures.len() == CAPTURES_MAX {
            return Err("too many captures");
        }
        self.captures.push((kind, 0..0));
        Ok(PatternItem::Open(self.captures.len() - 1))
    }

    fn close(&mut self) -> Result<PatternItem, &'static str> {
        let open = self
            .captures
            .iter_mut()
            .enumerate()
            .rfind(|(_, (kind, _))| *kind == CaptureKind::Unfinished);
        let (index, (kind, _)) = open.ok_or("invalid pattern capture")?;
        *kind = CaptureKind::Text;
        Ok(PatternItem::Close(index))
    }

    /// Finds the first match at or after `from`. An `anchored` match must start exactly at `from`.
    pub(super) fn find(
        &mut self,
        from: usize,
        anchored: bool,
    ) -> Result<Option<Range<usize>>, MatchError> {
        let last = if anchored { from.min(self.subject.len()) } else { self.subject.len() };
        let mut found = None;
        for start in from..=last {
            if let Some(end) = self.match_at(start)? {
                found = Some(start..end);
                break;
            }
        }
        self.budget.spend(std::mem::take(&mut self.steps) as u64)?;
        Ok(found)
    }

    /// Matches the pattern at `start`, and returns the end of the match.
    fn match_at(&mut self, start: usize) -> Result<Option<usize>, MatchError> {
        self.choices.clear();
        let (mut item, mut at) = (0, start);
        while item < self.items.len() {
            self.steps += 1;
            if self.steps >= BATCH_STEPS {
                self.budget.spend(std::mem::take(&mut self.steps) as u64)?;
            }
            let next = self.advance(item, at)?.map(|end| (item + 1, end));
            let Some(next) = next.or_else(|| self.backtrack()) else { return Ok(None) };
            (item, at) = next;
        }
        Ok(Some(at))
    }

    /// Matches one item at position `at`, and returns the position after it.
    fn advance(&mut self, item: usize, at: usize) -> Result<Option<usize>, MatchError> {
        let rest = self.subject.get(at..).unwrap_or_default();
        let Some(current) = self.items.get(item) else { return Ok(None) };
        Ok(match current {
            PatternItem::One(set) => rest.first().filter(|byte| set.has(**byte)).map(|_| at + 1),
            PatternItem::Greedy { set, min, max } => {
                let count = rest.iter().take(*max).take_while(|byte| set.has(**byte)).count();
                self.steps += count / 2;
                if count > *min {
                    self.choices.push(ChoicePoint { item, end: at + count, floor: at + min });
                }
                (count >= *min).then_some(at + count)
            }
            PatternItem::Lazy(_) => {
                self.choices.push(ChoicePoint { item, end: at, floor: at });
                Some(at)
            }
            PatternItem::Open(index) => self.captures.get_mut(*index).map(|(_, span)| {
                span.start = at;
                at
            }),
            PatternItem::Close(index) => self.captures.get_mut(*index).map(|(_, span)| {
                span.end = at;
                at
            }),
            PatternItem::BackReference(index) => match self.capture(*index)? {
                Capture::Text(text) => {
                    self.steps += text.len() / 16;
                    rest.starts_with(text).then_some(at + text.len())
                }
                Capture::Position(_) => None,
            },
            PatternItem::Balanced(open, close) if rest.first() == Some(open) => {
                let mut depth = 1_usize;
                let inner = rest.iter().skip(1).position(|byte| {
                    depth =
                        if byte == close { depth - 1 } else { depth + usize::from(byte == open) };
                    depth == 0
                });
                self.steps += inner.unwrap_or(rest.len()) / 2;
                inner.map(|inner| at + inner + 2)
            }
            PatternItem::Balanced(..) => None,
            PatternItem::Frontier(set) => {
                let previous = at.checked_sub(1).and_then(|before| self.subject.get(before));
                let has = |byte: Option<&u8>| set.has(byte.copied().unwrap_or(0));
                (!has(previous) && has(rest.first())).then_some(at)
            }
            PatternItem::End => rest.is_empty().then_some(at),
            PatternItem::Malformed(reason) => return Err(MatchError::Malformed(reason)),
        })
    }

    /// Retries the last repetition that has an untried length. Returns the next item and position.
    fn backtrack(&mut self) -> Option<(usize, usize)> {
        loop {
            let choice = self.choices.last_mut()?;
            let end = match self.items.get(choice.item)? {
                PatternItem::Lazy(set) => self
                    .subject
                    .get(choice.end)
                    .filter(|byte| set.has(**byte))
                    .map(|_| choice.end + 1),
                _ => (choice.end > choice.floor).then(|| choice.end - 1),
            };
            if let Some(end) = end {
                choice.end = end;
                return Some((choice.item + 1, end));
            }
            self.choices.pop();
        }
    }

    pub(super) fn capture_count(&self) -> usize {
        self.captures.len()
    }

    /// Returns capture number `index`, counted from 0, of the last match.
    pub(super) fn capture(&self, index: usize) -> Result<Capture<'a>, MatchError> {
        match self.captures.get(index) {
            None => Err(MatchError::Malformed("invalid capture index")),
            Some((CaptureKind::Unfinished, _)) => Err(MatchError::Malformed("unfinished capture")),
            Some((CaptureKind::Position, span)) => Ok(Capture::Position(span.start + 1)),
            Some((CaptureKind::Text, span)) => Ok(Capture::Text(self.text(span.clone()))),
        }
    }

    pub(super) fn text(&self, span: Range<usize>) -> &'a [u8] {
        self.subject.get(span).unwrap_or_default()
    }
}
