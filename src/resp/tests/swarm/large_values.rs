//! The workload of strings and elements in chunks. With tiny pages, a few kilobytes are large.
//!
//! Each key has one writer, which knows its contents. After an unknown outcome it takes a new key.

use super::{
    SwarmClients,
    servers::{is_failure, is_refusal},
};
use futures::{
    future::{FutureExt, LocalBoxFuture},
    join,
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

struct LargeValues {
    clients: Rc<SwarmClients>,
    /// The reply that each read must get.
    expected: RefCell<BTreeMap<String, String>>,
}

pub(super) fn workload(clients: Rc<SwarmClients>) -> [LocalBoxFuture<'static, ()>; 3] {
    let values = Rc::new(LargeValues { clients, expected: RefCell::default() });
    let healed = Rc::clone(&values);
    let work = async move {
        let clients = &values.clients;
        join!(
            clients.repeat("string", async |number| values.change_string(number).await),
            clients.repeat("list", async |number| values.change_list(number).await),
        );
    };
    let check = async move {
        for (read, expected) in healed.expected.take() {
            assert!(healed.clients.insist(0, &read).await == expected, "{read}");
        }
    };
    [async {}.boxed_local(), work.boxed_local(), check.boxed_local()]
}

impl LargeValues {
    fn text(&self, bytes: usize) -> String {
        (0..bytes / 10).map(|_| format!("{:09},", self.clients.below(1_000_000_000))).collect()
    }

    async fn write(&self, command: &str, read: &str, expected: &str) -> Option<()> {
        let reply = self.clients.connect()?.ask(command).await;
        if reply.as_deref().is_some_and(is_refusal) {
            return None;
        }
        self.expected.borrow_mut().remove(read);
        let reply = reply.filter(|reply| !is_failure(reply))?;
        assert!(!reply.starts_with('-'), "{command:.30}: {reply}");
        self.expected.borrow_mut().insert(read.to_owned(), expected.to_owned());
        assert!(self.clients.call(0, read).await? == expected, "{read} after {command:.30}");
        Some(())
    }

    async fn change_string(&self, number: u64) -> Option<()> {
        let read = format!("GET string:{number}");
        let mut value = self.text(2_200);
        self.write(&format!("APPEND string:{number} {value}"), &read, &value).await?;
        let patch = self.text(200);
        value.replace_range(900..1_100, &patch);
        self.write(&format!("SETRANGE string:{number} 900 {patch}"), &read, &value).await?;
        self.write(
            &format!("COPY string:{number} copy:{number}"),
            &format!("MGET copy:{number} none"),
            &value,
        )
        .await
    }

    async fn change_list(&self, number: u64) -> Option<()> {
        let read = format!("LRANGE list:{number} 0 -1");
        let [first, second] = [2_200, 2_300].map(|bytes| self.text(bytes));
        self.write(
            &format!("RPUSH list:{number} {first} {second}"),
            &read,
            &format!("{first} {second}"),
        )
        .await?;
        self.write(&format!("LSET list:{number} 0 small"), &read, &format!("small {second}")).await
    }
}
