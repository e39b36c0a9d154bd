//! The Redis list type. A paged list is one tree in the order of positions, with empty keys.

use super::{
    Form, Pageable,
    packed::{Packer, Unpacker},
    tree::{Element, Pager, ScanOrder, Tree, TreeResult, try_each},
};
use bytes::Bytes;
use std::{
    collections::VecDeque,
    ops::{ControlFlow, Range},
    rc::Rc,
};

#[derive(Clone, Debug, Default)]
pub struct List(Form<VecDeque<Bytes>, Tree>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    /// The order of the elements, seen from this end.
    fn order(self) -> ScanOrder {
        match self {
            ListEnd::Left => ScanOrder::Ascending,
            ListEnd::Right => ScanOrder::Descending,
        }
    }
}

fn element(value: &Bytes) -> Element {
    Element { key: Bytes::new(), value: value.clone() }
}

impl Pageable for List {
    fn open(header: Unpacker, trees: Vec<Tree>) -> Option<List> {
        let [tree] = trees.try_into().ok()?;
        header.end(List(Form::Paged(tree)))
    }

    fn trees(&self) -> Vec<&Tree> {
        self.0.paged().into_iter().collect()
    }

    fn to_paged(&self, pager: &Rc<Pager>) -> TreeResult<List> {
        let mut tree = Tree::empty(pager);
        tree.splice(0..0, self.map_all(element)?)?;
        Ok(List(Form::Paged(tree)))
    }
}

