"""A cluster of real processes on loopback, with a proxy between each pair of nodes, and its faults."""

import asyncio
import contextlib
import itertools
import signal
import ssl
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any, Self

from support.launcher import SERVICES, LocalCluster, free_port, program_under_test
from support.resp import HOST, AsyncConnection, ErrorReply

NODES = (1, 2, 3, 4, 5)
# The node that joins.
NEWCOMER = 6
# The rules that docs/clients.md gives for an application's user.
USERS = "user app on >secret ~* &* +@all -@dangerous +info +role\n"


async def until(holds: Callable[[], bool], describe: Callable[[], str]) -> None:
    end = time.monotonic() + 90
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(describe())
        await asyncio.sleep(0.02)


class Cluster(LocalCluster):
    def __init__(self, folder: Path, features: set[str], first_port: int) -> None:
        super().__init__(program_under_test(), folder, first_port)
        self.features = features
        self.add_nodes(NODES, [*SERVICES, "cluster", *features & {"sentinel"}])
        self.proxies = {pair: free_port(first_port) for pair in itertools.permutations(NODES, 2)}
        self.servers: list[asyncio.Server] = []
        self.cut_off: int | None = None
        self.interrupted: set[asyncio.StreamWriter] = set()
        if "TLS" in features:
            self.init("--tls")
        (folder / "users.acl").write_text(USERS)

    async def __aenter__(self) -> Self:
        for pair, port in self.proxies.items():
            self.servers.append(await asyncio.start_server(partial(self.forward, pair), HOST, port))
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
        for server in self.servers:
            server.close()
        # The proxies' connections end when they see that the nodes are gone.
        await asyncio.sleep(0.1)

    def settings(self) -> str:
        lines = ['placement = "slots"'] if "slots" in self.features else []
        if "password" in self.features:
            lines.append('password = "secret"' if "user" not in self.features else 'password = "admin"')
        if "user" in self.features:
            lines.append('users = "users.acl"')
        if "TLS" in self.features:
            lines.append('[tls]\ncertificate = "tls/node.pem"\nkey = "tls/node.key"\nauthority = "tls/authority.pem"')
        return "\n".join(lines)

    def start(self, node: int) -> None:
        peers = {other: self.proxies[node, other] for other in NODES if other != node}
        self.write_config(self.settings(), f"{node}.toml", peers)
        self.launch(node, "--config", f"{node}.toml")

    async def add_node(self) -> None:
        """Joins one more node, and waits until it has its share of the ring."""
        addresses = (f"--{name}={HOST}:{free_port(self.first_port)}" for name in (*SERVICES, "cluster"))
        self.launch(NEWCOMER, "--config", "1.toml", *addresses, "--join")
        request = ["ring", "add", NEWCOMER, "--config", "1.toml", "--yes", "--wait"]
        end = time.monotonic() + 90
        # The request is refused until the node has joined.
        while True:
            try:
                await asyncio.wait_for(asyncio.to_thread(self.run, *request), 90)
            except RuntimeError as refusal:
                if time.monotonic() > end:
                    raise TimeoutError(self.log(NEWCOMER)[-1000:]) from refusal
                await asyncio.sleep(0.2)
            else:
                return

    async def forward(self, pair: tuple[int, int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forwards one connection. A cut silently drops its bytes, as a failed switch does."""

        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.closing(sink), contextlib.suppress(OSError):
                while data := await source.read(65536):
                    if self.cut_off in pair:
                        self.interrupted.add(sink)
                    else:
                        self.pass_on(sink, data)
                        await sink.drain()

        with contextlib.closing(writer), contextlib.suppress(OSError):
            answers, requests = await asyncio.open_connection(HOST, self.ports[pair[1]]["peer"])
            await asyncio.gather(copy(reader, requests), copy(answers, writer))

    def pass_on(self, sink: asyncio.StreamWriter, data: bytes) -> None:
        sink.write(data)

    async def inject(self, fault: str, node: int) -> None:
        if fault == "cut":
            self.cut_off = node
        elif fault == "pause":
            self.processes[node].send_signal(signal.SIGSTOP)
        else:
            await asyncio.to_thread(self.stop, node, {"kill": signal.SIGKILL, "stop": signal.SIGTERM}[fault])

    async def heal(self) -> None:
        """Starts the nodes that are down, ends all other faults, and waits until every node sees all the others."""
        self.cut_off = None
        while self.interrupted:
            self.interrupted.pop().close()
        for node in NODES:
            if node in self.processes and self.processes[node].poll() is None:
                self.processes[node].send_signal(signal.SIGCONT)
            else:
                self.start(node)
        end = time.monotonic() + 90
        for node in NODES:
            while not await self.sees_all(node):
                if time.monotonic() > end:
                    raise TimeoutError(self.log(node)[-2000:])
                await asyncio.sleep(0.05)

    async def sees_all(self, node: int) -> bool:
        try:
            return f"cluster_size:{len(NODES)}" in await self.call(node, "CLUSTER INFO", "cluster")
        except (OSError, ErrorReply):
            return False

    async def master(self) -> int:
        """Waits until all Sentinel ports name the same master to this host, and returns it."""
        async with asyncio.timeout(90):
            while True:
                with contextlib.suppress(ErrorReply):
                    replies = [await self.call(node, "SENTINEL MASTER mymaster", "sentinel") for node in NODES]
                    for node, ports in self.ports.items():
                        if all(str(ports["client"]) in reply for reply in replies):
                            return node
                await asyncio.sleep(0.05)

    async def connect(self, node: int, service: str = "client") -> AsyncConnection:
        tls = ssl.create_default_context(cafile=self.folder / "tls/authority.pem") if "TLS" in self.features else None
        connection = await AsyncConnection.open(self.ports[node][service], tls=tls)
        if "password" in self.features:
            await connection.call("AUTH admin" if "user" in self.features else "AUTH secret")
        return connection

    async def call(self, node: int, command: str, service: str = "client") -> Any:
        with await self.connect(node, service) as connection:
            return await connection.call(command)

    @contextlib.asynccontextmanager
    async def monitor(self, node: int) -> AsyncIterator[bytearray]:
        """Collects the commands that the node receives."""
        connection = await self.connect(node)
        await connection.call("MONITOR")
        commands = bytearray()

        async def collect() -> None:
            while data := await connection.reader.read(65536):
                commands.extend(data)

        task = asyncio.create_task(collect())
        try:
            yield commands
        finally:
            task.cancel()
            connection.close()
