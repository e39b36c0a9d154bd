"""Clusters of old data formats are upgraded node by node under load, rebalanced, grown, and compared key by key."""

import argparse
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from nodes import Cluster, Connection, ErrorReply, until
from workload import Workload

ROOT = Path(__file__).resolve().parents[3]
# The commit that introduced each data format, and for format 7 the last release.
COMMITS = {1: "2b1d859", 2: "dcd9321", 3: "ce54385", 4: "295c796", 7: "29c86ae"}
KEYS_PER_TYPE = 200
# The fields of a hash that format 4 pages.
LARGE_FIELDS = 20_000
YEAR_2100 = 4_102_444_800


def built(commit: str) -> Path:
    """Builds an unoptimized binary of a commit, unless an earlier run has left one."""
    target = ROOT / "target/released"
    binary = target / f"dynamo-{commit}"
    if not binary.exists():
        print(f"building {commit}", flush=True)
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
            # Fresh modification times keep Cargo from reusing the crates of another commit.
            subprocess.run(["tar", "-xm"], cwd=source, input=archive, check=True)
            manifest = Path(source, "Cargo.toml")
            manifest.write_text(manifest.read_text().replace("opt-level = 2", "opt-level = 0").replace("opt-level = 1", "opt-level = 0"))
            environment = {**os.environ, "CARGO_TARGET_DIR": str(target), "CARGO_PROFILE_DEV_DEBUG": "false"}
            subprocess.run(["cargo", "build", "-q", "--locked", "--bin", "dynamo"], cwd=source, env=environment, check=True)
        shutil.copy(target / "debug/dynamo", binary)
    return binary


def contents(data_format: int) -> Iterator[tuple[str, str, Any]]:
    """Yields writes of each type that the format has, each with a read and its expected reply."""
    for n in range(KEYS_PER_TYPE):
        yield f"SET expiring:{n} {n} EXAT {YEAR_2100 + n}", f"EXPIRETIME expiring:{n}", YEAR_2100 + n
        yield f"SET deleted:{n} {n}", f"EXISTS deleted:{n}", 0
        yield f"DEL deleted:{n}", f"GET deleted:{n}", None
        if data_format >= 2:
            yield f"HSET hash:{n} field {n}", f"HGETALL hash:{n}", ["field", str(n)]
            yield f"RPUSH list:{n} a {n}", f"LRANGE list:{n} 0 -1", ["a", str(n)]
            yield f"SADD set:{n} m{n}", f"SMEMBERS set:{n}", [f"m{n}"]
            yield f"ZADD sorted:{n} {n} m", f"ZRANGE sorted:{n} 0 -1 WITHSCORES", ["m", str(n)]
            yield f"XADD stream:{n} 7-{n} f v", f"XRANGE stream:{n} - +", [[f"7-{n}", ["f", "v"]]]
    for first in range(0, LARGE_FIELDS if data_format >= 4 else 0, 100):
        values = {f"f{n}": f"{n:0100}" for n in range(first, first + 100)}
        pairs = " ".join(f"{field} {value}" for field, value in values.items())
        yield f"HSET large {pairs}", f"HMGET large {' '.join(values)}", list(values.values())


async def write(cluster: Cluster, data_format: int, keys: int) -> None:
    # The old versions are not optimized, and have no admission control.
    await cluster.fill(keys, depth=2)
    connection = await Connection.open(cluster.ports[1]["client"])
    for command, _, _ in contents(data_format):
        await connection.call(command)
    connection.writer.close()


async def compare(cluster: Cluster, data_format: int, keys: int) -> list[str]:
    await cluster.check_filled(keys)
    connection, failures = await Connection.open(cluster.ports[max(cluster.serving)]["client"]), []
    for _, read, expected in contents(data_format):
        if (reply := await connection.call(read)) != expected:
            failures.append(f"format {data_format}: {read:.60} returned {reply!s:.60}")
    connection.writer.close()
    return failures


async def refusal(cluster: Cluster) -> str:
    """The reason for which node 1 refuses a rebalance."""
    try:
        await cluster.call("DYNAMO RING REBALANCE", 1)
    except ErrorReply as error:
        return str(error)
    return ""


async def upgrade(data_format: int, cluster: Cluster, arguments: argparse.Namespace) -> list[str]:
    current, cluster.dynamo, keys = cluster.dynamo, built(COMMITS[data_format]), arguments.keys or 10_000
    await cluster.found("", [""] * 5, has_cluster_ports=False)
    await write(cluster, data_format, keys)
    workload, failures = Workload(cluster, 8, ["string"]), []
    cluster.dynamo = current
    for node in sorted(cluster.serving):
        if node == 5 and data_format < 7 and ": 5; " not in (reason := await refusal(cluster)):
            failures.append(f"with an older node, a change had the result: {reason or 'accepted'}")
        cluster.kill(node)
        await cluster.start(node)

    async def is_accepted() -> bool:
        return not await refusal(cluster)

    async def has_one_founding() -> bool:
        foundings = {await cluster.call("DYNAMO RING FOUNDING", node) for node in cluster.serving}
        return len(foundings) == 1 and None not in foundings

    await until(has_one_founding, "all nodes have the founding id")
    await until(is_accepted, "a rebalance is accepted")
    await cluster.until_at_rest()
    await cluster.ring(f"ADD {await cluster.join()}")
    await cluster.until_at_rest()
    failures += await workload.finish()
    # Without node 1, the copies on the other nodes must suffice.
    cluster.kill(1)
    return failures + await compare(cluster, data_format, keys)
