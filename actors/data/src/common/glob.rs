//! Glob patterns, as in `KEYS`, `SCAN` and `CONFIG GET`: `*`, `?`, `[a-z]`, `[^a]`, and `\` to
//! escape a byte.
//!
//! Matching backtracks only to the last `*`, which is fast for ordinary patterns. The worst case is
//! the product of both lengths, so a [`Matcher`] counts its steps. When they exceed the cost of
//! compiling the pattern, it switches to a bit-parallel automaton (Shift-And), which takes one step
//! per text byte and 64 pattern elements.

use crate::common::args::Failure;

/// The longest pattern that a client may send.
pub const PATTERN_BYTES_MAX: usize = 4_096;
/// Backtracking steps allowed per byte of text.
const STEPS_PER_BYTE: usize = 8;

pub fn check_length(bytes: usize) -> Result<(), Failure> {
    if bytes > PATTERN_BYTES_MAX {
        return Err(format!("ERR pattern longer than {PATTERN_BYTES_MAX} bytes").into());
    }
    Ok(())
}

/// Whether all of `text` matches `pattern`; `fold` ignores ASCII case.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8], fold: bool) -> bool {
    Matcher::new(pattern, fold).matches(text)
}

/// Matches one pattern against many texts.
#[derive(Debug)]
pub struct Matcher<'a> {
    pattern: &'a [u8],
    fold: bool,
    steps: usize,
    /// The step count at which the matcher switches to the automaton.
    steps_max: usize,
    automaton: Option<Automaton>,
}

impl<'a> Matcher<'a> {
    /// Creates a matcher, which ignores ASCII case if `fold` is set.
    #[must_use]
    pub fn new(pattern: &'a [u8], fold: bool) -> Matcher<'a> {
        Matcher { pattern, fold, steps: 0, steps_max: 256 * pattern.len(), automaton: None }
    }

    /// The work of all matches so far, in steps of about a nanosecond.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.steps
    }

    pub fn matches(&mut self, text: &[u8]) -> bool {
        self.steps_max += STEPS_PER_BYTE * (text.len() + 1);
        if self.automaton.is_none()
            && let Some(matches) = self.backtrack(text)
        {
            return matches;
        }
        let automaton =
            self.automaton.get_or_insert_with(|| Automaton::new(self.pattern, self.fold));
        self.steps += automaton.stars.len() * (text.len() + 1);
        automaton.matches(text)
    }

    /// Matches `text` by backtracking. Returns `None` if the step limit is reached first.
    fn backtrack(&mut self, text: &[u8]) -> Option<bool> {
        let (mut rest, mut left) = (self.pattern, text);
        let mut star: Option<(&[u8], &[u8])> = None;
        while self.steps < self.steps_max {
            self.steps += 1;
            match (rest, left) {
                ([b'*'], _) | ([], []) => return Some(true),
                ([b'*', after @ ..], _) => {
                    star = Some((after, left));
                    rest = after;
                    continue;
                }
                ([_, ..], [byte, after @ ..]) => {
                    let (accepts, next) = step(rest, *byte, self.fold);
                    self.steps += rest.len() - next.len();
                    if accepts {
                        (rest, left) = (next, after);
                        continue;
                    }
                }
                _ => {}
            }
            // On a mismatch, the last star consumes one more byte.
            let Some((after, [_, shorter @ ..])) = star else { return Some(false) };
            star = Some((after, shorter));
            (rest, left) = (after, shorter);
        }
        None
    }
}

/// A compiled pattern. State `n` means that the first `n` elements other than `*` have matched.
#[derive(Debug)]
struct Automaton {
    /// For each input byte, the bit set of the states to which that byte can advance.
    entered_by: Vec<Vec<u64>>,
    /// The states that are followed by a star, and so stay active on any byte.
    stars: Vec<u64>,
    accepting: usize,
}

impl Automaton {
    fn new(pattern: &[u8], fold: bool) -> Automaton {
        let none = vec![0; pattern.len() / 64 + 1];
        let (mut entered_by, mut stars) = (vec![none.clone(); 256], none);
        let add = |states: &mut Vec<u64>, state: usize| {
            if let Some(word) = states.get_mut(state / 64) {
                *word |= 1 << (state % 64);
            }
        };
        let (mut rest, mut state) = (pattern, 0);
        while let [first, after @ ..] = rest {
            if *first == b'*' {
                add(&mut stars, state);
                rest = after;
                continue;
            }
            state += 1;
            for (byte, states) in (0..=u8::MAX).zip(&mut entered_by) {
                if step(rest, byte, fold).0 {
                    add(states, state);
                }
            }
            rest = step(rest, 0, fold).1;
        }
        stars.truncate(state / 64 + 1);
        Automaton { entered_by, stars, accepting: state }
    }

