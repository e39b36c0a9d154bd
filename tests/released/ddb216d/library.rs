//! The entity of the archives with tables.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Loaded, Look, Table, entity};
use std::time::Duration;

const BOOKS: Table<(String, i32), Book> = Table::new("books");
const NOTES: Table<u64, String> = Table::new("notes").version(3, |_, _| None);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Book {
    pub(crate) title: String,
    pub(crate) lent_to: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Library {
    notes: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Shelve(pub(crate) String, pub(crate) i32, pub(crate) Book);
/// Adds so many notes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Note(pub(crate) u64);
/// Adds a note after so many milliseconds.
#[derive(Serialize, Deserialize)]
pub(crate) struct Remind(pub(crate) u64);
#[derive(Serialize, Deserialize)]
pub(crate) struct Books;
/// Counts the notes that have their proper text.
#[derive(Serialize, Deserialize)]
pub(crate) struct Notes;

fn note(number: u64) -> String {
    format!("{number:->500}")
}

impl Handle<Shelve> for Library {
    type Reply = ();
    fn handle(&mut self, Shelve(author, year, book): Shelve, cx: &mut Cx<Self>) {
        cx.table(BOOKS).put((author, year), book);
    }
}

impl Handle<Note> for Library {
    type Reply = ();
    fn handle(&mut self, Note(count): Note, cx: &mut Cx<Self>) {
        (self.notes..self.notes + count).for_each(|it| cx.table(NOTES).put(it, note(it)));
        self.notes += count;
    }
}

impl Handle<Remind> for Library {
    type Reply = ();
    fn handle(&mut self, Remind(millis): Remind, cx: &mut Cx<Self>) {
        cx.after(Duration::from_millis(millis), Note(1));
    }
}

impl Look<Books> for Library {
    type Reply = Vec<((String, i32), Book)>;
    fn try_look(&self, _: Books, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        cx.table(BOOKS).range(.., 100)
    }
}

impl Look<Notes> for Library {
    type Reply = usize;
    fn try_look(&self, _: Notes, cx: &Cx<Self>) -> Loaded<usize> {
        let notes = cx.table(NOTES).range(.., 10_000)?;
        Ok(notes.iter().filter(|(number, text)| *text == note(*number)).count())
    }
}

entity!(Library as "library": Shelve, Note, Remind, Books, Notes);
