"""A cluster of real processes on loopback whose nodes come and go, and a small Redis client."""

import asyncio
import contextlib
import itertools
import json
import os
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Self

HOST = "127.0.0.1"
# The seconds after which a wait fails.
PATIENCE = 180
PIPELINE_DEPTH = 100


class ErrorReply(Exception):
    pass


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def open(cls, port: int) -> Self:
        return cls(*await asyncio.open_connection(HOST, port))

    async def read(self) -> Any:
        line = await self.reader.readuntil(b"\r\n")
        kind, text = line[:1], line[1:-2].decode()
        if kind in b"$*" and text == "-1":
            return None
        if kind == b"$":
            return (await self.reader.readexactly(int(text) + 2))[:-2].decode()
        if kind == b"*":
            return [await self.read() for _ in range(int(text))]
        return {b":": int, b"-": ErrorReply, b"+": str}[kind](text)

    async def pipeline(self, commands: list[str]) -> list[Any]:
        """Sends inline commands, and returns their replies. Raises the first error among them."""
        self.writer.write("".join(f"{command}\r\n" for command in commands).encode())
        replies = [await self.read() for _ in commands]
        for reply in replies:
            if isinstance(reply, ErrorReply):
                raise reply
        return replies

    async def call(self, command: str) -> Any:
        return (await self.pipeline([command]))[0]


async def until(holds: Callable[[], Awaitable[object]], what: str) -> None:
    end = time.monotonic() + PATIENCE
    while not await holds():
        if time.monotonic() > end:
            raise TimeoutError(f"waited in vain until {what}")
        await asyncio.sleep(0.1)


def is_free(port: int) -> bool:
    try:
        socket.create_server((HOST, port)).close()
    except OSError:
        return False
    return True


class Cluster:
    def __init__(self, dynamo: Path, folder: Path, first_port: int) -> None:
        self.dynamo, self.folder = dynamo, folder
        self.free = filter(is_free, itertools.count(first_port))
        self.ports: dict[int, dict[str, int]] = {}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        # The nodes that clients may use.
        self.serving: set[int] = set()
        # The kills and starts, with their times.
        self.events: list[tuple[float, str]] = []

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def new_node(self) -> int:
        node = len(self.ports) + 1
        self.ports[node] = {name: next(self.free) for name in ("client", "cluster", "peer", "http")}
        return node

    async def found(self, settings: str, zones: list[str], has_cluster_ports: bool = True) -> None:
        """Starts a new cluster, with one node for each entry of `zones`."""
        lines = [settings]
        for zone in zones:
            node = self.new_node()
            if not has_cluster_ports:
                del self.ports[node]["cluster"]
            lines += ["[[node]]", f"id = {node}", f'zone = "{zone}"' if zone else ""]
            lines += [f'{name} = "{HOST}:{port}"' for name, port in self.ports[node].items()]
        (self.folder / "cluster.toml").write_text("\n".join(lines) + "\n")
        await asyncio.gather(*map(self.start, self.ports))

    async def join(self) -> int:
        node = self.new_node()
        options = [f"--{name}={HOST}:{port}" for name, port in self.ports[node].items()]
        await self.start(node, *options, "--join", f"{HOST}:{self.ports[min(self.serving)]['client']}")
        return node

    def launch(self, node: int, *options: str) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DYNAMO_")}
        if killed := self.processes.get(node):
            killed.wait()
        with (self.folder / f"{node}.log").open("ab") as log:
            command = [self.dynamo, "node", str(node), *options]
            self.processes[node] = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)

    async def start(self, node: int, *options: str) -> None:
        self.events.append((time.monotonic(), f"the start of node {node}"))
        await asyncio.to_thread(self.launch, node, *options)
        await until(lambda: self.is_ready_or_gone(node), f"node {node} is ready")
        if self.processes[node].poll() is None:
            self.serving.add(node)

    async def is_ready_or_gone(self, node: int) -> bool:
        if self.processes[node].poll() is not None:
            log = (self.folder / f"{node}.log").read_text()[-2000:]
            if "removed from the ring" not in log:
                raise RuntimeError(f"node {node} has ended:\n{log}")
            return True
        try:
            reader, writer = await asyncio.open_connection(HOST, self.ports[node]["http"])
            writer.write(f"GET /ready HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
            line = await reader.readline()
            writer.close()
        except OSError:
            return False
        return b" 200 " in line

    def kill(self, node: int) -> None:
        """Does not wait for the process to end, because that would stall the clients."""
        self.serving.discard(node)
        self.events.append((time.monotonic(), f"the kill of node {node}"))
        self.processes[node].kill()

    async def call(self, command: str, node: int | None = None) -> Any:
        connection = await Connection.open(self.ports[node or max(self.serving)]["client"])
        try:
            return await connection.call(command)
        finally:
            connection.writer.close()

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

    async def fill(self, keys: int, depth: int = PIPELINE_DEPTH) -> None:
        """Writes the keys `idle:0` and so on, each with its number as a value of 100 digits."""
        await self.for_idle_keys(keys, depth, lambda key: f"SET idle:{key} {key:0100}", lambda _: "OK")

    async def check_filled(self, keys: int) -> None:
        await self.for_idle_keys(keys, PIPELINE_DEPTH, lambda key: f"GET idle:{key}", lambda key: f"{key:0100}")

    async def for_idle_keys(
        self, keys: int, depth: int, command: Callable[[int], str], expected: Callable[[int], str]
    ) -> None:
        batches = (range(first, min(first + depth, keys)) for first in range(0, keys, depth))

        async def work(node: int) -> None:
            connection = await Connection.open(self.ports[node]["client"])
            with contextlib.suppress(ErrorReply):  # Older versions are always concurrent.
                await connection.call("DYNAMO PIPELINE CONCURRENT")
            for batch in batches:
                replies = await connection.pipeline([command(key) for key in batch])
                if replies != [expected(key) for key in batch]:
                    raise RuntimeError(f"wrong replies to {command(batch[0])} and the following: {replies}")
                if batch[0] and batch[0] % 200_000 == 0:
                    print(f"  {batch[0]} of {keys} keys", flush=True)
            connection.writer.close()

        await asyncio.gather(*map(work, self.serving))
