"""Fault injection: kills, pauses and stalls, each with a check that it happened."""

import asyncio
import itertools
import random
import signal
from collections.abc import Awaitable, Callable
from functools import partial

from nodes import Cluster
from resources import process_status
from support.launcher import PATIENCE, until
from trial import require, require_running

# Longer than the nodes' deadline, so that a paused node resumes with commands in doubt.
OUTAGE_SECONDS = 5

Fault = Callable[[Cluster, int], Awaitable[None]]


async def kill(cluster: Cluster, node: int) -> None:
    require_running(cluster)
    cluster.kill(node)
    status = await asyncio.to_thread(cluster.processes[node].wait, PATIENCE)
    require(status == -signal.SIGKILL, f"node {node} has ended with status {status}, and not by the kill")
    await asyncio.sleep(OUTAGE_SECONDS)
    await cluster.start(node)


async def is_stopped(cluster: Cluster, node: int) -> bool:
    require_running(cluster)
    return process_status(cluster.processes[node].pid, "State") == "T"


async def pause(cluster: Cluster, node: int) -> None:
    process = cluster.processes[node]
    process.send_signal(signal.SIGSTOP)
    await until(partial(is_stopped, cluster, node), f"node {node} is paused")
    await asyncio.sleep(OUTAGE_SECONDS)
    require(await is_stopped(cluster, node), f"node {node} has not stayed paused")
    process.send_signal(signal.SIGCONT)
    await asyncio.to_thread(cluster.wait_until_ready, node)


async def stall(cluster: Cluster, seconds: float) -> None:
    """Pauses all nodes at once."""
    for process in cluster.processes.values():
        process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    for node, process in cluster.processes.items():
        await until(partial(is_stopped, cluster, node), f"node {node} is paused")
        process.send_signal(signal.SIGCONT)


def schedule(nodes: list[int], survivor: int, count: int, chance: random.Random) -> list[tuple[Fault, int]]:
    """Kills and pauses in equal parts, spread evenly over the nodes. The survivor is only paused."""
    others = [node for node in nodes if node != survivor]
    chance.shuffle(others)
    killed = itertools.cycle(others)
    paused = itertools.cycle([survivor, *others])
    faults: list[tuple[Fault, int]] = [(pause, next(paused)) if n % 2 else (kill, next(killed)) for n in range(count)]
    chance.shuffle(faults)
    return faults
