//! Sentinel channels: the names on which a Sentinel reports failovers. Every node acts as a
//! Sentinel, so a user's message there could send clients and their passwords to any address.

/// The events on which client libraries change their servers.
const EVENTS: [&str; 16] = [
    "convert-to-slave",
    "elected-leader",
    "failover-end",
    "failover-end-for-timeout",
    "fix-slave-config",
    "odown",
    "promoted-slave",
    "redirect-to-master",
    "replica-reconf-done",
    "reset-master",
    "role-change",
    "sdown",
    "sentinel",
    "slave",
    "slave-reconf-done",
    "switch-master",
];

pub const REFUSAL: &str = "ERR this channel is reserved for Sentinel events: choose another name";

#[must_use]
pub fn is_reserved(channel: &[u8]) -> bool {
    matches!(channel, [b'+' | b'-', name @ ..] if EVENTS.iter().any(|it| it.as_bytes() == name))
}