impl List {
    pub(super) fn read_from(mut from: Unpacker) -> Option<List> {
        let (count, capacity) = from.count()?;
        let mut elements = VecDeque::with_capacity(capacity);
        for _ in 0..count {
            elements.push_back(from.bytes()?);
        }
        from.end(List(Form::Packed(elements)))
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        let Form::Packed(elements) = &self.0 else { return };
        to.number(elements.len() as u64);
        for element in elements {
            to.bytes(element);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(elements) => elements.len(),
            Form::Paged(tree) => tree.len(),
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, at: usize) -> TreeResult<Option<Bytes>> {
        match &self.0 {
            Form::Packed(elements) => Ok(elements.get(at).cloned()),
            Form::Paged(tree) => Ok(tree.at(at)?.map(|element| element.value)),
        }
    }

    /// Maps the elements at those of `indexes` that exist.
    pub fn map_range<T>(
        &self,
        indexes: Range<usize>,
        mut map: impl FnMut(&Bytes) -> T,
    ) -> TreeResult<Vec<T>> {
        match &self.0 {
            Form::Packed(elements) => {
                Ok(elements.iter().skip(indexes.start).take(indexes.len()).map(map).collect())
            }
            Form::Paged(tree) => tree.map_range(indexes, |element| Ok(map(&element.value))),
        }
    }

    pub fn map_all<T>(&self, map: impl FnMut(&Bytes) -> T) -> TreeResult<Vec<T>> {
        self.map_range(0..self.len(), map)
    }

    /// Returns the indexes of the first `max` occurrences of `value`, seen from `end`, among the
    /// `examined` elements at that end.
    pub fn find(
        &self,
        value: &[u8],
        end: ListEnd,
        examined: usize,
        max: usize,
    ) -> TreeResult<Vec<usize>> {
        let mut found = Vec::new();
        let mut visit = |at: usize, other: &Bytes| {
            if *other == *value {
                found.push(at);
            }
            if found.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let indexes = end.order().first(&(0..self.len()), examined);
        match &self.0 {
            Form::Packed(elements) => {
                let mut all = indexes.clone().zip(elements.range(indexes));
                let _ = match end {
                    ListEnd::Left => all.try_for_each(|(at, other)| visit(at, other)),
                    ListEnd::Right => all.rev().try_for_each(|(at, other)| visit(at, other)),
                };
            }
            Form::Paged(tree) => {
                tree.scan(indexes, end.order(), |at, other| Ok(visit(at, &other.value)))?;
            }
        }
        Ok(found)
    }

    /// Pushes the values one after another.
    pub fn push(&mut self, end: ListEnd, values: &[Bytes]) -> TreeResult<()> {
        match (&mut self.0, end) {
            (Form::Packed(elements), ListEnd::Left) => {
                values.iter().for_each(|value| elements.push_front(value.clone()));
            }
            (Form::Packed(elements), ListEnd::Right) => elements.extend(values.iter().cloned()),
            (Form::Paged(tree), ListEnd::Left) => {
                tree.splice(0..0, values.iter().rev().map(element).collect())?;
            }
            (Form::Paged(tree), ListEnd::Right) => {
                tree.splice(tree.len()..tree.len(), values.iter().map(element).collect())?;
            }
        }
        Ok(())
    }

    /// Pops and maps up to `count` elements, the outermost first.
    pub fn pop<T>(
        &mut self,
        end: ListEnd,
        count: usize,
        mut map: impl FnMut(Bytes) -> T,
    ) -> TreeResult<Vec<T>> {
        let indexes = end.order().first(&(0..self.len()), count);
        let popped = match &mut self.0 {
            Form::Packed(elements) => elements.drain(indexes).map(map).collect(),
            Form::Paged(tree) => {
                let popped = tree.map_range(indexes.clone(), |one| Ok(map(one.value.clone())))?;
                tree.remove_range(indexes)?;
                popped
            }
        };
        Ok(end.order().arrange(popped))
    }

    /// Replaces the element at index `at`, which must exist.
    pub fn set(&mut self, at: usize, value: &Bytes) -> TreeResult<()> {
        match &mut self.0 {
            Form::Packed(elements) => {
                if let Some(slot) = elements.get_mut(at) {
                    *slot = value.clone();
                }
            }
            Form::Paged(tree) => tree.splice(at..at + 1, vec![element(value)])?,
        }
        Ok(())
    }

    /// Inserts at index `at`, or at the end if the index is larger.
    pub fn insert(&mut self, at: usize, value: &Bytes) -> TreeResult<()> {
        match &mut self.0 {
            Form::Packed(elements) => elements.insert(at.min(elements.len()), value.clone()),
            Form::Paged(tree) => tree.splice(at..at, vec![element(value)])?,
        }
        Ok(())
    }

    /// Removes all elements outside the range.
    pub fn keep(&mut self, indexes: &Range<usize>) -> TreeResult<()> {
        match &mut self.0 {
            Form::Packed(elements) => {
                elements.truncate(indexes.end);
                elements.drain(..indexes.start.min(elements.len()));
                Ok(())
            }
            Form::Paged(tree) => {
                try_each([indexes.end..tree.len(), 0..indexes.start], |cut| tree.remove_range(cut))
            }
        }
    }

    /// Removes up to `max` occurrences of `value`, starting at `end`. Returns their number.
    pub fn remove(&mut self, end: ListEnd, max: usize, value: &[u8]) -> TreeResult<usize> {
        let mut found = self.find(value, end, usize::MAX, max)?;
        if end == ListEnd::Right {
            found.reverse();
        }
        match (&mut self.0, &found[..]) {
            (_, []) => {}
            (Form::Packed(elements), [only]) => drop(elements.remove(*only)),
            (Form::Packed(elements), _) => {
                let (mut indexes, mut removed) = (0.., found.iter().copied().peekable());
                elements
                    .retain(|_| indexes.next().and_then(|at| removed.next_if_eq(&at)).is_none());
            }
            // The last run of neighbors goes first, so that the other indexes stay valid.
            (Form::Paged(tree), _) => {
                try_each(found.chunk_by(|at, next| at + 1 == *next).rev(), |run| {
                    tree.remove_range(run.first().map_or(0..0, |at| *at..at + run.len()))
                })?;
            }
        }
        Ok(found.len())
    }
}

impl FromIterator<Bytes> for List {
    fn from_iter<I: IntoIterator<Item = Bytes>>(elements: I) -> List {
        List(Form::Packed(elements.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::tree::Paging;

    /// The list in its packed and its paged form.
    fn lists(text: &'static str) -> [List; 2] {
        let list: List = text.split(' ').map(Bytes::from).collect();
        [list.clone(), list.to_paged(&Pager::detached(Paging::TINY)).unwrap()]
    }

    fn text(list: &List) -> String {
        list.map_all(|element| element.escape_ascii().to_string()).unwrap().join(" ")
    }

    #[test]
    fn list_encoding_is_stable() {
        let mut to = Packer::default();
        lists("a bc")[0].write_to(&mut to);
        assert_eq!(&*to.into_value(), b"\x02\x01a\x02bc");
    }

    #[test]
    fn remove_starts_at_the_given_end() {
        for (end, max, left, count) in [
            (ListEnd::Left, 1, "b a a", 1),
            (ListEnd::Right, 1, "a b a", 1),
            (ListEnd::Right, 2, "a b", 2),
            (ListEnd::Left, usize::MAX, "b", 3),
        ] {
            for mut some in lists("a b a a") {
                assert_eq!(some.remove(end, max, b"a"), Ok(count));
                assert_eq!(text(&some), left, "{end:?} {max}");
            }
        }
    }

    #[test]
    fn keep_removes_elements_outside_the_range() {
        for (indexes, left) in [(0..2, "a b"), (1..4, "b c d"), (3..9, "d")] {
            for mut some in lists("a b c d") {
                some.keep(&indexes).unwrap();
                assert_eq!(text(&some), left);
            }
        }
    }
}
