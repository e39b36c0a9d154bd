"""A cluster whose nodes come and go while clients use it."""

import asyncio
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.launcher import SERVICES, LocalCluster, NodeEnded, until
from support.resp import HOST, AsyncConnection

PIPELINE_DEPTH = 100


class Cluster(LocalCluster):
    def __init__(self, program: Path, folder: Path, first_port: int) -> None:
        super().__init__(program, folder, first_port)
        # The nodes that clients may use.
        self.serving: set[int] = set()
        # The kills and starts, with their times.
        self.events: list[tuple[float, str]] = []

    def new_node(self) -> int:
        node = len(self.ports) + 1
        self.add_nodes([node], [*SERVICES, "cluster"])
        return node

    async def found(self, settings: str, zones: list[str]) -> None:
        """Starts a new cluster, with one node for each entry of `zones`."""
        for zone in zones:
            node = self.new_node()
            if zone:
                self.zones[node] = zone
        self.write_config(settings)
        await asyncio.gather(*map(self.start, self.ports))

    async def join(self) -> int:
        node = self.new_node()
        options = [f"--{name}={HOST}:{port}" for name, port in self.ports[node].items()]
        await self.start(node, *options, "--join", f"{HOST}:{self.ports[min(self.serving)]['client']}")
        return node

    async def start(self, node: int, *options: str) -> None:
        self.events.append((time.monotonic(), f"the start of node {node}"))
        await asyncio.to_thread(self.launch, node, *options)
        try:
            await asyncio.to_thread(self.wait_until_ready, node)
        except NodeEnded as error:
            if "removed from the ring" not in str(error):
                raise
        else:
            self.serving.add(node)

    def kill(self, node: int) -> None:
        """Does not wait for the process to end, because that would stall the clients."""
        self.serving.discard(node)
        self.events.append((time.monotonic(), f"the kill of node {node}"))
        self.processes[node].kill()

    async def connect(self, node: int | None = None) -> AsyncConnection:
        return await AsyncConnection.open(self.ports[node or max(self.serving)]["client"])

    async def call(self, command: str, node: int | None = None) -> Any:
        with await self.connect(node) as connection:
            return await connection.call(command)

    async def ring(self, request: str) -> dict[str, Any]:
        return json.loads(await self.call(f"DYNAMO RING {request}"))

    async def until_at_rest(self) -> None:
        async def is_at_rest() -> bool:
            status = await self.ring("STATUS")
            return status["change"] is None and all(node["state"] != "leaving" for node in status["nodes"])

        try:
            await until(is_at_rest, "the change has ended")
        except TimeoutError:
            print(await self.ring("STATUS"))
            raise

    async def fill(self, keys: int) -> None:
        """Writes the keys `idle:0` and so on, each with its number as a value of 100 digits."""
        await self.for_idle_keys(keys, lambda key: f"SET idle:{key} {key:0100}", lambda _: "OK")

    async def check_filled(self, keys: int) -> None:
        await self.for_idle_keys(keys, lambda key: f"GET idle:{key}", lambda key: f"{key:0100}")

    async def for_idle_keys(self, keys: int, command: Callable[[int], str], expected: Callable[[int], str]) -> None:
        batches = (range(first, min(first + PIPELINE_DEPTH, keys)) for first in range(0, keys, PIPELINE_DEPTH))

        async def work(node: int) -> None:
            connection = await self.connect(node)
            await connection.call("DYNAMO PIPELINE CONCURRENT")
            for batch in batches:
                replies = await connection.pipeline([command(key) for key in batch])
                if replies != [expected(key) for key in batch]:
                    raise RuntimeError(f"wrong replies to {command(batch[0])} and the following: {replies}")
                if batch[0] and batch[0] % 200_000 == 0:
                    print(f"  {batch[0]} of {keys} keys", flush=True)
            connection.close()

        await asyncio.gather(*map(work, self.serving))
