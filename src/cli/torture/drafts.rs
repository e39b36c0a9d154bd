//! Draft workload: one client keeps renaming a list that is too large for one record.
//!
//! Each rename sends the list's pages to the replicas of a new key, as a draft. A read through any
//! node must then find the whole list under exactly one name: the new one, if the rename was
//! acknowledged. No name is used twice, so a rename with an unknown outcome may be repeated.

use super::{faults::wait, load::LoadClient};
use simpledynamo_protocol::{checker::history::Outcome, command::Reply, pages::Paging};
use std::time::Duration;
use tokio::time::Instant;

const ELEMENT_BYTES: usize = 4_000;
/// A list of more than one piece is renamed by a draft.
const ELEMENTS: usize = Paging::DEFAULT.piece_bytes / ELEMENT_BYTES + 20;

/// The pause after a rename, as a multiple of its duration, and its limits.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The attempts after the end of a run in which no rename has succeeded.
const LATE_ATTEMPTS_MAX: u32 = 10;

/// The second key keeps a delayed copy of the script from creating the list again.
const CREATE: &str = "if redis.call('SETNX', KEYS[2], 1) == 0 then return 1 end
for i = 1, ARGV[1] do redis.call('RPUSH', KEYS[1], i .. ('_'):rep(ARGV[2])) end
return 1";
const RENAME: &str = "if redis.call('EXISTS', KEYS[1]) == 1 then
  redis.call('RENAME', KEYS[1], KEYS[2])
end
return 1";
/// Returns 1 or 2 if only that key exists and has all elements, and 0 otherwise.
const LOCATE: &str = "if redis.call('EXISTS', KEYS[1], KEYS[2]) ~= 1 then return 0 end
local at = 1 + redis.call('EXISTS', KEYS[2])
local list, padding = redis.call('LRANGE', KEYS[at], 0, -1), ('_'):rep(ARGV[2])
for i, element in ipairs(list) do if element ~= i .. padding then return 0 end end
return #list == tonumber(ARGV[1]) and at or 0";

fn name(number: u64) -> String {
    format!("renamed:{number}")
}

/// Runs a script at a random node. Returns its result, if the client has received one.
async fn eval(client: &mut LoadClient, script: &str, keys: [&str; 2]) -> Option<i64> {
    client.go_to_any();
    client.connected().await.then_some(())?;
    let (elements, bytes) = (ELEMENTS.to_string(), ELEMENT_BYTES.to_string());
    match client.request(&["EVAL", script, "2", keys[0], keys[1], &elements, &bytes]).await {
        Outcome::Reply(Reply::Int(result)) => Some(result),
        _ => None,
    }
}

/// Renames the list until the run ends.
pub(super) async fn run(mut client: LoadClient) {
    let shared = client.shared();
    let (mut number, mut is_created, mut is_acknowledged, mut late) = (0, false, false, 0);
    while shared.running() || (number == 0 && shared.time_is_over() && late < LATE_ATTEMPTS_MAX) {
        late += u32::from(!shared.running());
        let (old, new) = (name(number), name(number + 1));
        if !is_created {
            is_created = eval(&mut client, CREATE, [&old, "renamed:created"]).await.is_some();
            continue;
        }
        let began = Instant::now();
        is_acknowledged |= eval(&mut client, RENAME, [&old, &new]).await.is_some();
        match check(is_acknowledged, eval(&mut client, LOCATE, [&old, &new]).await) {
            Err(rule) => return shared.events.violation(format!("{rule}: {old} to {new}")),
            Ok(true) => {
                (number, is_acknowledged) = (number + 1, false);
                shared.events.count("large lists renamed");
            }
            Ok(false) => {}
        }
        wait(&shared, (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Returns whether the result of [`LOCATE`] shows the list under its new name.
fn check(is_acknowledged: bool, located: Option<i64>) -> Result<bool, &'static str> {
    match located {
        None => Ok(false),
        Some(1) if is_acknowledged => Err("an acknowledged rename was lost"),
        Some(1) => Ok(false),
        Some(2) => Ok(true),
        Some(_) => Err("a large list is lost, doubled or damaged after its rename"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_rename_or_a_damaged_list_is_a_violation() {
        assert_eq!((check(false, Some(1)), check(true, None)), (Ok(false), Ok(false)));
        assert_eq!((check(false, Some(2)), check(true, Some(2))), (Ok(true), Ok(true)));
        assert!(check(true, Some(1)).is_err() && check(false, Some(0)).is_err());
    }
}
