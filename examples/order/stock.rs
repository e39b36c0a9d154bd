//! The stock of one item.

use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, entity};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Stock(pub(crate) u64);

#[derive(Serialize, Deserialize)]
pub(crate) struct Reserve(pub(crate) u64);
#[derive(Serialize, Deserialize)]
pub(crate) struct Restock(pub(crate) u64);

impl Handle<Reserve> for Stock {
    type Reply = ();
    fn handle(&mut self, Reserve(count): Reserve, cx: &mut Cx<Self>) {
        match self.0.checked_sub(count) {
            Some(left) => self.0 = left,
            None => cx.refuse("sold out"),
        }
    }
}

impl Handle<Restock> for Stock {
    type Reply = u64;
    fn handle(&mut self, Restock(count): Restock, _: &mut Cx<Self>) -> u64 {
        self.0 = self.0.saturating_add(count);
        self.0
    }
}

entity!(Stock as "stock": Reserve, Restock);
