//! The workload for the [pipeline checker](simpledynamo_protocol::checker::pipelines).

use super::Rng;
use simpledynamo_data::{
    operation::{Command, Condition, Expiry},
    value::Key,
};

pub type Commands = Vec<(Key, Command)>;

/// The number of clients in a round.
pub const CLIENTS: usize = 3;

/// Draws the pipelines of each client for one round, on keys that no other round has. The clients
/// must run at the same time: two write, and one reads their keys in the opposite order.
pub fn draw_round(round: u64, rng: &mut Rng) -> [Vec<Commands>; CLIENTS] {
    let key = |name: String| Key::from(&*format!("pipeline:{round}:{name}"));
    let [first, second] = [0, 1].map(|writer| {
        // Plain `SET`s alone make a blind batch.
        let kinds = 1 + 3 * rng.below(2);
        let length = 2 + rng.below(11);
        let command = |index| match rng.below(kinds) {
            0 | 1 => {
                let set = Command::Set {
                    value: "1".into(),
                    condition: Condition::Always,
                    expiry: Expiry::Clear,
                    get: false,
                };
                (key(format!("{writer}.{index}")), set)
            }
            2 => (key(format!("counter{}", rng.below(4))), Command::IncrBy(1)),
            _ => (key(format!("{}.{}", 1 - writer, rng.below(length))), Command::Get),
        };
        (0..length).map(command).collect::<Commands>()
    });
    let reads = [&first, &second, &first, &second].map(|written| {
        // `GET`s alone make a snapshot.
        let has_only_gets = rng.below(2) == 0;
        let read = |(key, command): &(Key, Command)| {
            let is_get = has_only_gets || *command == Command::IncrBy(1);
            (key.clone(), if is_get { Command::Get } else { Command::StrLen })
        };
        written.iter().rev().map(read).collect()
    });
    [vec![first], vec![second], reads.into()]
}
