"""The comparison of an aged cluster's p99 with that of a new one.

Both run side by side, and get the same load in alternating turns. A slow period of the host thus slows both turns of
a pair, and the median of the pairs' ratios ignores a disturbance of single turns.
"""

import argparse
import asyncio
import contextlib
from collections.abc import AsyncIterator
from statistics import median

from faults import stall
from load import Load, connected, percentile
from nodes import Cluster
from trial import SHORT_GRACE, found, record, require

TURN_SECONDS = 4
# These turns cover the retention of completed jobs, so that both clusters then hold as many.
WARM_UP_PAIRS = 8
CONTROL_PAIRS = 7
# The control stalls the aged cluster for this multiple of the new one's p99, in each turn.
PLANTED_FACTOR = 3
# The turns get this share of the soak's load. On nearly busy cores, queues would multiply each slow period of the host.
LOAD_SHARE = 0.5


async def turn(load: Load, stalled_seconds: float) -> float:
    """Returns the p99 in milliseconds."""
    await load.resume()
    stalls = [stall(load.cluster, stalled_seconds)] if stalled_seconds else []
    await asyncio.gather(asyncio.sleep(TURN_SECONDS), *stalls)
    await load.stop()
    report = await load.report()
    failures = load.shortfall("a turn", [report], faults=0, seconds=TURN_SECONDS)
    require(stalled_seconds or not failures, f"{failures}: {report.errors}")
    return percentile([report], 99)


async def compare(title: str, aged: Load, new: Load, pairs: int, stalled_seconds: float = 0) -> tuple[float, float]:
    """Returns the medians of the ratios, and of the new cluster's p99."""
    ratios, baselines = [], []
    for pair in range(pairs):
        order = (aged, new) if pair % 2 else (new, aged)
        p99 = {load: await turn(load, stalled_seconds if load is aged else 0) for load in order}
        ratios.append(p99[aged] / p99[new])
        baselines.append(p99[new])
        record(aged.cluster, comparison=title, aged=p99[aged], new=p99[new])
        print(f"{title} {pair + 1:2}/{pairs}: p99 {p99[aged]:g} ms aged, {p99[new]:g} ms new", flush=True)
    return median(ratios), median(baselines)


@contextlib.asynccontextmanager
async def new_cluster(aged: Load, arguments: argparse.Namespace) -> AsyncIterator[Load]:
    folder = aged.cluster.folder / "new"
    folder.mkdir()
    with Cluster(aged.cluster.program, folder, arguments.first_port) as cluster:
        await found(cluster, arguments.replication, SHORT_GRACE)
        async with connected(cluster, not arguments.no_entities) as load:
            await load.fill(with_tables=not arguments.no_entities)
            load.rate = aged.rate
            yield load


async def judge_latency(aged: Load, arguments: argparse.Namespace, limit: float) -> list[str]:
    """Returns the limit if it is exceeded, or if a planted slowdown stays within it. The aged load must be stopped."""
    await aged.ask("forgetJobs")
    aged.rate *= LOAD_SHARE
    async with new_cluster(aged, arguments) as new:
        # A restarted node refuses the first write of each key, and the second one takes a new ballot. Without these
        # writes, the turns would measure the last kills instead of the age.
        for load in (aged, new, aged, new):
            await load.ask("fill")
        await compare("warm-up", aged, new, WARM_UP_PAIRS)
        aged_keys, new_keys = [await load.cluster.call("DBSIZE") for load in (aged, new)]
        await new.cluster.fill(max(aged_keys - new_keys, 0))
        print(f"the aged cluster has {aged_keys} keys, and the new one {await new.cluster.call('DBSIZE')}", flush=True)
        ratio, baseline = await compare("comparison", aged, new, arguments.pairs)
        # A hundredth of a turn's requests wait for all of the stall but a hundredth of the turn.
        stalled_seconds = PLANTED_FACTOR * baseline / 1000 + TURN_SECONDS / 100
        planted, _ = await compare("control", aged, new, CONTROL_PAIRS, stalled_seconds)
        await new.verify()
    await aged.verify()
    print(f"p99 of the aged cluster: {ratio:.2f} times that of the new one, and {planted:.2f} with the planted slowdown")
    failures = [] if ratio <= limit else [f"p99: the aged cluster has {ratio:.2f} times that of a new one"]
    return failures + ([] if planted > limit else ["the comparison has missed the planted slowdown"])
