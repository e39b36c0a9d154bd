//! The reads of `WATCH`.

use super::Executor;
use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    frame::Frame,
    operation::{Command, TypedCommand},
    value::{Key, database::Database, intent},
};
use simpledynamo_protocol::outcome::Outcome;

impl Executor {
    /// Reads the current versions of keys, which `EXEC` later compares.
    pub(crate) async fn read_for_watch(&self, names: &[Bytes]) -> Outcome<Vec<WatchedKey>> {
        let (transactions, keep) = (&self.shared.transactions, self.tracker.keep.get());
        let keys: Vec<Key> = names.iter().map(|name| self.database.key(name)).collect();
        let mut read = transactions.read(keys.clone(), keep).await?;
        // Delete expired values and fields first, or their later deletion would count as a change.
        let wall = self.shared.context().wall;
        let mut expired = Vec::new();
        for (key, (datum, _)) in &read {
            let command = match datum {
                Some(datum) if datum.expired(wall) => Command::Exists,
                Some(datum) if datum.has_due_fields(wall) => {
                    let args = ["HLEN".into(), Bytes::copy_from_slice(Database::of(key).1)];
                    Command::Call(TypedCommand::new(&args, 0))
                }
                _ => continue,
            };
            // `HLEN` finds another type if the key has been replaced meanwhile.
            let reply = self.commands.execute_on_key(key, command).await?;
            if !reply.is_wrong_type()
                && let Frame::Error(text) = reply
            {
                return Err(text.into());
            }
            expired.push(key.clone());
        }
        read.extend(transactions.read(expired, keep).await?);
        let watched = |(name, key): (&Bytes, Key)| {
            let (datum, version) = read.remove(&key).unwrap_or_default();
            let version = intent::fingerprint(datum.as_ref(), version);
            WatchedKey { database: Some(self.database), key: name.clone(), version }
        };
        Ok(names.iter().zip(keys).map(watched).collect())
    }
}
