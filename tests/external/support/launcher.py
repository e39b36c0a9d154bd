"""The launcher of test clusters, whose nodes are processes on loopback.

Its methods block. Code on an event loop calls those that wait through `asyncio.to_thread`.
"""

import asyncio
import contextlib
import http.client
import itertools
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Self

from .resp import HOST

ROOT = Path(__file__).resolve().parents[3]
# The ids of the nodes of `dynamo init`.
NODE_IDS = (5554, 5556, 5558, 5560, 5562)
# The addresses that every node has.
SERVICES = ("client", "peer", "http")
# The seconds after which a wait fails.
PATIENCE = 180
POLL_SECONDS = 0.05

# A port stays reserved while its node has not started, or is down.
reserved_ports: set[int] = set()


def program_under_test(default: str = "target/release/dynamo") -> Path:
    return Path(os.environ.get("DYNAMO", ROOT / default)).resolve()


def free_port(first: int = 0) -> int:
    """Reserves the lowest free port from `first` on. With 0, the system chooses one."""
    candidates = itertools.count(first) if first else itertools.repeat(0)
    while True:
        candidate = next(candidates)
        if candidate in reserved_ports:
            continue
        try:
            with socket.create_server((HOST, candidate)) as listener:
                port: int = listener.getsockname()[1]
        except OSError:
            if not first:
                raise
            continue
        if port not in reserved_ports:
            reserved_ports.add(port)
            return port


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def http_get(port: int, path: str) -> str:
    """Raises `OSError` unless the status is 200."""
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=PATIENCE)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != http.HTTPStatus.OK:
            raise OSError(f"{path} at port {port} has the status {response.status}")
        return response.read().decode()


def passes_probe(port: int, path: str) -> bool:
    try:
        http_get(port, path)
    except OSError:
        return False
    return True


def processor_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def wait_until(holds: Callable[[], object], what: str) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(f"waited in vain until {what}")
        time.sleep(POLL_SECONDS)


async def until(holds: Callable[[], Awaitable[object]], what: str) -> None:
    end = time.monotonic() + PATIENCE
    while not await holds():
        if time.monotonic() > end:
            raise TimeoutError(f"waited in vain until {what}")
        await asyncio.sleep(POLL_SECONDS)


class NodeEnded(RuntimeError):
    pass


class LocalCluster:
    """A cluster whose file, data and logs are in `folder`. Closing it kills its processes, and keeps the folder."""

    def __init__(self, program: Path, folder: Path, first_port: int = 0) -> None:
        self.program = program.resolve()
        self.folder = folder
        self.first_port = first_port
        # The ports of each node, by their fields in cluster.toml.
        self.ports: dict[int, dict[str, int]] = {}
        self.zones: dict[int, str] = {}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.subcommands: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for process in [*self.processes.values(), *self.subcommands]:
            process.kill()
            process.wait()

    def add_nodes(self, nodes: Iterable[int], services: Iterable[str] = SERVICES) -> None:
        """Reserves the ports of nodes, and starts nothing."""
        for node, service in itertools.product(nodes, services):
            self.ports.setdefault(node, {})[service] = free_port(self.first_port)

    def ports_of(self, service: str) -> list[int]:
        return [ports[service] for ports in self.ports.values()]

    def write_config(self, settings: str, file: str = "cluster.toml", peers: Mapping[int, int] | None = None) -> None:
        """`peers` replaces the peer ports of some nodes, so that the file's reader reaches them through proxies."""
        lines = [settings]
        for node, ports in self.ports.items():
            lines += ["[[node]]", f"id = {node}"]
            if node in self.zones:
                lines.append(f'zone = "{self.zones[node]}"')
            if peers and node in peers:
                ports = ports | {"peer": peers[node]}
            lines += [f'{service} = "{HOST}:{port}"' for service, port in ports.items()]
        (self.folder / file).write_text("\n".join(lines) + "\n")

    def configure(self, settings: str, nodes: Iterable[int] = NODE_IDS) -> None:
        self.add_nodes(nodes)
        self.write_config(settings)

    def init(self, *options: str) -> str:
        """Runs `dynamo init`, and returns its file without the nodes."""
        self.run("init", *options)
        return (self.folder / "cluster.toml").read_text().split("\n[[node]]")[0]

    def spawn(self, arguments: Iterable[object], output: int) -> subprocess.Popen[bytes]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DYNAMO_")}
        command = [str(word) for word in (self.program, *arguments)]
        return subprocess.Popen(
            command, cwd=self.folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )

    def run(self, *arguments: object, must_fail: bool = False) -> str:
        """Runs a subcommand to its end, and returns both of its output streams."""
        command = [str(word) for word in arguments]
        with tempfile.TemporaryFile() as output:
            process = self.spawn(command, output.fileno())
            self.subcommands.append(process)
            status = process.wait()
            output.seek(0)
            text = output.read().decode(errors="replace")
        if (status != 0) != must_fail:
            raise RuntimeError(f"dynamo {' '.join(command)} has ended with status {status}: {text}")
        return text

    def launch(self, node: int, *options: object) -> None:
        """Starts a node's process once its previous one has ended, and does not wait for the new one."""
        if previous := self.processes.get(node):
            previous.wait(PATIENCE)
        with (self.folder / f"{node}.log").open("ab") as log:
            self.processes[node] = self.spawn(["node", node, *options], log.fileno())

    def start_all(self) -> None:
        """Starts the nodes of cluster.toml, and waits until they are in sync."""
        for node in self.ports:
            self.launch(node)
        self.wait_until_in_sync()

    def stop(self, node: int, how: signal.Signals = signal.SIGTERM) -> int:
        """Returns the exit status."""
        self.processes[node].send_signal(how)
        return self.processes[node].wait(PATIENCE)

    def log(self, node: int) -> str:
        return (self.folder / f"{node}.log").read_text(errors="replace")

    def require_running(self, node: int) -> None:
        if (status := self.processes[node].poll()) is not None:
            raise NodeEnded(f"node {node} has ended with status {status}:\n{self.log(node)[-2000:]}")

    def wait_for_node(self, node: int, holds: Callable[[], bool], what: str) -> None:
        """Fails at once if the node ends."""

        def holds_while_running() -> bool:
            self.require_running(node)
            return holds()

        wait_until(holds_while_running, f"node {node} {what}")

    def wait_until_ready(self, node: int) -> None:
        self.wait_for_node(node, lambda: passes_probe(self.ports[node]["http"], "/ready"), "is ready")

    def wait_until_listening(self, node: int) -> None:
        self.wait_for_node(node, lambda: is_listening(self.ports[node]["client"]), "listens")

    def wait_until_in_sync(self) -> None:
        for node in self.processes:
            self.wait_until_listening(node)
        self.run("status", "--wait", f"{PATIENCE}s")