    fn matches(&self, text: &[u8]) -> bool {
        if text.len() < self.accepting {
            return false;
        }
        let mut states: Vec<u64> = (0..self.stars.len()).map(|word| u64::from(word == 0)).collect();
        for entered in text.iter().filter_map(|byte| self.entered_by.get(usize::from(*byte))) {
            let mut carry = 0;
            for ((word, entered), stars) in states.iter_mut().zip(entered).zip(&self.stars) {
                (*word, carry) = ((*word << 1 | carry) & entered | *word & stars, *word >> 63);
            }
        }
        states.last().is_some_and(|word| word >> (self.accepting % 64) & 1 == 1)
    }
}

/// Tests `byte` against the pattern's first element. Also returns the rest of the pattern.
fn step(pattern: &[u8], byte: u8, fold: bool) -> (bool, &[u8]) {
    match pattern {
        [] => (false, pattern),
        [b'?', rest @ ..] => (true, rest),
        [b'[', class @ ..] => in_class(class, byte, fold),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (same(*literal, byte, fold), rest),
    }
}

/// [`step`] for a character class. An unterminated class extends to the end of the pattern.
fn in_class(class: &[u8], byte: u8, fold: bool) -> (bool, &[u8]) {
    let (negated, mut class) = match class {
        [b'^', class @ ..] => (true, class),
        class => (false, class),
    };
    let folded = |byte: u8| if fold { byte.to_ascii_lowercase() } else { byte };
    let mut found = false;
    loop {
        match class {
            [] => return (found != negated, class),
            [b']', rest @ ..] => return (found != negated, rest),
            [b'\\', literal, rest @ ..] => {
                found |= same(*literal, byte, fold);
                class = rest;
            }
            [from, b'-', to, rest @ ..] => {
                let (low, high) = (folded(*from.min(to)), folded(*from.max(to)));
                found |= (low..=high).contains(&folded(byte));
                class = rest;
            }
            [literal, rest @ ..] => {
                found |= same(*literal, byte, fold);
                class = rest;
            }
        }
    }
}

fn same(a: u8, b: u8, fold: bool) -> bool {
    a == b || (fold && a.eq_ignore_ascii_case(&b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::select};

    #[test]
    fn patterns_match_as_documented() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("*", "anything", true),
            ("", "", true),
            ("", "a", false),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h[b-a]llo", "hallo", true),
            ("h[a-b]llo", "hcllo", false),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("[\\]]", "]", true),
            ("*a*b*c", "xxaxxbxxc", true),
            ("*a*b*c", "xxaxxbxx", false),
            ("a*", "ba", false),
            ("a**b", "ab", true),
            ("[a", "a", true),
            ("a\\", "a\\", true),
        ] {
            assert_eq!(
                matches(pattern.as_bytes(), text.as_bytes(), false),
                expected,
                "{pattern} {text}"
            );
        }
        assert!(matches(b"MAX*", b"maxmemory", true));
        assert!(!matches(b"MAX*", b"maxmemory", false));
    }

    #[test]
    fn the_steps_do_not_grow_with_the_product_of_the_lengths() {
        let long = "a".repeat(1_000);
        for pattern in [format!("*{long}b"), format!("*[{long}]b"), "*a".repeat(500) + "b"] {
            for (texts, length) in [(1, 20_000), (4_000, 5)] {
                let mut matcher = Matcher::new(pattern.as_bytes(), false);
                assert!((0..texts).all(|_| !matcher.matches(&vec![b'a'; length])));
                assert!(matcher.steps() < 1_000_000, "{} steps", matcher.steps());
                assert!(matcher.matches(format!("{long}b").as_bytes()));
            }
        }
    }

    proptest! {
        #[test]
        fn the_automaton_agrees_with_backtracking(
            prefix in select(vec![0, 0, 62, 127]),
            pattern in vec(prop_oneof![9 => select(&b"aabB***??[]^-\\"[..]), 1 => any::<u8>()], 0..7),
            texts in vec(vec(select(&b"aabA]-\\"[..]), 0..6), 20),
            fold: bool,
        ) {
            let pattern = [vec![b'a'; prefix], pattern].concat();
            let automaton = Automaton::new(&pattern, fold);
            for text in texts {
                let text = [vec![b'a'; prefix], text].concat();
                let mut unlimited = Matcher { steps_max: usize::MAX, ..Matcher::new(&pattern, fold) };
                prop_assert_eq!(Some(automaton.matches(&text)), unlimited.backtrack(&text));
            }
        }
    }
}
