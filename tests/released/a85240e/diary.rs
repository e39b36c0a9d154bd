//! The entity type that wrote the archives of this directory.

use serde::{Deserialize, Serialize};
use simpledynamo::{Answer, Cx, Handle, entity};
use std::time::Duration;

/// postcard cannot read a tagged enum, so this state is stored as MessagePack.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
pub(crate) enum Diary {
    #[default]
    Empty,
    Written {
        notes: Vec<String>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Do {
    Note(String),
    /// Panics while the diary is empty.
    Continue(String),
    Send(String, Box<Do>),
    Ask(String, Box<Do>),
    Repeat(Box<Do>),
    Cancel,
    Job(String),
}

type Answered = Answer<Diary, Do>;

impl Diary {
    pub(crate) fn notes(&self) -> &[String] {
        match self {
            Diary::Empty => &[],
            Diary::Written { notes } => notes,
        }
    }

    fn add(&mut self, note: String) {
        *self = Diary::Written { notes: [self.notes(), &[note]].concat() };
    }
}

impl Handle<Do> for Diary {
    type Reply = usize;
    fn handle(&mut self, message: Do, cx: &mut Cx<Self>) -> usize {
        match message {
            Do::Continue(_) if *self == Diary::Empty => panic!("the diary is empty"),
            Do::Note(note) | Do::Continue(note) => self.add(note),
            Do::Send(to, message) => cx.send::<Diary, _>(&to, *message),
            Do::Ask(to, message) => cx.ask::<Diary, _>(&to, *message),
            Do::Repeat(message) => cx.repeat_timer("tick", Duration::from_millis(500), *message),
            Do::Cancel => cx.cancel_timer("tick"),
            Do::Job(note) => cx.job("note", note),
        }
        self.notes().len()
    }
}

impl Handle<Answered> for Diary {
    type Reply = ();
    fn handle(&mut self, Answer { from, message, reply }: Answered, _: &mut Cx<Self>) {
        self.add(format!("{from} {message:?} {}", reply.is_ok()));
    }
}

entity!(Diary as "diary": Do, Answered);
