"""The trial `jobs`: BullMQ in a key group, while nodes are killed and added."""

import argparse
import asyncio
import os
from pathlib import Path

from nodes import Cluster
from support.launcher import PATIENCE, until

JOBS = 100_000
PACKAGES = ["bullmq@6.9.14", "ioredis@6.2.0"]


async def disturb(cluster: Cluster) -> None:
    async def completed() -> int:
        return await cluster.call("ZCARD bull:jobs:completed")

    async def progress() -> None:
        goal = await completed() + JOBS // 25

        async def is_reached() -> bool:
            return await completed() >= goal

        await until(is_reached, f"{goal} jobs are complete")

    for node in sorted(cluster.serving):
        await progress()
        print(f"  killing node {node} after {await completed()} jobs", flush=True)
        cluster.kill(node)
        await progress()
        await cluster.start(node)
    print(f"  adding a node after {await completed()} jobs", flush=True)
    await cluster.join()
    await progress()
    await cluster.until_at_rest()
    print(f"  the ring is at rest after {await completed()} jobs", flush=True)


async def jobs(cluster: Cluster, arguments: argparse.Namespace) -> list[str]:
    npm = await asyncio.create_subprocess_exec("npm", "install", "--silent", "--prefix", cluster.folder, *PACKAGES)
    if await npm.wait():
        return ["npm cannot install BullMQ"]
    await cluster.found(f'placement = "{arguments.placement}"\ngroups = ["bull:*:"]', [""] * 5)
    ports = [str(node["client"]) for node in cluster.ports.values()]
    environment = os.environ | {"NODE_PATH": str(cluster.folder / "node_modules")}
    program = Path(__file__).with_suffix(".cjs")
    clients = await asyncio.create_subprocess_exec("node", program, str(JOBS), *ports, env=environment)
    try:
        await disturb(cluster)
        return ["the clients have failed"] if await asyncio.wait_for(clients.wait(), PATIENCE) else []
    finally:
        if clients.returncode is None:
            clients.kill()
