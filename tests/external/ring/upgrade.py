"""A cluster of the previous release is upgraded node by node under load, rebalanced, grown, and compared key by key."""

import argparse
from collections.abc import Iterator
from typing import Any

from nodes import Cluster
from support.launcher import until
from support.release import released_program
from support.resp import ErrorReply
from workload import Workload

KEYS_PER_TYPE = 200
# The fields of a hash that is stored in pages.
LARGE_FIELDS = 20_000
YEAR_2100 = 4_102_444_800


def contents() -> Iterator[tuple[str, str, Any]]:
    """Yields writes of each type, each with a read and its expected reply."""
    for n in range(KEYS_PER_TYPE):
        yield f"SET expiring:{n} {n} EXAT {YEAR_2100 + n}", f"EXPIRETIME expiring:{n}", YEAR_2100 + n
        yield f"SET deleted:{n} {n}", f"EXISTS deleted:{n}", 0
        yield f"DEL deleted:{n}", f"GET deleted:{n}", None
        yield f"HSET hash:{n} field {n}", f"HGETALL hash:{n}", ["field", str(n)]
        yield f"RPUSH list:{n} a {n}", f"LRANGE list:{n} 0 -1", ["a", str(n)]
        yield f"SADD set:{n} m{n}", f"SMEMBERS set:{n}", [f"m{n}"]
        yield f"ZADD sorted:{n} {n} m", f"ZRANGE sorted:{n} 0 -1 WITHSCORES", ["m", str(n)]
        yield f"XADD stream:{n} 7-{n} f v", f"XRANGE stream:{n} - +", [[f"7-{n}", ["f", "v"]]]
    for first in range(0, LARGE_FIELDS, 100):
        values = {f"f{n}": f"{n:0100}" for n in range(first, first + 100)}
        pairs = " ".join(f"{field} {value}" for field, value in values.items())
        yield f"HSET large {pairs}", f"HMGET large {' '.join(values)}", list(values.values())


async def write(cluster: Cluster, keys: int) -> None:
    await cluster.fill(keys)
    with await cluster.connect() as connection:
        for command, _, _ in contents():
            await connection.call(command)


async def compare(cluster: Cluster, keys: int) -> list[str]:
    await cluster.check_filled(keys)
    failures = []
    with await cluster.connect() as connection:
        for _, read, expected in contents():
            if (reply := await connection.call(read)) != expected:
                failures.append(f"{read:.60} returned {reply!s:.60}")
    return failures


async def upgrade(cluster: Cluster, arguments: argparse.Namespace) -> list[str]:
    keys = arguments.keys or 10_000
    current = cluster.program
    cluster.program = released_program()
    await cluster.found("", [""] * 5)
    await write(cluster, keys)
    workload = Workload(cluster, 8, ["string"])
    cluster.program = current
    for node in sorted(cluster.serving):
        cluster.kill(node)
        await cluster.start(node)

    async def is_accepted() -> bool:
        try:
            await cluster.ring("REBALANCE")
        except ErrorReply:
            return False
        return True

    await until(is_accepted, "a rebalance is accepted")
    await cluster.until_at_rest()
    await cluster.ring(f"ADD {await cluster.join()}")
    await cluster.until_at_rest()
    failures = await workload.finish()
    # Without node 1, the copies on the other nodes must suffice.
    cluster.kill(1)
    return failures + await compare(cluster, keys)
