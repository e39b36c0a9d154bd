//! ACL command categories, as named by rules such as `+@read`.

/// The category names in Redis's order, without the leading `@`.
const NAMES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// Redis 8 categories for which SimpleDynamo has no commands.
const EMPTY: [&str; 9] =
    ["array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];

/// Commands that have the `fast` flag here but are `@slow` in Redis. ACL rules follow Redis.
const SLOW: [&str; 11] = [
    "del", "exec", "getrange", "mset", "msetnx", "psetex", "set", "setbit", "setex", "setrange",
    "substr",
];

/// A bit set of categories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Categories(u32);

impl Categories {
    pub const ALL: Categories = Categories((1 << NAMES.len()) - 1);

    /// Looks up a category by its name without the `@`, ignoring case.
    #[must_use]
    pub fn named(input: &[u8]) -> Option<Categories> {
        let at = NAMES.iter().position(|name| input.eq_ignore_ascii_case(name.as_bytes()))?;
        Some(Categories(1 << at))
    }

    /// Like [`Categories::named`], but a category in `EMPTY` gives the empty set.
    pub(super) fn in_rule(input: &[u8]) -> Option<Categories> {
        let is_empty = EMPTY.iter().any(|name| input.eq_ignore_ascii_case(name.as_bytes()));
        Categories::named(input).or(is_empty.then(Categories::default))
    }

    /// Derives a command's categories from its lowercase name, flags and command group.
    #[must_use]
    pub fn of(name: &str, flags: &[&str], group: &str) -> Categories {
        let has = |flag: &str| flags.contains(&flag);
        // For some commands, the category differs from the command group.
        let connection =
            matches!(name, "wait" | "waitaof" | "command") || name.starts_with("command|");
        let sort = matches!(name, "sort" | "sort_ro");
        let whole_database = matches!(name, "flushall" | "flushdb" | "swapdb");
        let keyspace =
            whole_database || name == "dbsize" || (group == "generic" && !connection && !sort);
        let admin = has("admin") || matches!(name, "role" | "lastsave");
        let fast = has("fast") && !SLOW.contains(&name);
        let dangerous = matches!(
            name,
            "info" | "keys" | "restore" | "dynamo|all" | "dynamo|dump" | "dynamo|local"
        );
        // Scripts and keyless commands have read or write flags here, but Redis does not put them
        // in `@read` or `@write`. Neither category grants administration.
        let is_key_command =
            !matches!(group, "scripting" | "connection" | "pubsub") && name != "time" && !admin;
        let all = [
            keyspace,
            has("readonly") && is_key_command,
            has("write") && (is_key_command || name.starts_with("function|")),
            sort || group == "set",
            sort || group == "sorted-set",
            sort || group == "list",
            group == "hash",
            group == "string",
            group == "bitmap",
            group == "hyperloglog",
            group == "geo",
            group == "stream",
            group == "pubsub",
            admin,
            fast,
            !fast,
            has("blocking"),
            admin || dangerous || sort || whole_database,
            connection || group == "connection",
            group == "transactions",
            group == "scripting",
        ];
        Categories(all.iter().enumerate().fold(0, |bits, (at, is)| bits | u32::from(*is) << at))
    }

    #[must_use]
    pub fn intersects(self, others: Categories) -> bool {
        self.0 & others.0 != 0
    }

    /// The union of the two sets.
    #[must_use]
    pub fn and(self, others: Categories) -> Categories {
        Categories(self.0 | others.0)
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES
            .into_iter()
            .enumerate()
            .filter(move |(at, _)| self.0 >> at & 1 == 1)
            .map(|(_, name)| name)
    }
}
