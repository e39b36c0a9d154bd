"""Removes from a reply what also varies between two runs of Redis: the order of hash tables, and the clock."""

from dataclasses import dataclass

from client import Words, words
from support.resp import Reply

UNORDERED = words("KEYS SMEMBERS SINTER SUNION SDIFF SPOP SRANDMEMBER HKEYS HVALS HRANDFIELD ZRANDMEMBER")
SCANS = words("SCAN SSCAN HSCAN")
IN_SECONDS = words("TTL EXPIRETIME HTTL HEXPIRETIME")
IN_MILLISECONDS = words("PTTL PEXPIRETIME HPTTL HPEXPIRETIME")
# The grammar's absolute expiries begin at this Unix time. They are compared exactly.
FIRST_ABSOLUTE = 8_000_000_000
# These seconds are more than a case may take, and far less than the distance between the grammar's expiries.
TOLERANCE = 1000


@dataclass(eq=False)
class Approximately:
    seconds: int

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Approximately) and abs(self.seconds - other.seconds) < TOLERANCE


def without_clock(reply: Reply, per_second: int) -> Reply:
    if reply.is_aggregate:
        return Reply(reply.kind, [without_clock(item, per_second) for item in reply.value])
    if reply.kind == ":" and TOLERANCE < (seconds := int(reply.value) // per_second) < FIRST_ABSOLUTE:
        return Reply(":", Approximately(seconds))
    return reply


def in_order(reply: Reply, width: int = 1) -> Reply:
    """Sorts an aggregate whose entries consist of `width` replies each."""
    if not reply.is_aggregate:
        return reply
    entries = sorted(reply.value[at : at + width] for at in range(0, len(reply.value), width))
    return Reply(reply.kind, [item for entry in entries for item in entry])


def normalize(command: Words, reply: Reply) -> Reply:
    name = command[0]
    if name in UNORDERED:
        return in_order(reply)
    if name == b"HGETALL":
        return in_order(reply, 2)
    if name in SCANS and reply.is_aggregate:
        cursor, items = reply.value
        return Reply(reply.kind, [cursor, in_order(items, 2 if name == b"HSCAN" else 1)])
    if name in IN_SECONDS + IN_MILLISECONDS:
        return without_clock(reply, 1 if name in IN_SECONDS else 1000)
    if name == b"DUMP" and reply.kind == "$" and reply.value:
        # The payload is opaque. RESTORE shows what it contains.
        return Reply("$", b"payload")
    return reply
