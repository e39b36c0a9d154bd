//! The `scripts` fault: hostile scripts among the ordinary ones.
//!
//! Each script writes a key and then exceeds a limit. It must end with an error, and an ordinary
//! script must not find the write afterwards.

use super::{faults::wait, load::LoadClient};
use crate::processes::fleet::WAIT_TIMEOUT;
use simpledynamo_protocol::{checker::history::Outcome, command::Reply};
use tokio::time::Instant;

/// Lua scripts that would each take minutes or gigabytes without the script limits.
const HOSTILE: [&str; 10] = [
    "redis.call('RPUSH', KEYS[2], unpack({('x'):rep(3000):byte(1, -1)}))
     while true do redis.call('LRANGE', KEYS[2], 0, -1) end",
    "xpcall(function() while true do end end, function() while true do end end)",
    "local function part() for _ = 1, 8000 do end end for _ = 1, 1e6 do coroutine.wrap(part)() end",
    "return ((' '):rep(6e5) .. 'x'):gsub('%s+$', '')",
    "return ('a'):rep(200):find('.-.-.-.-.-.-.-b')",
    "local t = {} t[1] = t t[2] = t return t",
    "local s, t = ('x'):rep(1e6), {} for i = 1, 1000 do t[i] = s end return t",
    "local s, t = ('x'):rep(1e6), {} for i = 1, 1000 do t[i] = s .. i end",
    "pcall(string.rep, 'x', 1e9)",
    "while true do end",
];

/// The pause after a script, as a multiple of its duration. A script occupies a whole core.
const PAUSE_FACTOR: u32 = 3;

/// Sends one script at a time until the run ends.
pub(super) async fn run(mut client: LoadClient) {
    let shared = client.shared();
    let first = usize::try_from(client.below(HOSTILE.len() as u64)).unwrap_or(0);
    let mut rejected = false;
    for (round, body) in HOSTILE.iter().cycle().skip(first).enumerate() {
        client.go_to_any();
        // Continue past the end of a short run if faults have interrupted every script so far.
        let retry = !rejected && round < HOSTILE.len() && shared.time_is_over();
        if !(shared.running() || retry) || !client.connected().await {
            return;
        }
        let (key, list) = (format!("hostile:{round}"), format!("hostile-list:{round}"));
        let script = format!("redis.call('SET', KEYS[1], 'written') {body}");
        // Vary the number of keys: a script with one key starts at that key's coordinator, and one
        // with two keys at the client's node.
        let eval: &[&str] = match body.contains("KEYS[2]") || client.below(2) == 0 {
            true => &["EVAL", &script, "2", &key, &list],
            false => &["EVAL", &script, "1", &key],
        };
        let began = Instant::now();
        let outcome = client.request_expecting_error(eval, WAIT_TIMEOUT).await;
        let pause = began.elapsed() * PAUSE_FACTOR;
        client.go_to_any();
        if !client.connected().await {
            return;
        }
        let read = client.request(&["EVAL", "return redis.call('GET', KEYS[1])", "1", &key]).await;
        match check(&outcome, &read) {
            Err(rule) => shared.events.violation(format!("{rule}: {script}")),
            Ok(true) => {
                rejected = true;
                shared.events.count("hostile scripts rejected");
            }
            Ok(false) => {}
        }
        wait(&shared, pause).await;
    }
}

/// Returns whether the script is known to have been rejected without an effect.
fn check(script: &Outcome, read: &Outcome) -> Result<bool, &'static str> {
    match (script, read) {
        (_, Outcome::Reply(Reply::Bulk(_))) => Err("the write of a hostile script took effect"),
        (Outcome::Reply(Reply::Error(_)), read) => Ok(*read == Outcome::Reply(Reply::Nil)),
        (Outcome::Reply(_), _) => Err("a hostile script got no error"),
        (Outcome::NotApplied | Outcome::Unknown, _) => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_succeeds_or_leaves_a_write_is_rejected() {
        let [error, nil, written] =
            [Reply::Error("ERR".into()), Reply::Nil, Reply::Bulk("x".into())].map(Outcome::Reply);
        assert_eq!((check(&error, &nil), check(&Outcome::Unknown, &nil)), (Ok(true), Ok(false)));
        assert!(check(&nil, &nil).is_err() && check(&error, &written).is_err());
        assert!(check(&Outcome::Unknown, &written).is_err());
    }
}
